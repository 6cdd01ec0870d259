"""Starts new transactions, or rejects them under overload."""

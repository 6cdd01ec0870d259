"""Handlers that are declared instead of written as functions: statements and counters."""

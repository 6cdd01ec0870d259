"""Explanations for operators: why a transaction waits, and what to do about it."""

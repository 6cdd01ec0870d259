"""Runs the calls of handlers with `shares_commit` in one local transaction."""

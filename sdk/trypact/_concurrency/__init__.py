"""Helpers for threads, event loops and greenlets, and the clock."""

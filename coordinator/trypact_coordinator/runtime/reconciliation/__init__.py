"""Compares the journal with the fences of participants, and repairs the differences."""

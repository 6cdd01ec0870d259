"""Drives transactions: their steps in memory, group commit, recovery and pruning."""

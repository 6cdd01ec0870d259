"""The demo: orders, crashes of four processes, refunds, and a check of the invariants."""

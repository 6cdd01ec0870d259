"""The service's own clock. It dates fence rows and detects late Tries; it decides nothing else."""

import time


def now_us() -> int:
    """Return microseconds since 1970-01-01T00:00Z."""
    return time.time_ns() // 1_000

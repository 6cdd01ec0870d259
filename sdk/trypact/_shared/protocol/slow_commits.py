"""The pause before a fence's commit, which a conformance test requests with `slow_commit`."""

# The SQL routines use the same bounds.
SLOW_COMMIT_MS_MIN = 150
SLOW_COMMIT_MS_MAX = 2_000


def bounded_slow_commit_ms(requested_ms: float) -> int:
    """Return how long a fence waits for a call with `slow_commit`."""
    return min(max(round(requested_ms), SLOW_COMMIT_MS_MIN), SLOW_COMMIT_MS_MAX)

"""Checks the fields of a rate limit, for participants and for the coordinator."""

import re

from trypact._shared.protocol.limits import (
    CALL_REQUESTS_MAX,
    RATE_LIMIT_NAME_BYTES_MAX,
    RATE_PER_SECOND_MAX,
    RATE_PER_SECOND_MIN,
)

_NAME = re.compile(rf"[a-z_][a-z0-9_]{{0,{RATE_LIMIT_NAME_BYTES_MAX - 1}}}")


def check_rate_limit(name: str, per_second: float, requests: int = 1) -> None:
    """Raise ValueError for an invalid field. The message is a sentence without its subject."""
    if not _NAME.fullmatch(name):
        raise ValueError(
            f"must have a name of 1 to {RATE_LIMIT_NAME_BYTES_MAX} lower-case letters, digits and "
            f"underscores that does not start with a digit, got {name[:100]!r}"
        )
    if not RATE_PER_SECOND_MIN <= per_second <= RATE_PER_SECOND_MAX:
        raise ValueError(
            f"must allow {RATE_PER_SECOND_MIN} to {RATE_PER_SECOND_MAX} requests a second, "
            f"got {per_second}"
        )
    if not 1 <= requests <= CALL_REQUESTS_MAX:
        raise ValueError(f"must count a call as 1 to {CALL_REQUESTS_MAX} requests, got {requests}")

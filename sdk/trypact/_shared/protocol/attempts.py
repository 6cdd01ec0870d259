"""The xids of an idempotency key's attempts: `key`, `key~2`, `key~3` and so on.

An attempt starts only when all earlier ones are cancelled, so that at most one is confirmed. Read
them in order, and skip none: `cancel` can cancel any attempt before the earlier ones have started.
"""

import re
from collections.abc import Iterator
from itertools import count, takewhile

from trypact._shared.protocol.limits import XID_BYTES_MAX

_NUMBERED = re.compile(r"(.+)~([2-9]|[1-9]\d{1,6})")


def key_of(xid: str) -> str:
    """Return the xid of the first attempt of an xid's key."""
    return _split(xid)[0]


def _split(xid: str) -> tuple[str, int]:
    numbered = _NUMBERED.fullmatch(xid)
    return (numbered[1], int(numbered[2])) if numbered else (xid, 1)


def earlier_attempts(xid: str) -> Iterator[str]:
    """Return the xids of the attempts that precede an xid, the latest first."""
    key, number = _split(xid)
    return (f"{key}~{earlier}" if earlier > 1 else key for earlier in range(number - 1, 0, -1))


def later_attempts(xid: str) -> Iterator[str]:
    """Return the xids of the attempts that can follow an xid, in order."""
    key, number = _split(xid)
    xids = (f"{key}~{later}" for later in count(number + 1))
    return takewhile(lambda later: len(later) <= XID_BYTES_MAX, xids)


def describe_later_attempt(xid: str, later_xid: str, *, is_confirmed: bool) -> str:
    """Return why the cancellation of an xid has not withdrawn its order."""
    state = "confirmed" if is_confirmed else "undecided; cancel that attempt instead"
    return f"transaction {xid} is cancelled, but its later attempt {later_xid} is {state}"

"""The xids of an idempotency key's attempts: `key`, `key~2`, `key~3` and so on.

An attempt starts only when all earlier ones are cancelled, so that at most one is confirmed. Read
them in order, and skip none: `cancel` can cancel any attempt before the earlier ones have started.
"""

import re
from collections.abc import Iterator
from itertools import count, takewhile

from trypact._protocol.limits import XID_BYTES_MAX

_NUMBERED = re.compile(r"(.+)~([2-9]|[1-9]\d{1,6})")


def later_attempts(xid: str) -> Iterator[str]:
    """Return the xids of the attempts that can follow an xid, in order."""
    numbered = _NUMBERED.fullmatch(xid)
    key, number = (numbered[1], int(numbered[2])) if numbered else (xid, 1)
    xids = (f"{key}~{later}" for later in count(number + 1))
    return takewhile(lambda later: len(later) <= XID_BYTES_MAX, xids)


def describe_later_attempt(xid: str, later_xid: str, *, is_confirmed: bool) -> str:
    """Return why the cancellation of an xid has not withdrawn its order."""
    state = "confirmed" if is_confirmed else "undecided; cancel that attempt instead"
    return f"transaction {xid} is cancelled, but its later attempt {later_xid} is {state}"

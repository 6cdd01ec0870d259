"""Fresh ids, reserved ids, and the default ids of branches."""

import os
import time
from collections.abc import Container
from uuid import UUID

from trypact._shared.protocol.limits import BRANCH_ID_BYTES_MAX

# The xid and the branch id that the Inspect of `trypact participant ping` looks up.
PING_BRANCH = ("ping", "ping")
# The branch id and the verb of the pivot that `execute(store=...)` adds.
LOCAL_COMMIT = "local_commit"
# Stands for the id of a fence that the coordinator has not read yet. No fence has this id, so each
# answers with its own.
UNKNOWN_FENCE = "?"


def uuid7() -> str:
    """Return a UUID of version 7 (RFC 9562): 48 bits of milliseconds, 74 random bits.

    `uuid.uuid7` never follows a clock back, so one wrong reading would sort all later ids of a
    process behind those of its successor. Its ids of one millisecond also share all but 32 random
    bits, and without tokens an xid must be hard to guess.
    """
    milliseconds = time.time_ns() // 1_000_000
    return str(UUID(bytes=milliseconds.to_bytes(6) + os.urandom(10), version=7))


def default_branch_id(name: str, used: Container[str], prefix: str = "") -> str:
    """Return the id of a branch without one: the last word of its action or topic."""
    return free_id(prefix + (name.rpartition(".")[2] or "branch"), used)


def free_id(wanted: str, used: Container[str]) -> str:
    """Return `wanted`, with a number appended if it is used."""
    # Leaves room for a number. The coordinator rejects an invalid id.
    wanted = wanted[: BRANCH_ID_BYTES_MAX - 4]
    number, candidate = 1, wanted
    while candidate in used:
        number += 1
        candidate = f"{wanted}-{number}"
    return candidate

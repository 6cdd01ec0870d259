"""Transaction ids."""

from trypact._replays import forbid_replay
from trypact._shared.protocol.ids import uuid7


def new_xid() -> str:
    """Return a new xid, a version 7 UUID (RFC 9562). These sort roughly by time.

    Store it before the first call, so that a retry after a crash is the same transaction. You do
    not need it if your data already has a suitable id, such as an order number.

    Raises:
        ParticipantError: it is called in a replayed handler. Use `Call.derived_id` in handlers.

    >>> xid = new_xid()
    >>> (await client.execute("order", [tcc("inventory.reserve", {"pieces": 2})], xid=xid)).state
    <State.CONFIRMED: 'confirmed'>
    """
    forbid_replay("draws a random xid")
    return uuid7()

"""Checks that transactions were atomic, by the answers that participants returned."""

from collections.abc import Awaitable, Callable

from trypact.testing._environment import Environment
from trypact.testing._probes import read

# A check of the business state; it fails by raising AssertionError or returning False.
type Check = Callable[[], "bool | Awaitable[bool | None] | None"]


class NotAtomic(AssertionError):
    """A transaction was not atomic, or a check failed. The message has the timeline."""


async def assert_atomic(env: Environment, *checks: Check, hours: float = 24) -> None:
    """Close all transactions, and require that each is completely done or completely undone.

    Args:
        env: the environment; virtual time advances until its transactions are closed.
        checks: functions that check the business state. A check fails by raising AssertionError or
            returning False. A plain function runs on a thread, so it may use a synchronous ORM.
        hours: virtual hours within which all transactions must close; see `run_until_idle`.

    Requires that the effects of confirmed branches are complete, that cancelled branches are
    undone, and that no participant answered OK where the protocol forbids it. With the `probes` of
    the environment, it also finds writes outside of the fence, and actions that commit nothing.
    Only `checks` find a single handler whose writes are lost.

    Raises:
        NotAtomic: a transaction is not atomic or does not close, or a check fails.

    >>> async with Environment([inventory]) as env:
    ...     _ = await env.execute("order", [tcc("inventory.reserve", {"pieces": 1})])
    ...     await assert_atomic(env)
    """
    still_open = await env.run_until_idle(hours=hours)
    for action, probed in env.probed.items():
        if probed.violation:
            raise NotAtomic(f"{action}: {probed.violation}\n\n{env.timeline()}")
    for tx in still_open:
        if tx.stuck:
            raise _not_atomic(env, tx.xid, f"is stuck: {env.history.stuck_reason(tx.xid)}")
        raise _not_atomic(env, tx.xid, f"is still open after {hours:g} virtual hours")
    for xid, violation in env.history.violations():
        raise _not_atomic(env, xid, violation)
    for check in checks:
        name = getattr(check, "__name__", repr(check))
        try:
            passed = await read(check)
        except AssertionError as error:
            raise NotAtomic(f"check {name} failed: {error}\n\n{env.timeline()}") from error
        if passed is False:
            raise NotAtomic(f"check {name} failed\n\n{env.timeline()}")


def _not_atomic(env: Environment, xid: str, violation: str) -> NotAtomic:
    return NotAtomic(f"transaction {xid} {violation}\n\n{env.timeline(xid)}")

"""The loads in which initiators run transactions. Each measures one turn at a size."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable
from itertools import pairwise

from tests.bench.features.initiators import Branch, Initiator
from tests.bench.features.site import Site
from tests.support.waiting import until

# A small transaction is repeated until the turn has this many branches.
_BRANCHES_IN_TURN = 250
_CLIENTS = 64
# Each run draws other inputs, so that nothing can be tuned to them.
_draw = random.Random()
_OLD_ROWS = """
INSERT INTO trypact_fence
SELECT md5(n::text), 'b0', 'shop.take', 'tcc', 'CONFIRMED', '', '', at, at, 0
FROM generate_series((SELECT count(*) FROM trypact_fence), {count}) AS n,
    CAST(extract(epoch FROM now() - interval '1 hour') * 1e6 AS bigint) AS at
ON CONFLICT DO NOTHING
"""
_WORDS = ("tea", "Äpfel", "茶壺", 'a "large" pot', "cup\n", "🎁")


def _order(kilobytes: float = 0.1) -> dict[str, object]:
    """Return a payload with order lines of about this size in JSON."""
    lines = [
        {"sku": _draw.randbytes(24).hex(), "name": _draw.choice(_WORDS), "n": _draw.randint(1, 9)}
        for _ in range(round(kilobytes * 1000 / 82))
    ]
    return {"lines": lines}


def _branches(count: int, kind: str, action: str, payload: Callable[[], object]) -> list[Branch]:
    return [
        {"id": f"b{number}", "kind": kind, "action": action, "payload": payload()}
        for number in range(count)
    ]


async def _each(site: Site, items: float, work: Iterable[Awaitable[object]], clients: int = 1):
    """Measure concurrent clients, from the first request until all transactions are closed."""
    with site.measured(items):
        await _concurrently(work, clients)
        await site.until_closed()


async def _concurrently(work: Iterable[Awaitable[object]], clients: int) -> None:
    queue = iter(work)

    async def client() -> None:
        for each in queue:
            await each

    await asyncio.gather(*(client() for _ in range(clients)))


async def _repeated(site: Site, run: Callable, create: Callable[[], list[Branch]], size: int):
    inputs = [create() for _ in range(max(1, _BRANCHES_IN_TURN // size))]
    await _each(site, len(inputs) * size, map(run, inputs))


async def one_shot(site: Site, client: Initiator, size: int) -> None:
    await _repeated(site, client.execute, lambda: _branches(size, "tcc", "shop.take", _order), size)


def _chain(size: int, **last: bool) -> list[Branch]:
    steps = _branches(size, "saga", "shop.step", _order)
    for earlier, step in pairwise(steps):
        step["after"] = [earlier["id"]]
    steps[-1]["payload"] |= last
    return steps


async def saga_chain(site: Site, client: Initiator, size: int) -> None:
    await _repeated(site, client.execute, lambda: _chain(size), size)


async def cancelled_chain(site: Site, client: Initiator, size: int) -> None:
    await _repeated(site, client.execute, lambda: _chain(size, refuse=True), size)


async def block_with_payloads(site: Site, client: Initiator, size: int) -> None:
    def create() -> list[Branch]:
        return _branches(size, "tcc", "shop.take", lambda: _order(10))

    await _repeated(site, client.run_block, create, size)


async def block_with_results(site: Site, client: Initiator, size: int) -> None:
    def create() -> list[Branch]:
        return _branches(size, "tcc", "shop.take", lambda: {"echo": _order(5)})

    await _repeated(site, client.run_block, create, size)


async def large_payload(site: Site, client: Initiator, size: int) -> None:
    inputs = [_branches(1, "tcc", "shop.take", lambda: _order(size)) for _ in range(10)]
    await _each(site, len(inputs) * size, map(client.execute, inputs))


async def topic(site: Site, client: Initiator, size: int) -> None:
    count = 4 * _BRANCHES_IN_TURN // size
    sent = [{"kind": "message", "topic": "order.paid", "payload": _order()} for _ in range(count)]
    await _each(site, count * size, (client.execute([each]) for each in sent), clients=4)


async def delayed_messages(site: Site, client: Initiator, size: int) -> None:
    sent = [each | {"delay_ms": 1000} for each in _branches(size, "message", "shop.remind", _order)]
    await _each(site, size, (client.execute([each]) for each in sent), _CLIENTS)


async def payments(site: Site, client: Initiator, size: int) -> None:
    """All orders wait for their payments at the same time, and then each gets its webhook."""
    xids = []

    async def place() -> None:
        (hold,) = _branches(1, "tcc", "shop.take", _order)
        pay = {"id": "pay", "kind": "saga", "action": "payments.pay", "payload": _order()}
        xids.append(await client.execute([hold, pay | {"after": [hold["id"]]}], until="pending"))

    with site.measured(size):
        await _concurrently((place() for _ in range(size)), _CLIENTS)
        await _concurrently((client.wake(xid, "pay") for xid in xids), _CLIENTS)
        await site.until_closed()


async def refunds(site: Site, client: Initiator, size: int) -> None:
    """As in the guide, a pivot claims the amount, and messages pay it out and review it later."""

    def refund() -> list[Branch]:
        claim = {"id": "claim", "kind": "saga", "action": "shop.step", "pivot": True}
        pay_out = {"id": "pay_out", "kind": "message", "action": "payments.pay_out"}
        review = pay_out | {"id": "review", "after": ["pay_out"], "delay_ms": 1000}
        return [each | {"payload": _order()} for each in (claim, pay_out, review)]

    await _each(site, size, (client.execute(refund()) for _ in range(size)), _CLIENTS)


async def queue_calls(client: Initiator, size: int) -> None:
    """Send messages to the action with a rate limit."""
    sent = _branches(size, "message", "payments.notify", _order)
    await _concurrently((client.execute([each]) for each in sent), _CLIENTS)


async def rate_limit(site: Site, client: Initiator, size: int) -> None:
    """All calls wait in the limit's queue at the same time, and then leave it."""
    site.set_rate("payments", 0)
    with site.measured(size):
        await queue_calls(client, size)
        site.set_rate("payments", None)
        await site.until_closed()


async def check_of_changed_rows(site: Site, client: Initiator, size: int) -> None:
    """Each fence row has changed after the newest transaction began, so each is compared."""
    await rate_limit(site, client, size)
    site.check_after_restart(size)


async def check_of_old_rows(site: Site, client: Initiator, size: int) -> None:
    """Measure the check of a fence that has `size` thousand rows of earlier transactions."""
    site.in_fence(_OLD_ROWS.format(count=1000 * size))
    site.in_fence("VACUUM ANALYZE trypact_fence")
    await client.execute(_branches(1, "tcc", "shop.take", _order))
    await site.until_closed()
    site.check_after_restart(size)


async def tenants(site: Site, client: Initiator, size: int) -> None:
    """Each saga is for a random one of the tenants."""
    sagas = (
        client.execute([step], metadata={"tenant": f"t{_draw.randrange(size)}"})
        for step in _branches(_BRANCHES_IN_TURN, "saga", "bank.debit", _order)
    )
    await _each(site, _BRANCHES_IN_TURN, sagas, clients=4)


async def bulk_retry(site: Site, client: Initiator, size: int) -> None:
    site.broken.touch()
    orders = _branches(size, "tcc", "shop.take", _order)
    await _concurrently((client.execute([each], until="decided") for each in orders), _CLIENTS)
    await until(lambda: site.count("cause IS NOT NULL AND due_at > 0") == size, seconds_max=600)
    site.broken.unlink()
    options = ("--filter", "stuck=true", "--rate", "1000", "--reason", "repaired", "--yes")
    with site.measured(size):
        output = site.command("tx", "bulk", "retry", "--server", site.address, *options)
    assert f"{size} succeeded" in output, output

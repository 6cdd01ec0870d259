"""The decorator `joins` of the web frameworks, judged by the rows of the bank."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import pytest
import trypact
from trypact import errors
from trypact.contrib.fastapi import Trypact

from tests.sdk.client.joining_views import Post, in_django, in_fastapi, in_flask, in_starlette
from tests.support.world import World, freeze

pytestmark = pytest.mark.long

# The scripts of the requests of one call, their statuses, and the amount that the order costs.
CASES = [
    (["sell"], [200], 1),
    (["sell", "sell"], [200, 200], 1),
    (["busy", "sell"], [503, 200], 1),
    (["raise"], [200], 0),
    (["reject"], [400], 0),
    (["refuse"], [409], 0),
    (["skip"], [409], 0),
]


@dataclass
class Caller:
    """An initiator behind a gateway that turns each status into 200, unless it is honest."""

    client: trypact.Client
    post: Post

    async def order(self, *paths: str, fee: int = 0, is_honest: bool = False) -> list[int]:
        """Send the requests as one call, and return their statuses when the order is settled."""
        statuses = []
        with suppress(errors.TransactionCancelled, errors.CallNotJoined, errors.TryUnsettled):
            async with self.client.transaction("order", requires=[]) as tx:
                if fee:
                    await tx.try_("bank.freeze", freeze(fee))
                call = await tx.outgoing("sell")
                statuses = [await asyncio.to_thread(self.post, to, call.headers) for to in paths]
                call.set_status(statuses[-1] if is_honest else 200)
        await self.client.wait(tx.xid)
        return statuses


@pytest.fixture
def caller(
    framework: Any, world: World, client: trypact.Client, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Caller]:
    monkeypatch.setenv("TRYPACT_SERVER", world.endpoint)
    with framework() as post:
        yield Caller(client, post)


@pytest.mark.parametrize("framework", [in_fastapi, in_starlette, in_flask, in_django])
async def test_joining_view_is_confirmed_only_when_it_has_succeeded(
    world: World, caller: Caller
) -> None:
    free = 100
    for style in ("sync", "async", "method"):
        for scripts, statuses, cost in CASES:
            paths = [f"/{style}/{script}" for script in scripts]
            free -= cost
            assert (await caller.order(*paths), world.bank.account) == (statuses, (free, 0)), paths

        assert await asyncio.to_thread(caller.post, f"/{style}/sell", {}) == 400
        await asyncio.gather(*(caller.order(f"/{style}/{each}") for each in ["sell", "raise"] * 2))
        free -= 2
        assert world.bank.account == (free, 0), style

    await caller.order("/idle", fee=5)
    assert world.bank.account == (free - 5, 0)


@pytest.mark.soak
@pytest.mark.parametrize("framework", [in_fastapi])
async def test_joining_view_confirms_nothing_when_the_request_fails_around_it(
    world: World, caller: Caller
) -> None:
    assert await caller.order("/async/anonymous", fee=5) == [200]
    assert await caller.order("/unserializable", fee=5, is_honest=True) == [500]
    assert await caller.order("/wrapped", fee=5) == [500]
    assert await caller.order("/stream") == [200]

    assert world.bank.account == (100, 0)


def test_joins_rejects_classes_and_generators() -> None:
    def stream() -> Iterator[str]:
        yield ""

    async def async_stream() -> AsyncIterator[str]:
        yield ""

    view: Any
    for view in (Caller, stream, async_stream):
        with pytest.raises(TypeError, match="after the call has ended"):
            Trypact().joins(view)

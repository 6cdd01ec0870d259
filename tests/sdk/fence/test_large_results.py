"""A result above the limit fails its Try with the reason, and leaves no effect behind."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trypact
from trypact._shared.protocol.limits import RESULT_BYTES_MAX
from trypact.fence import ExternalFence
from trypact.testing import Environment

from tests.sdk.fence.stock import open_store
from tests.support.databases import StockStore

OVERSIZED = "x" * RESULT_BYTES_MAX
RESERVE = [trypact.tcc("shop.reserve", id="b")]


@pytest.fixture
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[StockStore]:
    with closing(open_store("sqlite", request, tmp_path)) as opened:
        yield opened


def shop_with(fence: Any, **handlers: Any) -> trypact.Participant:
    shop = trypact.Participant("shop", fence=fence)
    defaults = dict.fromkeys(("try_", "confirm", "cancel"), lambda call, handle: None)
    shop.tcc("reserve")(SimpleNamespace(**defaults | handlers))
    return shop


@pytest.mark.parametrize("is_batch", [False, True])
async def test_try_is_rolled_back_and_fails_with_the_size(
    store: StockStore, is_batch: bool
) -> None:
    def try_(call: Any, handle: Any) -> object:
        store.change(handle, sellable=-2)
        return [OVERSIZED] if is_batch else OVERSIZED

    shop = shop_with(store.fence, try_=trypact.batch_handler(try_) if is_batch else try_)
    async with Environment([shop]) as env:
        with pytest.raises(trypact.TransactionFailed, match="at most 65536 bytes, got 65538"):
            await env.execute("order", RESERVE, xid="x")
    assert (store.stock(), store.status()) == ((10, 0, 0), "REFUSED")


async def test_confirm_succeeds_because_its_result_is_discarded(store: StockStore) -> None:
    async with Environment([shop_with(store.fence, confirm=lambda *_: OVERSIZED)]) as env:
        await env.execute("order", RESERVE, xid="x")
    assert store.status() == "CONFIRMED"


async def test_cancel_undoes_an_external_effect(store: StockStore) -> None:
    cancelled = []
    shop = shop_with(
        ExternalFence(store.fence),
        try_=lambda call, effect: OVERSIZED,
        cancel=lambda call, effect: cancelled.append(call.xid),
    )
    async with Environment([shop]) as env:
        with pytest.raises(trypact.TransactionFailed, match="at most 65536 bytes, got 65538"):
            await env.execute("order", RESERVE, xid="x")
        await env.run_until_idle()
    assert cancelled == ["x"]

"""The taught order service of each language, unchanged, in the routine events of production."""

import asyncio
import signal
import time
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from trypact._participant.calls.databases import ID_AGE_MAX_S

from tests.sdk.languages.abilities.table import read_table
from tests.sdk.languages.checkout import ADMIN_TOKEN, CENTS_WITH_COUPON, LINES, NOTE, Shop
from tests.sdk.languages.fastapi_checkout import FastApiShop
from tests.sdk.languages.orders_server import OrdersServer
from tests.support.language_services import TOOL_SECONDS_MAX
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(TOOL_SECONDS_MAX)]
SOAK = pytest.mark.soak
TABLE = read_table("production_events")
# The language of each column, its servers, and its marks. The FastAPI tutorial needs PostgreSQL.
COLUMNS = {
    "Python": ("python", ["postgres"], []),
    "Go": ("go", ["postgres", "mysql"], [pytest.mark.go]),
    "Java": ("spring", ["postgres", "mysql"], [pytest.mark.maven]),
    "TypeScript": ("typescript", ["postgres", "mysql"], [pytest.mark.node]),
}
NEXT_CENTS, SHIPPING_CENTS = 1440, 300
GIFT_LINES = [LINES[0], LINES[1] | {"gift": True}]
BUYERS = 3
# The check of `store=` waits for a lock, and the tutorial's login fails before that check.
PYTHON_STATUSES = {"read_only": 503, "locked": 200, "down": 500}
LOCK_WAITS = "SELECT COUNT(*) FROM pg_locks WHERE NOT granted"
_verified: set[str] = set()


def event[TestT: Callable[..., object]](name: str, sample: str = "") -> Callable[[TestT], TestT]:
    """Run a test for each column of the table that survives the event, and in CI for `sample`."""
    _verified.add(name)
    cases = [
        pytest.param(language, server, marks=marks if column == sample else [*marks, SOAK])
        for column, (language, servers, marks) in COLUMNS.items()
        for server in servers
        if TABLE[name][column]
    ]
    return pytest.mark.parametrize(("language", "server"), cases)  # type: ignore[return-value]


@pytest.fixture
def orders_server(server: str) -> Iterator[OrdersServer]:
    with OrdersServer(server) as started:
        yield started


@pytest.fixture
async def shop(
    language: str, orders_server: OrdersServer, postgres_url: str, tmp_path: Path, processes: None
) -> AsyncIterator[Shop]:
    kind = FastApiShop if language == "python" else Shop
    async with kind(language, postgres_url, tmp_path, orders_server.url) as shop:
        await shop.open()
        yield shop


@pytest.mark.reads_repository
def test_each_event_of_the_table_has_a_test() -> None:
    assert TABLE.keys() == _verified


async def place_orders(shop: Shop, count: int, at: str, **changes: object) -> None:
    buyers = [shop.buyer() for _ in range(count)]
    responses = await asyncio.gather(
        *(shop.buy(buyer, "key", at=at, **changes) for buyer in buyers)
    )
    assert {status for status, _ in responses} == {200}, responses


async def orders_by_release(shop: Shop, **changes: object) -> dict[str, set[int]]:
    """Order through the next release; return the new totals by the release that has saved them."""
    [(last_id,)] = shop.orders_sql("SELECT MAX(id) FROM orders")
    await place_orders(shop, 6, "next", **changes)
    totals: dict[str, set[int]] = {}
    for note, cents in shop.orders_sql(f"SELECT note, cents FROM orders WHERE id > {last_id}"):
        totals.setdefault("current" if note == NOTE else note, set()).add(cents)
    return totals


async def check_releases_of_a_local_pivot(shop: Shop) -> None:
    shop.prices |= {NEXT_CENTS, NEXT_CENTS + SHIPPING_CENTS}
    assert await orders_by_release(shop) == {"current": {NEXT_CENTS}, "next": {NEXT_CENTS}}
    with_fee = await orders_by_release(shop, shipping=SHIPPING_CENTS)
    assert with_fee == {"next": {NEXT_CENTS + SHIPPING_CENTS}}
    assert await orders_by_release(shop, lines=GIFT_LINES) == {"next": {NEXT_CENTS}}
    assert await shop.buy(shop.buyers[0], at="next") == (422, "key_reused")

    # After a rollback, no instance can save an order of the next release.
    await asyncio.to_thread(shop.processes["next"].stop)
    sale = shop.buyer().draft() | {"cents": CENTS_WITH_COUPON, "lines": GIFT_LINES}
    pivot = {"action": "order.save", "kind": "saga", "pivot": True, "payload": sale}
    reply = await shop.http.put(
        f"{shop.coordinator_url}/v1/transactions/rolled-back",
        json={"name": "order", "branches": [pivot]},
        headers={"authorization": f"Bearer {ADMIN_TOKEN}"},
    )
    assert reply.json()["code"] == "TRANSACTION_FAILED", reply.text
    assert "gift is unknown" in reply.text


@event("a rolling deploy stores the order that was paid")
async def test_checkout_stores_the_paid_order_during_a_rolling_deploy(shop: Shop) -> None:
    await shop.start_next_release()

    await place_orders(shop, 4, "order")
    if shop.language == "python":
        await place_orders(shop, 4, "next")
        assert await shop.buy(shop.buyers[0], at="next") == shop.buyers[0].responses[-2]
    else:
        await check_releases_of_a_local_pivot(shop)

    await shop.check()


async def outlast_the_last_check(shop: Shop) -> None:
    """Wait until Python's `store=` no longer relies on a check from before the event."""
    expiry = time.monotonic() + (ID_AGE_MAX_S if shop.language == "python" else 0)
    await until(lambda: time.monotonic() >= expiry)


@event("new orders reserve nothing while the orders database is down, locked or read-only")
async def test_checkout_reserves_nothing_while_its_database_rejects_writes(
    shop: Shop, orders_server: OrdersServer
) -> None:
    placed = shop.buyers[0]
    for outage in (orders_server.read_only, orders_server.locked, orders_server.down):
        buyers = [shop.buyer() for _ in range(BUYERS)]
        await shop.check()
        status = PYTHON_STATUSES[outage.__name__] if shop.language == "python" else 503

        with outage():
            await outlast_the_last_check(shop)
            requests = asyncio.gather(*map(shop.buy, buyers))
            # Python's tutorial reads the database before it calls `execute`.
            duplicate = None if shop.language == "python" else asyncio.create_task(shop.buy(placed))
            if status == 200:
                await until(lambda: shop.orders_sql(LOCK_WAITS) == [(BUYERS,)])
            else:
                await requests
            if duplicate:
                assert await duplicate == placed.responses[-2], outage.__name__
            assert (shop.held_tea(), await shop.open_transactions()) == (0, []), outage.__name__

        assert [found for found, _ in await requests] == [status] * BUYERS
        if shop.language != "python":
            assert (await shop.buy(buyers[0]))[0] == 200, f"the first order after {outage.__name__}"
        await asyncio.gather(*map(shop.buy_until_placed, buyers))

    await shop.check()


@event("the service leaves a former primary without a restart", sample="Python")
async def test_checkout_uses_the_new_primary_after_a_failover(
    shop: Shop, orders_server: OrdersServer
) -> None:
    await place_orders(shop, 8, "order")  # This fills the pools.
    interrupted, later = ([shop.buyer() for _ in range(BUYERS)] for _ in range(2))
    shop.processes["account"].signal(signal.SIGSTOP)
    requests = asyncio.gather(*map(shop.buy, interrupted))
    await until(lambda: shop.held_tea() == 2 * BUYERS)

    await asyncio.to_thread(orders_server.fail_over)
    shop.orders_url = orders_server.url
    shop.to_database.target = urlsplit(orders_server.url).port or 0
    shop.processes["account"].signal(signal.SIGCONT)

    await requests
    await asyncio.gather(*map(shop.buy_until_placed, interrupted + later))
    await shop.check()

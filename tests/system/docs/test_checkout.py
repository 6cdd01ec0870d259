"""The checkout of the FastAPI tutorial, when other requests run between its steps."""

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from types import ModuleType
from typing import Any

import httpx
import pytest
import trypact
from sqlalchemy import text
from trypact._client.execution import Execution
from trypact.fence import SqlAlchemyFence, sqlite_engine

from tests.support.sessions import TEA_SHOP
from tests.support.waiting import SECONDS_MAX
from tests.support.world import World
from tests.timeouts import LONG_S

pytestmark = [
    pytest.mark.long,
    pytest.mark.parametrize("shop", ["sqlite", "postgresql"], indirect=True),
]

CENTS = 10_000
PLACED = (200, {"id": 1, "number": "order-1-a", "cents": 1_700})
CHANGED = (409, {"detail": "cart_changed"})

Response = tuple[int, Any]


class Accept:
    def try_(self, call: trypact.Call[Any], connection: object) -> None: ...

    confirm = cancel = try_


class Shop:
    """The tutorial's order and payment services, with an inventory that accepts each call."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._monkeypatch = monkeypatch
        self._actions, self._payment, self._database, _, self._orders = map(
            self._import, ("actions", "payment", "database", "carts", "orders")
        )
        transport = httpx.ASGITransport(self._orders.app)
        self._http = httpx.AsyncClient(transport=transport, base_url="http://shop")
        self._client = self._orders.pact.client
        self._resumed = asyncio.Event()

    def _import(self, name: str) -> Any:
        module = ModuleType(name)
        self._monkeypatch.setitem(sys.modules, name, module)
        code = (TEA_SHOP / f"{name}.py").read_text()
        code = code.replace("=[orders]", f"=[orders], request_timeout={LONG_S}")
        exec(code, vars(module))
        return module

    async def start(self, coordinator: str, stack: AsyncExitStack) -> None:
        stack.callback(self._payment.engine.dispose)
        stack.push_async_callback(self._database.engine.dispose)
        await self._database.create_tables()
        await self.sql("INSERT INTO buyer VALUES (1, 'ada', 'ada'), (2, 'bob', 'bob')")
        await self.sql("INSERT INTO product VALUES ('tea', 500), ('coffee', 700), ('mug', 900)")
        self._payment.Base.metadata.create_all(self._payment.engine)
        self._payment.fence.create_tables()
        with self._payment.engine.begin() as connection:
            for buyer in ("ada", "bob"):
                connection.execute(text(f"INSERT INTO account VALUES ('{buyer}', {CENTS}, 0)"))

        engine = sqlite_engine("inventory.db")
        stack.callback(engine.dispose)
        fence = SqlAlchemyFence(engine)
        fence.create_tables()
        inventory = trypact.Participant("inventory", fence=fence)
        inventory.tcc(self._actions.RESERVE, handler=Accept)
        for participant in (inventory, self._payment.payment, self._orders.orders):
            server = await stack.enter_async_context(participant.serve(coordinator=coordinator))
            await server.wait_registered()
        await stack.enter_async_context(self._client)

    async def sql(self, statement: str) -> list[Any]:
        async with self._database.engine.begin() as connection:
            result = await connection.execute(text(statement))
            return list(result) if result.returns_rows else []

    async def put(self, path: str, buyer: str = "ada") -> Response:
        response = await self._http.put(path, headers={"Authorization": f"Bearer {buyer}"})
        return response.status_code, response.content and response.json()

    async def fill_cart(self, buyer: str = "ada") -> None:
        await self.put("/cart/tea?pieces=2", buyer)
        await self.put("/cart/coffee?pieces=1", buyer)

    async def pause(self, path: str, *, before: str) -> asyncio.Task[Response]:
        """Send a request, which stops before a step until `resume` is called."""
        owner, name = {
            "cart": (self._orders, "read_cart"),
            "execute": (self._client, "execute"),
            "store": (Execution, "_commit_and_report"),
        }[before]
        step = getattr(owner, name)
        reached = asyncio.Event()

        async def paused(*arguments: Any, **options: Any) -> Any:
            reached.set()
            await self._resumed.wait()
            return await step(*arguments, **options)

        with self._monkeypatch.context() as patch:
            patch.setattr(owner, name, paused)
            request = asyncio.create_task(self.put(path))
            async with asyncio.timeout(SECONDS_MAX):
                await reached.wait()
        assert before == "cart" or self._database.engine.pool.checkedout() == 0
        return request

    async def resume(self, *requests: asyncio.Task[Response]) -> list[Response]:
        self._resumed.set()
        return await asyncio.gather(*requests)

    async def paid_orders(self) -> list[int]:
        """Return the amount of each order, and check it against the payments when settled."""
        orders = await self.sql("SELECT receipt, xid, key, cents FROM orders ORDER BY receipt")
        for (xid,) in await self.sql("SELECT xid FROM trypact_fence WHERE xid LIKE 'order-%'"):
            await self._client.wait(xid)
        with self._payment.engine.connect() as connection:
            payments = connection.execute(text("SELECT * FROM payment ORDER BY number")).all()
            money = connection.execute(text("SELECT sum(free), sum(held) FROM account")).one()
        amounts = [order.cents for order in orders]
        assert payments == [order[:3] for order in orders]
        assert money == (2 * CENTS - sum(amounts), 0)
        return amounts


@pytest.fixture
async def shop(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Shop]:
    """A running shop, in which Ada has a cart for 1,700 cents."""
    monkeypatch.chdir(tmp_path)
    if request.param == "postgresql":
        url = request.getfixturevalue("postgres_url")
        monkeypatch.setenv("ORDERS_DATABASE", url.replace("://", "+psycopg://"))
    async with AsyncExitStack() as stack:
        world = World(tmp_path)
        await world.start()
        stack.push_async_callback(world.stop)
        monkeypatch.setenv("TRYPACT_SERVER", world.endpoint)
        shop = Shop(monkeypatch)
        await shop.start(world.endpoint, stack)
        await shop.fill_cart()
        yield shop


async def test_checkout_returns_one_order_for_concurrent_and_later_clicks(shop: Shop) -> None:
    steps = ("store", "store", "execute", "cart")
    clicks = [await shop.pause("/orders/a", before=step) for step in steps]
    assert await shop.resume(*clicks) == [PLACED] * 4

    await shop.sql("UPDATE product SET cents = 1")
    assert await shop.put("/orders/a") == PLACED
    await shop.put("/cart/mug?pieces=1")
    assert await shop.put("/orders/a") == PLACED

    assert await shop.sql("SELECT sku FROM cart_line") == [("mug",)]
    assert await shop.paid_orders() == [1_700]


async def test_checkout_returns_the_order_of_a_click_that_has_overtaken_it(shop: Shop) -> None:
    await shop.sql("UPDATE product SET cents = cents + 1")
    with_other_price = await shop.pause("/orders/a", before="execute")
    await shop.sql("UPDATE product SET cents = cents - 1")
    clicks = [await shop.pause("/orders/a", before=step) for step in ("store", "execute", "cart")]

    assert await shop.put("/orders/a") == PLACED

    assert await shop.resume(with_other_price, *clicks) == [PLACED] * 4
    assert await shop.paid_orders() == [1_700]


async def test_checkout_keeps_its_price_when_that_changes_between_two_clicks(shop: Shop) -> None:
    first = await shop.pause("/orders/a", before="store")
    await shop.sql("UPDATE product SET cents = 1")

    assert await shop.put("/orders/a") == (503, {"detail": "in_progress"})

    assert [*await shop.resume(first), await shop.put("/orders/a")] == [PLACED] * 2
    assert await shop.paid_orders() == [1_700]


async def test_checkout_is_refused_when_its_cart_changes_during_the_tries(shop: Shop) -> None:
    first = await shop.pause("/orders/a", before="store")
    await shop.put("/cart/tea?pieces=3")

    assert await shop.resume(first) == [CHANGED]

    assert await shop.paid_orders() == []
    assert await shop.put("/orders/a") == (200, {**PLACED[1], "cents": 2_200})
    assert await shop.paid_orders() == [2_200]


async def test_checkout_sells_a_cart_once_to_several_keys(shop: Shop) -> None:
    tabs = [await shop.pause(f"/orders/{key}", before="store") for key in "abc"]

    (status, _), *others = sorted(await shop.resume(*tabs), key=str)
    assert (status, others) == (200, [CHANGED, CHANGED])

    assert await shop.put("/orders/d") == (409, {"detail": "cart_empty"})
    assert await shop.paid_orders() == [1_700]


async def test_checkout_separates_buyers_with_the_same_key(shop: Shop) -> None:
    assert await shop.put("/orders/a") == PLACED

    assert (await shop.put("/orders/a", "stranger"))[0] == 401
    assert await shop.put("/orders/a", "bob") == (409, {"detail": "cart_empty"})
    await shop.fill_cart("bob")
    assert await shop.put("/orders/a", "bob") == (
        200,
        {**PLACED[1], "id": 2, "number": "order-2-a"},
    )
    assert await shop.paid_orders() == [1_700] * 2

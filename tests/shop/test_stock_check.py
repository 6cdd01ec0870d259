"""The periodic check of reserved stock against its orders, on virtual time."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta

import pytest
from sqlalchemy import insert
from trypact import tcc
from trypact._concurrency.clock import now_us
from trypact.testing import Environment
from trypact_shop.participants.inventory.jobs import release_cancelled
from trypact_shop.participants.order.api.service import OrderService
from trypact_shop.participants.order.storage.tables import order_submission

from tests.support.shop import harnesses
from tests.support.shop.harnesses import Fixture
from tests.support.shop.participant_harness import ParticipantHarness

pytestmark = pytest.mark.long


async def test_stock_check_releases_only_the_stock_of_cancelled_orders(
    harness_of: Callable[[Fixture], ParticipantHarness],
) -> None:
    orders, inventory = harness_of(harnesses.ORDER), harness_of(harnesses.INVENTORY)
    dispatch = harness_of(harnesses.DISPATCH)
    participants = [each.participant for each in (orders, inventory, dispatch)]

    def reserve(order_id: int) -> dict[str, object]:
        return {"order_id": order_id, "lines": [{"sku_id": 2, "quantity": 1}]}

    async with Environment(participants) as env:
        release = OrderService(orders.engine, env, harnesses.FixedPrices()).changes.release_stock
        for order_id in (7, 8):
            row = {"request_id": str(order_id), "order_id": order_id, "buyer_user_id": 1}
            with orders.engine.begin() as connection:
                connection.execute(insert(order_submission).values(**row, request="", priced=""))
            create = tcc("order.create", harnesses.an_order(order_id))
            await env.execute("order.submit", [create, tcc("inventory.reserve", reserve(order_id))])
        # An order without its flow, one that is missing, and an undecided one.
        await env.execute("by.hand", [tcc("order.cancel", {"order_id": 7, "reason": "by hand"})])
        await env.execute("by.hand", [tcc("inventory.reserve", reserve(9))])
        inventory.result_of("try", "reserve", reserve(10))
        now = datetime.fromtimestamp(now_us() / 1e6, UTC)

        async def check(at: datetime) -> list[int]:
            return await release_cancelled(inventory.engine, release, at)

        assert await check(now - timedelta(hours=1)) == []
        assert sorted(await check(now + timedelta(hours=1))) == [7, 9]
        assert await check(now + timedelta(hours=1)) == []
        states = {
            row["order_id"]: row["state"]
            for row in inventory.rows("stock_work_detail")["stock_work_detail"]
        }
        assert states == {7: "released", 8: "locked", 9: "released", 10: "reserved"}
        await env.run_until_idle()
        requested = dispatch.rows()["trypact_outbox"]
        # Only the cancelled order: a new order can get the number of the missing order.
        assert [row["topic"] for row in requested] == ["unlock"]

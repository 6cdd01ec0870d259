"""The participants of a refund, with a coordinator in this process."""

from typing import Any

from trypact import tcc
from trypact.outbox import Relay
from trypact.testing import Environment
from trypact_shop.participants.order.api.changes import Changed, OrderChanges, Terms
from trypact_shop.participants.order.jobs.relay import FlowPublisher
from trypact_shop.participants.order.storage import queries, returns
from trypact_shop.participants.order.storage.returns import Step
from trypact_shop.participants.order.storage.tables import ReturnReason, ReturnState, outbox
from trypact_shop.participants.payment.payments import open_payment
from trypact_shop.v1 import order_pb2

from tests.shop.payment_flows import PaymentServices
from tests.support.shop import harnesses
from tests.support.shop.participant_harness import ParticipantHarness

ORDER_ID = 7
# The shops' orders, and the orders of their skus.
TEA_SHOP, TEA, WARE_SHOP, CUP = 1007, 2007, 3007, 4007
DAY_S = 86_400.0


async def commission_bp(shop_id: int) -> int:
    """The platform's commission."""
    return {11: 500, 12: 1000}[shop_id]


class RefundShop(PaymentServices):
    """A shop with a paid order: 3 x tea and 2 x cup, with coupon, coins, balance and payment."""

    def __init__(self, env: Environment, opened: dict[str, ParticipantHarness]) -> None:
        super().__init__(env, opened)
        self.orders = opened["order"].engine
        self.changes = OrderChanges(self.orders, env, self.get, commission_bp, Terms())

    async def get(self, order_id: int = ORDER_ID) -> order_pb2.Order:
        with self.orders.connect() as connection:
            (order,) = queries.get_orders(connection, [order_id])
        assert isinstance(order, order_pb2.Order)
        return order

    async def buy(self) -> None:
        """Place the order, and pay 29.51 of its 40.00 at the gateway."""
        item = {"title": "tea", "price_cents": 800, "now_price_cents": 800}
        items = [
            item | {"shop_id": 11, "sku_id": 1, "quantity": 3},
            item | {"shop_id": 12, "sku_id": 2, "quantity": 2},
        ]
        order: dict[str, Any] = harnesses.an_order() | {"items": items, "coins_paid": 49}
        order["coupons"] = [{"coupon_id": 11, "shop_id": 0, "discount_cents": 500}]
        lines = [{"sku_id": 1, "quantity": 3}, {"sku_id": 2, "quantity": 2}]
        use = {"order_id": ORDER_ID, "user_id": 1, "coupon_id": 11, "price_cents": 4000}
        freeze = {"order_id": ORDER_ID, "user_id": 1}
        branches = [
            tcc("order.create", order),
            tcc("inventory.reserve", {"order_id": ORDER_ID, "lines": lines}),
            tcc("coupon.use", use),
            tcc("balance.freeze", freeze | {"amount": 600}),
            tcc("balance.freeze_coins", freeze | {"amount": 49}),
        ]
        self.add_submission()
        await self.env.execute("order.submit", branches)
        order = order_pb2.Order(
            order_id=ORDER_ID, buyer_user_id=1, pay_amount_cents=2851, price_cents=3500
        )
        with self.engine.begin() as connection:
            row = open_payment(connection, order, "alipay", 0)
        await self.sandbox.pay("alipay", row.out_trade_no, 2851)
        await self.run_jobs()

    async def refund(self, pieces: dict[int, int], version: int = 0, **more: Any) -> Changed:
        """Refund pieces, by default of the current version; return the order afterwards."""
        if pieces and not version:
            version = (await self.get()).version
        refunding = self.changes.refund(ORDER_ID, pieces, "no tea", version, **more)
        _, refused = await refunding
        await self.run_jobs()
        return await self.get(), refused

    async def run_jobs(self) -> None:
        """Run the flows that both outboxes request."""
        await super().run_jobs()
        while await Relay(self.orders, outbox, FlowPublisher(self.changes)).drain():
            await super().run_jobs()
        await self.env.advance(seconds=1)

    async def wait_days(self, days: float) -> None:
        """Let time pass, and run what is due."""
        await self.env.advance(seconds=days * DAY_S)
        await self.run_jobs()

    async def apply(self, **values: Any) -> int:
        """Apply for the return of one piece of tea; return the return's id."""
        given = {"pieces": {TEA: 1}, "reason": ReturnReason.DISSATISFIED, "keeps_goods": False}
        return_id = await self.changes.locally(
            returns.apply, TEA_SHOP, note="too green", **(given | values)
        )
        await self.run_jobs()
        return return_id

    async def answer(self, return_id: int, step: Step, **values: Any) -> ReturnState:
        """Continue a return; return its state."""
        await self.changes.locally(returns.change, return_id, step, **values)
        await self.run_jobs()
        # The relay retries this until the gateway has answered.
        while not await self.changes.refund_return(return_id):
            await self.run_jobs()
        return self.state(return_id)

    def state(self, return_id: int) -> ReturnState:
        with self.orders.connect() as connection:
            return ReturnState(queries.return_of(connection, return_id).state)

    def stock(self) -> list[tuple[int, int, int]]:
        """(available, sold, written off) of tea and cups."""
        rows = self.opened["inventory"].rows("stock")["stock"]
        return [
            tuple(
                sum(row[name] for row in rows if row["sku_id"] == sku_id)
                for name in ("available", "sold", "written_off")
            )
            for sku_id in (1, 2)
        ]  # type: ignore[misc]

    def wallet(self) -> tuple[int, int]:
        """The available money and coins."""
        account = self.opened["balance"].one("account")
        return account["money_available_cents"], account["coins_available"]

"""A test fixture for each participant of the shop, with its initial rows."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from sqlalchemy import MetaData
from trypact import Participant
from trypact.fence import Fence
from trypact_shop.contracts.business import GoodsRequest, Sale
from trypact_shop.contracts.inventory import Line
from trypact_shop.contracts.order import Coupon, Item
from trypact_shop.participants.balance import actions as balance_actions
from trypact_shop.participants.balance import tables as balance_tables
from trypact_shop.participants.coupon import actions as coupon_actions
from trypact_shop.participants.coupon import tables as coupon_tables
from trypact_shop.participants.dispatch import actions as dispatch_actions
from trypact_shop.participants.dispatch import tables as dispatch_tables
from trypact_shop.participants.inventory import actions as inventory_actions
from trypact_shop.participants.inventory import tables as inventory_tables
from trypact_shop.participants.member import actions as member_actions
from trypact_shop.participants.member import tables as member_tables
from trypact_shop.participants.notification import actions as notification_actions
from trypact_shop.participants.notification import tables as notification_tables
from trypact_shop.participants.order import actions as order_actions
from trypact_shop.participants.order.api.price_lookup import Offer
from trypact_shop.participants.order.storage import tables as order_tables
from trypact_shop.participants.payment import actions as payment_actions
from trypact_shop.participants.payment import tables as payment_tables
from trypact_shop.participants.supplier import actions as supplier_actions
from trypact_shop.participants.supplier import tables as supplier_tables
from trypact_shop.participants.warehouse import actions as warehouse_actions
from trypact_shop.participants.warehouse import tables as warehouse_tables

from tests.support.shop.participant_harness import ParticipantHarness


@dataclass(frozen=True)
class Fixture:
    """A participant and its initial rows."""

    name: str
    tables: MetaData
    participant: Callable[[Fence], Participant]
    fill: Callable[[ParticipantHarness], None]

    def open(self, url: str) -> ParticipantHarness:
        return ParticipantHarness(url, self.tables, self.participant)


def _fill_inventory(harness: ParticipantHarness) -> None:
    for sku_id in (1, 2):
        harness.insert(
            "goods",
            sku_id=sku_id,
            shop_id=11,
            goods_name="tea",
            list_price_cents=900,
            price_cents=800,
        )
    for sku_id, warehouse_id, pieces in ((1, 1, 3), (1, 2, 4), (2, 1, 10)):
        harness.insert(
            "stock", sku_id=sku_id, warehouse_id=warehouse_id, available=pieces, total=pieces
        )


def _fill_coupon(harness: ParticipantHarness) -> None:
    for coupon_id in (11, 12):
        harness.insert("coupon", coupon_id=coupon_id, coupon_price_cents=500, user_id=1)


def _fill_balance(harness: ParticipantHarness) -> None:
    harness.insert(
        "account",
        user_id=1,
        money_available_cents=1000,
        money_deposited_cents=1000,
        coins_available=50,
        coins_deposited=50,
    )


def _fill_order(harness: ParticipantHarness) -> None:
    harness.insert("blocked_buyer", user_id=13, reason="returned bricks")


def _fill_warehouse(harness: ParticipantHarness) -> None:
    for shipment_id in (1, 2):
        harness.insert(
            "shipment",
            shipment_id=shipment_id,
            order_id=7,
            shop_order_id=1007,
            warehouse_id=shipment_id,
            packing="standard",
            express_company="SF Express",
            parcel_number=f"W{shipment_id}-{shipment_id}",
            state=warehouse_tables.State.PACKED,
            deduct_time=0,
        )
        harness.insert("shipment_item", shipment_id=shipment_id, sku_id=1, quantity=2)
        harness.insert("local_stock", sku_id=1, warehouse_id=shipment_id, deducted=2)


# Sku 1: 3 and 4 pieces in two warehouses; sku 2: 10 pieces.
INVENTORY = Fixture(
    "inventory", inventory_tables.metadata, inventory_actions.participant, _fill_inventory
)
# Coupons 11 and 12 of user 1.
COUPON = Fixture("coupon", coupon_tables.metadata, coupon_actions.participant, _fill_coupon)
# User 1 with 10.00 and 50 coins.
BALANCE = Fixture("balance", balance_tables.metadata, balance_actions.participant, _fill_balance)
# No orders; user 13 is blocked.
ORDER = Fixture("order", order_tables.metadata, order_actions.participant, _fill_order)
MEMBER = Fixture("member", member_tables.metadata, member_actions.participant, lambda harness: None)
NOTIFICATION = Fixture(
    "notification",
    notification_tables.metadata,
    notification_actions.participant,
    lambda harness: None,
)
PAYMENTS = Fixture(
    "payment", payment_tables.metadata, payment_actions.participant, lambda harness: None
)
SUPPLIER = Fixture(
    "supplier", supplier_tables.metadata, supplier_actions.participant, lambda harness: None
)
DISPATCH = Fixture(
    "dispatch", dispatch_tables.metadata, dispatch_actions.participant, lambda harness: None
)
# Two packed parcels of order 1007, each with 2 pieces of sku 1 from its own warehouse.
WAREHOUSE = Fixture(
    "warehouse", warehouse_tables.metadata, warehouse_actions.participant, _fill_warehouse
)


class FixedPrices:
    """The prices of the initial goods and coupons; shipping is free."""

    async def check_buyer(self, user_id: int) -> None:
        """Accept every buyer."""

    async def offer(self, lines: Sequence[Line]) -> Offer:
        return Offer([Item(11, line.sku_id, "tea", line.quantity, 900, 800) for line in lines])

    async def coupon(self, coupon_id: int) -> Coupon:
        return Coupon(coupon_id, 0, 500)

    async def commission_bp(self, shop_id: int) -> int:
        return 500


# Pays what `an_order` leaves open.
PAYMENT = {"order_id": 7, "pay_id": 70, "amount_cents": 500, "price_cents": 1100}


# The goods of `an_order`.
SALE = Sale(GoodsRequest(order_id=7, buyer_user_id=1, lines=[Line(sku_id=1, quantity=2)]))


# Ships the shop's order of `an_order`, and receives it.
RECEIVE = {"order_id": 7, "shop_order_id": 1007}
OUTBOUND = RECEIVE | {"pieces": 4, "parcel_number": "W1-1, W2-2"}
SHIP = RECEIVE | {"express_company": "SF Express", "parcel_number": "SF1"}


def a_refund(quantity: int = 2, cents: int = 1100, version: int = 3) -> dict[str, object]:
    """A refund of `an_order` after its payment, half of it to the balance."""
    item = {"order_id": 2007, "shop_order_id": 1007, "quantity": quantity, "cents": cents}
    return {
        "order_id": 7,
        "version": version,
        "reason": "by the buyer",
        "items": [item],
        "coins": 0,
        "money_cents": cents // 2,
        "pay_amount_cents": cents - cents // 2,
        "taken_back": quantity,
    }


def an_order(order_id: int = 7, buyer: int = 1, quantity: int = 2) -> dict[str, object]:
    """A request for order.create: two pieces for 8.00 each, 5.00 off, 6.00 from the balance."""
    item = {
        "shop_id": 11,
        "sku_id": 1,
        "title": "tea",
        "quantity": quantity,
        "price_cents": 900,
        "now_price_cents": 800,
    }
    return {
        "order_id": order_id,
        "buyer_user_id": buyer,
        "items": [item],
        "coupons": [{"coupon_id": 11, "shop_id": 0, "discount_cents": 500}],
        "money_paid_cents": 600,
    }


def _price(order_id: int, price: int, discount: int, pay_amount: int = 0) -> dict[str, int]:
    """A new price of the order 7, whose cost is 10.00 afterwards."""
    return {
        "order_id": order_id,
        "price_cents": price,
        "promotion_amount_cents": discount,
        "cost_cents": 1000,
        "ship_expense_cents": 0,
        "pay_amount_cents": pay_amount,
    }


# Changes the price of `an_order`.
REPRICE = {
    "order_id": 7,
    "version": 1,
    "prices": [_price(7, 1100, 600, 500), _price(1007, 1600, 0), _price(2007, 1600, 0)],
}

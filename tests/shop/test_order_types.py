"""Orders of other types than goods from the stock, on virtual time."""

from collections.abc import AsyncIterator, Callable
from datetime import date

import pytest
from trypact._concurrency.clock import now_us
from trypact.testing import Environment
from trypact_shop.contracts.business import Business
from trypact_shop.contracts.errors import Invalid
from trypact_shop.contracts.inventory import Line
from trypact_shop.contracts.order import Item
from trypact_shop.flows.flow import Refused
from trypact_shop.participants.member import membership
from trypact_shop.participants.member.membership import MONTH_S
from trypact_shop.participants.order.api.submit import (
    OrderRequest,
    PricedOrder,
    Submission,
    execute,
    record_many,
)
from trypact_shop.participants.order.storage.order_numbers import OrderNumbers
from trypact_shop.participants.payment.payments import open_payment
from trypact_shop.participants.payment.tables import Status
from trypact_shop.seed import BOOKING, DOWNLOAD, MEMBERSHIP, PHONE_CREDIT, VOUCHER
from trypact_shop.v1 import order_pb2

from tests.shop.payment_flows import PARTICIPANTS
from tests.shop.refunds import RefundShop
from tests.support.shop import harnesses
from tests.support.shop.harnesses import Fixture
from tests.support.shop.participant_harness import ParticipantHarness

pytestmark = pytest.mark.long

CREATED, CANCELLED = order_pb2.ORDER_STATUS_CREATED, order_pb2.ORDER_STATUS_CANCELLED
RECEIVED, CLOSED = order_pb2.ORDER_STATUS_RECEIVED, order_pb2.ORDER_STATUS_CLOSED
COMPLETED, SHIPPED = order_pb2.ORDER_STATUS_COMPLETED, order_pb2.ORDER_STATUS_SHIPPED
PAID = order_pb2.ORDER_STATUS_PAID
PHONE, UNKNOWN_PHONE = "138 0000 0001", "138 0000 0000"
PRICE_CENTS = 800


class VirtualGoodsShop(RefundShop):
    """A shop whose buyer has 10.00, and orders two pieces for 4.00 each."""

    refused: Refused | None = None

    async def order(
        self, business: Business, *, paid: bool, extra: str = "", money: int = 0
    ) -> order_pb2.Order:
        """Place an order, of which the balance pays all, or else `money` cents."""
        cents = None if paid else money
        request = OrderRequest("r", 1, [Line(1, 2)], [], cents, interactive=False, extra=extra)
        priced = PricedOrder([Item(11, 1, "tea club", 2, 400, 400)], [], business=business)
        numbers, day = OrderNumbers(self.orders), date(2026, 12, 18)
        (submission,) = record_many(self.orders, numbers, day, [(request, priced)])
        assert isinstance(submission, Submission)
        self.refused = await execute(self.env, submission)
        await self.run_jobs()
        return await self.get(submission.order_id)

    async def pay_for(self, order: order_pb2.Order) -> order_pb2.Order:
        """Pay an order at the gateway."""
        with self.engine.begin() as connection:
            number = open_payment(connection, order, "alipay", 0).out_trade_no
        await self.sandbox.pay("alipay", number, order.pay_amount_cents)
        await self.run_jobs()
        return await self.get(order.order_id)

    def member_months(self) -> int:
        """The months that the buyer's membership lasts from now, rounded."""
        (row,) = self.opened["member"].rows("membership")["membership"]
        return round((row["paid_until"] - now_us() / 1e6) / MONTH_S)

    def recharged(self) -> list[str]:
        """The phone numbers with a recharge."""
        return [row["phone_number"] for row in self.opened["supplier"].rows()["recharge"]]


@pytest.fixture
async def shop(
    harness_of: Callable[[Fixture], ParticipantHarness],
) -> AsyncIterator[VirtualGoodsShop]:
    fixtures = (*PARTICIPANTS, harnesses.BALANCE, harnesses.COUPON, harnesses.SUPPLIER)
    opened = {fixture.name: harness_of(fixture) for fixture in fixtures}
    async with Environment([each.participant for each in opened.values()]) as env:
        yield VirtualGoodsShop(env, opened)


@pytest.mark.parametrize("paid", [True, False])
async def test_membership_is_received_with_its_payment(shop: VirtualGoodsShop, paid: bool) -> None:
    order = await shop.order(MEMBERSHIP, paid=paid)
    if not paid:
        assert order.status == CREATED
        assert shop.opened["member"].rows("membership") == {"membership": []}
        order = await shop.pay_for(order)
    assert order.status == order.shops[0].status == RECEIVED
    assert shop.member_months() == 2
    assert shop.wallet()[0] == (1000 - PRICE_CENTS if paid else 1000)
    await shop.wait_days(8)
    assert (await shop.get(order.order_id)).status == COMPLETED


async def test_membership_is_shortened_by_a_refund(shop: VirtualGoodsShop) -> None:
    order = await shop.order(MEMBERSHIP, paid=True)
    (item,) = order.shops[0].items
    for months in (1, 0):
        version = (await shop.get(order.order_id)).version
        pieces = {item.order_id: 1}
        _, refused = await shop.changes.refund(order.order_id, pieces, "no time", version)
        assert refused is None
        assert shop.member_months() == months
    assert (await shop.get(order.order_id)).status == CLOSED
    assert shop.wallet()[0] == 1000


async def test_unpaid_membership_is_cancelled(shop: VirtualGoodsShop) -> None:
    order = await shop.order(MEMBERSHIP, paid=False)
    order, refused = await shop.changes.cancel(order.order_id, "no time")
    assert (order.status, refused) == (CANCELLED, None)


@pytest.mark.parametrize("paid", [True, False])
async def test_phone_credit_is_delivered_once_and_not_refunded(
    shop: VirtualGoodsShop, paid: bool
) -> None:
    order = await shop.order(PHONE_CREDIT, paid=paid, extra=PHONE)
    if not paid:
        assert shop.recharged() == []
        order = await shop.pay_for(order)
    assert (order.status, order.extra) == (RECEIVED, PHONE)
    assert shop.recharged() == ["13800000001"]
    _, refused = await shop.changes.refund(order.order_id, {}, "wrong number")
    assert refused is not None
    assert refused.reason.startswith("illegal_refund: orders of the type Phone credit are not")


async def test_download_has_a_code_and_is_not_refunded(shop: VirtualGoodsShop) -> None:
    order = await shop.order(DOWNLOAD, paid=True)
    (part,) = order.shops
    assert (order.status, part.code.partition("-")[0]) == (RECEIVED, str(part.order_id))
    _, refused = await shop.changes.refund(order.order_id, {}, "read it")
    assert refused is not None
    assert refused.reason == "illegal_refund: orders of the type Download are not refunded"
    await shop.wait_days(8)
    assert (await shop.get(order.order_id)).status == COMPLETED


@pytest.mark.parametrize("paid", [True, False])
async def test_voucher_is_refunded_until_it_is_redeemed(shop: VirtualGoodsShop, paid: bool) -> None:
    order = await shop.order(VOUCHER, paid=paid)
    if not paid:
        assert order.shops[0].code == ""
        order = await shop.pay_for(order)
    assert order.status == SHIPPED
    (part,), (item,) = order.shops, order.shops[0].items
    _, refused = await shop.changes.refund(
        order.order_id, {item.order_id: 1}, "no time", order.version
    )
    assert refused is None
    await shop.run_jobs()
    _, refused = await shop.changes.receive(part.order_id)
    assert refused is not None
    assert refused.reason == f"wrong_code: this is not the code of order {part.order_id}"
    _, refused = await shop.changes.redeem(f"{part.order_id}-GUESSED2")
    assert refused is not None
    assert refused.reason.startswith("wrong_code: ")

    order, refused = await shop.changes.redeem(part.code)

    assert (order.status, refused) == (RECEIVED, None)
    _, refused = await shop.changes.redeem(part.code)
    assert refused is not None
    assert refused.reason.startswith("already_redeemed: the code was redeemed on ")
    _, refused = await shop.changes.refund(order.order_id, {}, "no time")
    assert refused is not None
    assert refused.reason == f"illegal_refund: order {part.order_id} is received"
    await shop.wait_days(8)
    assert (await shop.get(order.order_id)).status == COMPLETED


async def test_voucher_gives_its_money_back_when_it_is_refunded(shop: VirtualGoodsShop) -> None:
    order = await shop.order(VOUCHER, paid=True)
    code = order.shops[0].code
    order, refused = await shop.changes.refund(order.order_id, {}, "no time")
    assert (order.status, refused, shop.wallet()[0]) == (CLOSED, None, 1000)
    _, refused = await shop.changes.redeem(code)
    assert refused is not None
    assert refused.reason.startswith("illegal_receive: ")


async def test_booking_is_accepted_and_received_at_the_check_in(shop: VirtualGoodsShop) -> None:
    order = await shop.order(BOOKING, paid=True, extra="Monday, 10:00")
    (part,) = order.shops
    assert (order.status, part.code) == (PAID, "")
    with pytest.raises(Invalid, match=r"must be empty, because order .* is a booking"):
        await shop.changes.ship(part.order_id, order_pb2.Parcel(parcel_number="SF1"))
    for _ in range(2):
        order, refused = await shop.changes.ship(part.order_id, order_pb2.Parcel())
        assert (order.status, refused) == (SHIPPED, None)
    await shop.wait_days(11)
    assert (await shop.get(order.order_id)).status == SHIPPED

    order, refused = await shop.changes.redeem(order.shops[0].code)

    assert (order.status, refused) == (RECEIVED, None)


async def test_redemption_rejects_a_malformed_code(shop: VirtualGoodsShop) -> None:
    for code in ("", "x", "12", "x-12", "²-A"):
        with pytest.raises(Invalid, match=r"^code (.* is not valid|must be 1 to 255 characters)"):
            await shop.changes.redeem(code)


async def test_money_goes_back_when_the_delivery_is_refused(shop: VirtualGoodsShop) -> None:
    order = await shop.order(PHONE_CREDIT, paid=True, extra=UNKNOWN_PHONE)
    assert order.status == CANCELLED
    assert shop.refused is not None
    assert shop.refused.participant == "supplier"
    assert shop.refused.reason.startswith("unknown_number: ")
    assert shop.wallet()[0] == 1000


@pytest.mark.parametrize(
    ("business", "reason"),
    [
        (PHONE_CREDIT, f"the phone number {UNKNOWN_PHONE} does not exist"),
        (MEMBERSHIP, "one order can add at most 1 months, not 2"),
    ],
    ids=["pivot", "tcc"],
)
async def test_order_is_cancelled_and_refunded_when_its_delivery_is_refused_after_the_payment(
    shop: VirtualGoodsShop, monkeypatch: pytest.MonkeyPatch, business: Business, reason: str
) -> None:
    monkeypatch.setattr(membership, "MONTHS_MAX", 1)
    order = await shop.order(business, paid=False, extra=UNKNOWN_PHONE, money=300)
    assert shop.wallet()[0] == 700

    order = await shop.pay_for(order)

    assert (order.status, order.cancel_reason) == (CANCELLED, reason)
    assert shop.statuses() == [Status.REFUNDED]
    assert shop.flows() == [PRICE_CENTS - 300, 300 - PRICE_CENTS]
    assert (shop.wallet()[0], shop.recharged()) == (1000, [])

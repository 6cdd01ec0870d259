"""Payments with all participants in one process, on virtual time and real databases."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from dataclasses import replace

import httpx
import pytest
from trypact import TransactionCancelled
from trypact.testing import Environment
from trypact_shop.contracts.errors import NotAnswering, PreconditionFailed
from trypact_shop.contracts.inventory import Line
from trypact_shop.contracts.order import ItemRefund, RefundRequest
from trypact_shop.flows.cancel import Cancel
from trypact_shop.flows.flow import wait_for_flow
from trypact_shop.flows.refund_order import GoodsAfterRefund, RefundOrder
from trypact_shop.participants.order.storage.tables import Status as OrderStatus
from trypact_shop.participants.payment.gateways import EXPIRES_AFTER_S, RefundRefused
from trypact_shop.participants.payment.jobs import (
    RECONCILE_AT_S,
    GatewayPublisher,
    compare_bills,
)
from trypact_shop.participants.payment.lost_callbacks import TradeQueries
from trypact_shop.participants.payment.reconciliation import Difference, reconcile
from trypact_shop.participants.payment.tables import Status

from tests.shop.payment_flows import CENTS, PARTICIPANTS, PaymentServices
from tests.support.shop import harnesses
from tests.support.shop.harnesses import Fixture
from tests.support.shop.participant_harness import ParticipantHarness
from tests.support.shop.payment_sandbox import NOTIFY_URL
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.long


@pytest.fixture
async def shop(
    harness_of: Callable[[Fixture], ParticipantHarness],
) -> AsyncIterator[PaymentServices]:
    opened = {fixture.name: harness_of(fixture) for fixture in PARTICIPANTS}
    async with Environment([each.participant for each in opened.values()]) as env:
        made = PaymentServices(env, opened)
        await made.place()
        yield made
        await made.sandbox.gateway.callbacks.close()


async def test_order_that_is_paid_at_both_gateways_keeps_one_payment(shop: PaymentServices) -> None:
    await shop.pay_twice()
    await shop.run_jobs()
    assert sorted(shop.statuses()) == [Status.ACCEPTED, Status.REFUNDED]
    assert shop.flows() == [CENTS, CENTS, -CENTS]
    assert "refund,-5.00" in shop.trades.bill()
    assert await reconcile(shop.engine, shop.gateways) == []


async def test_alipay_page_limits_the_trade_to_30_minutes(shop: PaymentServices) -> None:
    page = await shop.gateways["alipay"].page(shop.open(), CENTS, "tea")
    content = json.loads(httpx.URL(page.address).params["biz_content"])
    assert content["timeout_express"] == "30m"


async def test_payment_is_not_opened_when_another_one_has_arrived(shop: PaymentServices) -> None:
    await shop.pay(gateway="wechat")
    for status in (Status.RECEIVED, Status.ACCEPTED):
        with pytest.raises(PreconditionFailed):
            shop.open(gateway="wechat")
        assert shop.statuses() == [status]
        await shop.run_jobs()


@pytest.mark.parametrize("callback", ["none", "lost"])
async def test_payment_has_the_discount_of_its_gateway(
    shop: PaymentServices, callback: str
) -> None:
    await shop.pay(gateway="wechat", discount="1.20", callback=callback)
    await reconcile(shop.engine, shop.gateways)
    (row,) = shop.opened["payment"].rows()["pay_order"]
    assert (row["paid_cents"], row["discount_cents"]) == (CENTS, 120)


async def test_rejected_callback_is_logged_and_changes_nothing(shop: PaymentServices) -> None:
    await shop.pay(gateway="wechat", callback="lost")
    trade, send = shop.trades.get("7_1", now=0), shop.sandbox.gateway.callbacks.send
    await send(trade, forged=True)
    await send(replace(trade, app_id="2022"))
    await send(replace(trade, out_trade_no="8_1"))
    await send(replace(trade, gateway="alipay", notify_url=NOTIFY_URL))

    assert shop.statuses() == [Status.OPEN]
    log = shop.opened["payment"].rows()["pay_log"]
    assert [(row["gateway"], row["out_trade_no"], row["error"].split(";")[0]) for row in log] == [
        ("wechat", "", "Wechatpay-Signature is not a valid signature"),
        ("wechat", "", "appid must be 2021, got '2022'"),
        ("wechat", "8_1", "there is no trade 8_1 at wechat"),
        ("alipay", "7_1", "there is no trade 7_1 at alipay"),
    ]


@pytest.mark.parametrize("gateway", ["alipay", "wechat"])
async def test_reconciliation_records_a_payment_without_callback(
    shop: PaymentServices, gateway: str
) -> None:
    await shop.pay(callback="lost", gateway=gateway)
    assert shop.statuses() == [Status.OPEN]

    (difference,) = await reconcile(shop.engine, shop.gateways)

    assert difference == Difference("7_1", "", None, CENTS, repaired=True)
    await shop.run_jobs()
    assert shop.statuses() == [Status.ACCEPTED]
    assert await reconcile(shop.engine, shop.gateways) == []


async def test_reconciliation_records_a_payment_when_its_query_fails(
    shop: PaymentServices, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(number: str) -> None:
        raise NotAnswering(f"trade {number}: ACQ.SYSTEM_ERROR")

    await shop.pay(callback="lost")
    monkeypatch.setattr(shop.gateways["alipay"], "query", fail)
    await reconcile(shop.engine, shop.gateways)
    assert shop.statuses() == [Status.RECEIVED]


async def test_bills_are_compared_each_night(
    shop: PaymentServices, caplog: pytest.LogCaptureFixture
) -> None:
    await shop.pay_twice(callback="lost")
    shop.refund_by_hand("7_1", 1)
    job = asyncio.create_task(
        compare_bills(shop.engine, shop.gateways, now=lambda: RECONCILE_AT_S - 0.01)
    )
    async with asyncio.timeout(SECONDS_MAX):
        # There is no event to wait for.
        while "by-hand" not in caplog.text:  # noqa: ASYNC110
            await asyncio.sleep(0)
    job.cancel()
    assert "repaired=True" in caplog.text
    assert shop.statuses() == [Status.RECEIVED] * 2


async def test_lost_callback_is_found_after_a_malformed_response(shop: PaymentServices) -> None:
    await shop.pay(callback="lost")
    await shop.pay(gateway="wechat", callback="lost")
    # An amount with more digits than the format allows.
    shop.trades.get("7_1", now=0).total_cents = 10**13

    await TradeQueries(shop.engine, shop.gateways, now=lambda: EXPIRES_AFTER_S).query()

    assert shop.statuses() == [Status.OPEN, Status.RECEIVED]


async def test_reconciliation_reports_a_refund_that_was_paid_by_hand(shop: PaymentServices) -> None:
    await shop.pay()
    shop.refund_by_hand("7_1", 1)

    (difference,) = await reconcile(shop.engine, shop.gateways)

    assert difference == Difference("7_1", "by-hand", None, -1)


async def test_reconciliation_reports_a_payment_of_an_unknown_trade(shop: PaymentServices) -> None:
    shop.open()
    await shop.sandbox.pay("alipay", "8_1", 100, callback="lost")

    (difference,) = await reconcile(shop.engine, shop.gateways)

    assert difference == Difference("8_1", "", None, 100)


@pytest.mark.parametrize("fault", ["busy", "pending"])
async def test_payment_is_not_refunded_when_its_transaction_lapses(
    shop: PaymentServices, fault: str
) -> None:
    script = shop.env.faults("inventory.deduct", "try")
    if fault == "busy":
        script.retry_later(seconds=60)
    else:
        script.pending(times=2)
    await shop.pay()
    await shop.run_jobs()
    assert shop.statuses() == [Status.ACCEPTED]
    assert shop.flows() == [CENTS]
    assert len(shop.env.transactions()) == 3, "order.submit, and order.pay twice"


async def test_order_stays_paid_when_the_gateway_refuses_its_refund(shop: PaymentServices) -> None:
    await shop.pay()
    await shop.run_jobs()
    shop.refund_by_hand("7_1", 1)
    xid = await a_refund(version=3).begin(shop.env)
    await shop.env.advance(seconds=1)
    await shop.run_jobs()

    refused = await wait_for_flow(shop.env, xid, 10)

    assert refused is not None
    assert refused.code == "refund_refused"
    assert "(code ACQ.REFUND_AMT_NOT_EQUAL_TOTAL)" in refused.text
    assert {row["status"] for row in shop.opened["order"].rows()["orders"]} == {OrderStatus.PAID}
    assert sum(row["sold"] for row in shop.opened["inventory"].rows()["stock"]) == 2
    assert shop.statuses() == [Status.ACCEPTED]


@pytest.mark.parametrize("is_refused_first", [True, False])
async def test_refund_keeps_its_first_result_when_its_request_is_redelivered(
    shop: PaymentServices, is_refused_first: bool
) -> None:
    async def refuse(*_: object) -> None:
        raise RefundRefused("ACQ.SELLER_BALANCE_NOT_ENOUGH")

    await shop.pay()
    await shop.run_jobs()
    await a_refund(version=3).begin(shop.env)
    await shop.env.advance(seconds=1)
    request = json.loads(shop.opened["payment"].one("gateway_request")["payload"])
    completer = shop.opened["payment"].participant.completer(shop.env)
    for is_refused in (is_refused_first, not is_refused_first):
        with pytest.MonkeyPatch.context() as patch:
            if is_refused:
                patch.setattr(shop.gateways["alipay"], "refund", refuse)
            await GatewayPublisher(shop.engine, completer, shop.gateways).topics["refund"](
                **request
            )

    assert shop.statuses() == [Status.ACCEPTED if is_refused_first else Status.REFUNDED]
    assert await reconcile(shop.engine, shop.gateways) == []


async def test_refund_that_the_gateway_refuses_is_marked(shop: PaymentServices) -> None:
    for number in (shop.open(), shop.open(opened_at=EXPIRES_AFTER_S)):
        await shop.sandbox.pay("alipay", number, CENTS)
        shop.refund_by_hand(number, 1)
    await shop.run_jobs()
    assert sorted(shop.statuses()) == [Status.ACCEPTED, Status.REFUND_REFUSED]
    (reason,) = {row["reason"] for row in shop.opened["payment"].rows()["pay_order"]} - {""}
    assert "refused the refund (code ACQ.REFUND_AMT_NOT_EQUAL_TOTAL)" in reason


async def test_refund_of_an_order_pays_back_its_accepted_payment(shop: PaymentServices) -> None:
    """An earlier payment, of another amount, was neither accepted nor refunded."""
    await shop.pay(callback="amount")
    shop.refund_by_hand("7_1", 501)
    await shop.run_jobs()
    await shop.pay()
    await shop.run_jobs()
    assert shop.statuses() == [Status.REFUND_REFUSED, Status.ACCEPTED]

    refund = a_refund(version=3)
    xid = await refund.begin(shop.env)
    await shop.env.advance(seconds=1)
    await shop.run_jobs()

    assert await wait_for_flow(shop.env, xid, 10) is None
    assert shop.statuses() == [Status.REFUND_REFUSED, Status.REFUNDED]
    assert shop.flows() == [CENTS + 1, CENTS, -CENTS]


async def test_closed_trade_is_not_opened_again_when_its_cancellation_lapsed(
    shop: PaymentServices,
) -> None:
    await shop.sandbox.open("alipay", shop.open(), CENTS)
    with pytest.raises(TransactionCancelled):
        await a_cancellation().run(shop.env)
    await shop.run_jobs()
    assert shop.statuses() == [Status.CLOSED]

    await shop.pay()
    await shop.run_jobs()

    assert shop.statuses() == [Status.CLOSED, Status.ACCEPTED]


async def test_flow_returns_its_refusal_again_when_a_cancel_is_stuck(shop: PaymentServices) -> None:
    # The first attempt misses its deadline, and the second attempt is refused.
    shop.env.faults("payment.close", "try").retry_later(seconds=60).refuse_once("paid")
    shop.env.faults("order.cancel", "cancel").pass_through().then_refuse()

    refused = await a_cancellation().run(shop.env)

    assert refused is not None
    assert await a_cancellation().run(shop.env) == refused
    assert len(shop.env.transactions()) == 3, "order.submit, and order.cancel twice"


def a_cancellation() -> Cancel:
    """The flow that cancels the unpaid order."""
    return Cancel(
        harnesses.SALE.goods.order_id,
        harnesses.SALE.goods.buyer_user_id,
        harnesses.SALE,
        version=2,
        reason="by the buyer",
        coupon_ids=[],
        money_paid_cents=0,
        coins_paid=0,
    )


def a_refund(version: int) -> RefundOrder:
    """The flow that refunds the order, which the gateway has paid completely."""
    paid = harnesses.a_refund(cents=CENTS, version=version)
    request = RefundRequest(
        **(paid | {"items": [ItemRefund(2007, 1007, 2, CENTS)]})  # type: ignore[arg-type]
        | {"money_cents": 0, "pay_amount_cents": CENTS}
    )
    return RefundOrder(
        request.order_id,
        1,
        request,
        [Line(1, 2)],
        GoodsAfterRefund.RETURNED,
        [],
        kept_cents=(1100, 600),
    )

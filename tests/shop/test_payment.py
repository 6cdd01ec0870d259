"""Payments through the gateway: callbacks, their faults, and races with other flows."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import grpc
import httpx
import pytest
from trypact_shop.contracts.errors import Conflict
from trypact_shop.demo import payments
from trypact_shop.demo.cluster import ShopCluster, wait_for
from trypact_shop.runtime.process.failpoint import VARIABLE as FAILPOINT
from trypact_shop.sandbox import buyer as browser
from trypact_shop.v1 import member_pb2, order_pb2, payment_pb2

from tests.support.shop.buyer import TIMEOUT, Payer
from tests.support.shop.deployments import on_all_databases

pytestmark = [pytest.mark.processes, on_all_databases]

CREATED = order_pb2.ORDER_STATUS_CREATED
PAID = order_pb2.ORDER_STATUS_PAID
CANCELLED = order_pb2.ORDER_STATUS_CANCELLED
ACCEPTED = payment_pb2.PAYMENT_STATUS_ACCEPTED
REFUNDED = payment_pb2.PAYMENT_STATUS_REFUNDED
CLOSED = payment_pb2.PAYMENT_STATUS_CLOSED


@pytest.fixture
def payer(cluster: ShopCluster) -> Payer:
    return Payer(cluster)


@pytest.fixture
def set_faults(cluster: ShopCluster) -> Iterator[Callable[..., None]]:
    """Sets faults of the gateway's API, for one test."""

    def post(**faults: str) -> None:
        url = f"http://{cluster.gateway.endpoint}/faults"
        httpx.post(url, data=faults, timeout=TIMEOUT).raise_for_status()

    yield post
    post()


@pytest.mark.parametrize("callback", ["none", "late", "twice", "lost", "forged"])
def test_payment_pays_the_order_once_with_any_callback_fault(payer: Payer, callback: str) -> None:
    payer.pay(callback)
    payer.wait_for_payment(ACCEPTED)
    assert payer.status() == PAID
    assert payer.stock() == (8, 0, 0)
    assert payer.flows() == [1000]
    assert payer.call_back() == "success"
    assert payer.flows() == [1000]
    assert payer.points().deliveries == 1


def test_payment_is_refunded_after_a_restart_of_the_gateway(payer: Payer) -> None:
    payer.pay()
    payer.wait_for_payment(ACCEPTED)
    payer.cluster.gateway.kill()
    payer.cluster.gateway.start()

    assert not payer.refund().HasField("refusal")
    assert payer.flows() == [1000, -1000]


def test_payment_of_another_amount_is_refunded(payer: Payer) -> None:
    payer.pay("amount")
    payment = payer.wait_for_payment(REFUNDED)
    assert payment.reason.endswith(" were paid")
    assert payer.flows() == [1001, -1001]
    assert payer.status() == CREATED
    payer.pay()
    payer.wait_for_payment(ACCEPTED)
    assert payer.flows() == [1001, -1001, 1000]


def test_refund_of_a_paid_order_gives_everything_back_once(payer: Payer) -> None:
    payer.pay()
    payer.wait_for_payment(ACCEPTED)
    with ThreadPoolExecutor(4) as pool:
        answers = list(pool.map(lambda _: payer.refund(), range(4)))

    assert {answer.order.status for answer in answers} == {order_pb2.ORDER_STATUS_CLOSED}
    assert not any(answer.HasField("refusal") for answer in answers)
    assert payer.flows() == [1000, -1000]
    assert payer.holds_nothing()
    query = member_pb2.GetPointsTotalsRequest(user_id=payer.user_id)

    def points_are_taken() -> bool:
        found = payer.cluster.member.GetPointsTotals(query, timeout=TIMEOUT)
        return (found.points, found.points_logged) == (0, 0)

    wait_for("the points are taken back", points_are_taken, TIMEOUT)


def test_refund_of_an_unpaid_order_is_refused(payer: Payer) -> None:
    answer = payer.refund()

    assert (answer.order.status, answer.refusal.code) == (CREATED, "illegal_refund")


def test_open_payment_is_returned_again(payer: Payer) -> None:
    assert payer.open().payment == payer.open().payment


def test_cancellation_closes_the_trade(payer: Payer) -> None:
    url = payer.open().url
    # The gateway creates the trade when the buyer opens its page.
    httpx.get(url, timeout=TIMEOUT)
    assert payer.cancel().order.status == CANCELLED
    assert payer.payments()[-1].status == CLOSED
    with pytest.raises(Conflict, match="closed"):
        browser.pay(url)
    assert payer.holds_nothing()


@pytest.mark.usefixtures("no_periodic_query")
def test_cancellation_is_refused_when_the_trade_is_paid(payer: Payer) -> None:
    payer.pay("lost")
    answer = payer.cancel()
    assert (answer.refusal.participant, answer.refusal.code) == ("payment", "paid")
    payer.wait_for_payment(ACCEPTED)
    assert payer.status() == PAID


def test_late_payment_of_a_cancelled_order_is_refunded(
    payer: Payer, set_faults: Callable[..., None]
) -> None:
    url = payer.open().url
    httpx.get(url, timeout=TIMEOUT)
    set_faults(trades="paid")
    assert payer.cancel().order.status == CANCELLED
    browser.pay(url)
    payment = payer.wait_for_payment(REFUNDED)
    assert payment.reason.endswith(" is cancelled")
    assert payer.flows() == [1000, -1000]
    assert payer.holds_nothing()


def test_refund_is_paid_once_when_responses_are_lost(
    payer: Payer, set_faults: Callable[..., None]
) -> None:
    set_faults(responses="lost")
    payer.pay("amount")
    number = payer.payments()[-1].out_trade_no
    wait_for("the gateway has paid the refund", lambda: bill(payer.cluster, number)[1:], TIMEOUT)
    set_faults()
    payer.wait_for_payment(REFUNDED)
    assert payer.flows() == bill(payer.cluster, number) == [1001, -1001]


def test_concurrent_callbacks_record_one_payment(payer: Payer) -> None:
    payer.pay("lost")
    with ThreadPoolExecutor(8) as pool:
        answers = [pool.submit(payer.call_back) for _ in range(8)]
    assert {answer.result() for answer in answers} == {"success"}
    assert is_paid_in_the_end(payer)


def test_payment_and_cancellation_at_once_have_one_outcome(cluster: ShopCluster) -> None:
    def race(payer: Payer) -> None:
        url = payer.open().url
        with ThreadPoolExecutor(2) as pool:
            pool.submit(browser.pay, url)
            cancelling = pool.submit(payer.cancel)
        assert cancelling.result().HasField("refusal") is is_paid_in_the_end(payer)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(race, [Payer(cluster) for _ in range(8)]))


def is_paid_in_the_end(payer: Payer) -> bool:
    """Wait until order, stock and money agree; return whether the order is paid."""

    def settled() -> bool:
        status, flows = payer.status(), payer.flows()
        if status == PAID:
            return flows == [1000] and payer.stock() == (8, 0, 0)
        return status == CANCELLED and sum(flows) == 0 and payer.holds_nothing()

    wait_for("order, stock and money agree", settled, TIMEOUT)
    return payer.status() == PAID


def test_payment_continues_when_the_service_crashes_after_the_callback(payer: Payer) -> None:
    """The coordinator is stopped, so that the crash comes before the flow."""
    cluster, payment = payer.cluster, payer.cluster.participants["payment"]
    url = payer.open().url
    cluster.coordinator.stop()
    browser.pay(url, "lost")
    assert payer.call_back() == "success"
    payment.kill()
    cluster.coordinator.start()
    payment.start(cluster.environment())
    payer.wait_for_payment(ACCEPTED)
    assert payer.status() == PAID
    assert payer.flows() == [1000]


def test_refund_continues_after_a_crash_of_its_try(cluster: ShopCluster) -> None:
    payer, payment = Payer(cluster), cluster.participants["payment"]
    payment.stop()
    payment.start(cluster.environment() | {FAILPOINT: "payment.refund:try:committed"})
    payer.pay("amount")
    payment.wait_killed(TIMEOUT)
    payment.start(cluster.environment())
    payer.wait_for_payment(REFUNDED)
    assert payer.flows() == [1001, -1001]


def test_payment_at_wechat_pays_the_order_and_is_refunded(payer: Payer) -> None:
    payer.pay(gateway="wechat")
    payer.wait_for_payment(ACCEPTED)
    assert payer.refund().order.status == order_pb2.ORDER_STATUS_CLOSED
    assert payer.flows() == [1000, -1000]


def test_forged_callback_is_answered_with_error(payer: Payer) -> None:
    number = payer.open().payment.out_trade_no
    form = {"out_trade_no": number, "trade_status": "TRADE_SUCCESS", "total_amount": "10.00"}
    url = f"http://{payer.cluster.payment_http}/payed/notify"
    assert httpx.post(url, data=form | {"sign": "x"}, timeout=TIMEOUT).text == "error"
    assert payer.status() == CREATED
    assert payer.flows() == []


def test_paid_order_has_nothing_to_pay(payer: Payer) -> None:
    payer.pay()
    payer.wait_for_payment(ACCEPTED)
    with pytest.raises(grpc.RpcError) as raised:
        payer.open()
    assert raised.value.code() is grpc.StatusCode.FAILED_PRECONDITION
    assert raised.value.details() == f"order {payer.order_id} is PAID; it must be CREATED"


def test_payment_flow_equals_the_bill_of_the_gateway(payer: Payer) -> None:
    payer.pay("amount")
    payer.wait_for_payment(REFUNDED)
    assert payer.flows() == bill(payer.cluster, payer.payments()[-1].out_trade_no)


def bill(cluster: ShopCluster, out_trade_no: str) -> list[int]:
    """The amounts of a trade in the gateway's bill, in cents."""
    return [amount for number, _, amount in payments.bill(cluster) if number == out_trade_no]

"""The pay-later example of each language keeps the money of exactly its paid orders.

Each case is a function of the shop. The cases of a list run at the same time, on one shop.
"""

import asyncio
import random
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest

from tests.sdk.languages.pay_later import (
    ALREADY_PAID,
    CANCELLED,
    COORDINATORS,
    DONE,
    EXAMPLE,
    PAGE,
    PAID,
    QUICK_POLLS,
    Order,
    Shop,
    race,
)
from tests.sdk.languages.pay_later_audit import Audit
from tests.sdk.languages.provider import Gate
from tests.support import cli
from tests.support.language_services import TOOL_SECONDS_MAX, run_tool
from tests.support.pages import sections
from tests.support.repository import ROOT
from tests.support.servers.postgres import PostgresServer
from tests.support.waiting import last_for, until

pytestmark = [pytest.mark.long, pytest.mark.timeout(TOOL_SECONDS_MAX)]
SHOPS = [
    ("python", "postgres"),
    ("python", "mysql"),
    pytest.param("java", "postgres", marks=[pytest.mark.maven, pytest.mark.soak]),
    pytest.param("java", "mysql", marks=[pytest.mark.maven, pytest.mark.soak]),
    pytest.param("go", "postgres", marks=pytest.mark.go),
    pytest.param("typescript", "postgres", marks=[pytest.mark.node, pytest.mark.soak]),
]
SOURCES = {
    "python": "payment/shop.py",
    "java": "java/payment/src/**/*.java",
    "go": "go/payment/*.go",
    "ts": "typescript/payment/*.ts",
}
EXPLAINING_SECTIONS = ("Example", "Withdraw an unpaid order")
SHORT_TIMEOUT_S = 3
POOL_SIZE = 10
BUYERS = 8


@pytest.fixture
async def shop(
    language: str,
    postgres_server: PostgresServer,
    processes: None,
    database_url: str,
) -> AsyncIterator[Shop]:
    journal_url = postgres_server.create_database()
    async with Shop(language, database_url, journal_url) as shop:
        await shop.open()
        yield shop
    postgres_server.drop_database(journal_url)


@pytest.fixture
def database_url(database: str, request: pytest.FixtureRequest) -> str:
    return str(request.getfixturevalue(f"{database}_url"))


async def run_cases(shop: Shop, *cases: Callable[[Shop], Awaitable[None]]) -> None:
    await asyncio.gather(*(case(shop) for case in cases))


@pytest.mark.reads_repository
@pytest.mark.parametrize("block_language", SOURCES)
def test_payment_page_quotes_each_example(block_language: str) -> None:
    files = (ROOT / "examples").glob(SOURCES[block_language])
    code = " ".join(word for file in files for word in file.read_text().split())
    blocks = [block for title in EXPLAINING_SECTIONS for block in sections(PAGE)[title]]
    quoted = [block.text for block in blocks if block.language == block_language]

    assert quoted
    assert [text for text in quoted if " ".join(text.split()) not in code] == []


# ---------------------------------------------------------------- the checkout


async def commands_of_the_guide(shop: Shop) -> None:
    *_, commands, output = sections(PAGE)["Run the example"]
    script = commands.text.replace("localhost:8000", shop.url)
    order = Order(buyer=9000)
    shop.orders.append(order)

    printed = await asyncio.to_thread(run_tool, ["bash", "-ec", script], ROOT)

    assert printed.split() == output.text.split()
    await shop.until_ending(order, *PAID)


async def double_click(shop: Shop) -> None:
    order = shop.order()
    first, *others = await asyncio.gather(*(shop.place(order) for _ in range(4)))
    assert (first[0], others) == (200, [first] * 3)
    assert (await shop.place(Order(order.buyer, "cup")))[0] == 422
    assert await shop.time_to_pay(order) == timedelta(minutes=30)

    await shop.pay(order)

    await shop.until_ending(order, *PAID)
    assert await shop.place(order) == (200, {"paid": True})
    assert await shop.withdraw(order) == ALREADY_PAID
    assert len(shop.provider.payments(order.xid)) == 1


async def sold_out(shop: Shop) -> None:
    order = shop.order("cup")
    assert [await shop.place(order) for _ in range(2)] == [(409, "sold_out")] * 2
    assert shop.ending(order) == (None, None)


async def declined_card(shop: Shop) -> None:
    order = await shop.unpaid_order()
    await shop.pay(order, "declined")
    await shop.until_ending(order, "refused", "declined")
    assert await shop.place(order) == (409, "card_declined")


async def saved_cards(shop: Shop) -> None:
    good, declined = shop.order(saved_card="good"), shop.order(saved_card="declined")
    assert await shop.place(good) == (200, {"paid": True})
    assert await shop.place(declined) == (409, "card_declined")
    await shop.until_ending(good, *PAID)
    await shop.until_ending(declined, "refused", "declined")


async def outage_at_the_checkout(shop: Shop) -> None:
    async def has_reached_the_provider() -> bool:
        nonlocal order
        order = shop.order()
        with shop.provider.outage(order.xid):
            await shop.begin(order, retry_for_s=1)
            await shop.until_ending(order, "failed", None)
            return shop.provider.calls[order.xid, "create"] > 0

    order = Order(0)
    await until(has_reached_the_provider)
    await shop.until_ending(order, "failed", "closed")


async def replayed_error_at_the_checkout(shop: Shop) -> None:
    order = shop.order(saved_card="good")
    await shop.plan_error(order)
    await shop.begin(order)
    await shop.until_ending(order, *PAID)
    assert len(shop.provider.payments(order.xid)) == 1


async def page_of_a_retry_after_a_forgotten_key(shop: Shop) -> None:
    """The first Try times out, and the provider forgets its key before the retry."""
    order = shop.order()
    gate = shop.provider.add_gate(Gate(delays_response=True, is_single=True), "create", order.xid)
    await shop.begin(order)
    await until(lambda: shop.payment(order))
    shop.provider.forget_key(f"{order.xid}/pay/create")
    assert await shop.begin(order, until="pending")
    gate.open()

    await shop.pay(order)

    await shop.until_ending(order, *PAID)
    assert [each.status for each in shop.provider.payments(order.xid)] == ["open", "paid"]


# ---------------------------------------------------------------- webhooks


async def duplicate_and_late_webhooks(shop: Shop) -> None:
    order = await shop.unpaid_order()
    await shop.pay(order, "twice")
    await shop.until_webhooks(order, count=2)
    await shop.until_settled(order)
    reads = shop.reads(order)

    assert await shop.call_webhook(order.xid) == 204
    shop.sql(f"DELETE FROM trypact_fence WHERE xid = '{order.xid}'")  # as the fence's cleanup does
    assert await shop.call_webhook(order.xid) == 204

    assert (shop.ending(order), shop.reads(order)) == (PAID, reads)


async def webhooks_of_unknown_orders(shop: Shop) -> None:
    xids = ("nobody", "a b", "a/b", "x" * 300, "ä", "")
    assert [await shop.call_webhook(xid) for xid in xids] == [204] * len(xids)
    other_event = await shop.http.post(f"{shop.url}/webhook", json={"id": "customer_1"})
    assert other_event.status_code == 204


async def webhook_during_the_first_try(shop: Shop) -> None:
    order = shop.order()
    gate = shop.provider.add_gate(Gate(delays_response=True, is_single=True), "create", order.xid)
    await shop.begin(order)
    await until(lambda: shop.payment(order))
    await shop.pay(order)
    await shop.until_webhooks(order)
    gate.open()
    await shop.until_ending(order, *PAID)


async def webhook_during_a_poll(shop: Shop) -> None:
    order = await shop.unpaid_order()
    gate = shop.provider.add_gate(Gate(delays_response=True, is_single=True), "read", order.xid)
    await shop.call_webhook(order.xid)
    await until(lambda: gate.senders)
    await shop.pay(order)
    await shop.until_webhooks(order)
    gate.open()
    await shop.until_ending(order, *PAID)


async def forged_webhooks(shop: Shop) -> None:
    order = await shop.unpaid_order()
    began = time.monotonic()
    assert {await shop.call_webhook(order.xid) for _ in range(40)} == {204}
    await until(lambda: shop.reads(order))

    assert shop.reads(order) <= time.monotonic() - began + 2
    assert await shop.withdraw(order) == DONE


async def outage_beyond_the_retry_budget(shop: Shop) -> None:
    """The read after a webhook fails for longer than `retry_for`, and is retried."""
    order = await shop.short_order(retry_for_s=SHORT_TIMEOUT_S)
    with shop.provider.outage(order.xid):
        await shop.pay(order)
        await until(lambda: shop.reads(order))
        await last_for(SHORT_TIMEOUT_S)
    await shop.until_ending(order, *PAID)


# ---------------------------------------------------------------- more time


async def extension(shop: Shop) -> None:
    async def is_extended(order: Order) -> bool:
        return await shop.extend(order) == DONE

    order = await shop.short_order(then=is_extended, timeout_s=SHORT_TIMEOUT_S)
    assert await shop.extend(order) == DONE
    assert await shop.time_to_pay(order) == timedelta(hours=2)
    await last_for(SHORT_TIMEOUT_S)
    await shop.pay(order)
    await shop.until_ending(order, *PAID)
    assert await shop.extend(Order(buyer=9001)) == (404, "not_found")


async def start_transfer(shop: Shop, card: str = "transfer") -> Order:
    async def is_extended() -> bool:
        return await shop.time_to_pay(order) == timedelta(days=14)

    order = await shop.unpaid_order()
    await shop.pay(order, card)
    await until(is_extended, period_s=0.2)
    return order


async def withdrawn_transfer(shop: Shop) -> None:
    order = await start_transfer(shop)
    assert await shop.withdraw(order) == DONE
    await shop.until_ending(order, "withdrawn", "closed")


async def failed_debit(shop: Shop) -> None:
    order = await start_transfer(shop, "debit")
    await shop.finish_at_the_bank(order, fails=True)
    await shop.until_ending(order, "refused", "declined")


async def debit_that_arrives_after_the_withdrawal(shop: Shop) -> None:
    order = await start_transfer(shop, "debit")
    reads = shop.reads(order)
    assert await shop.withdraw(order) == DONE
    await until(lambda: shop.reads(order) > reads)
    await shop.finish_at_the_bank(order)
    await shop.until_ending(order, "withdrawn", "refunded")


async def days_pass_at_the_provider(shop: Shop) -> None:
    """The provider forgets all keys, and closes all pages, so no other case may run."""
    transfer = await start_transfer(shop)
    withdrawn, polled = await shop.unpaid_order(), await shop.unpaid_order()

    (await shop.http.post(f"{shop.provider.url}/clock?hours=72")).raise_for_status()
    await shop.finish_at_the_bank(transfer)
    await shop.withdraw(withdrawn)
    await shop.call_webhook(polled.xid)

    endings = [(transfer, PAID), (withdrawn, ("withdrawn", "closed"))]
    for order, ending in [*endings, (polled, ("refused", "closed"))]:
        await shop.until_settled(order)
        assert (shop.ending(order), len(shop.provider.payments(order.xid))) == (ending, 1)


# ---------------------------------------------------------------- cancellations


async def withdrawal(shop: Shop) -> None:
    order = await shop.unpaid_order()
    with shop.provider.outage(order.xid):
        assert [await shop.withdraw(order) for _ in range(2)] == [DONE] * 2
        await shop.until_ending(order, "withdrawn", "open")
    assert [await shop.place(order), await shop.extend(order)] == [CANCELLED] * 2
    await shop.until_ending(order, "withdrawn", "closed")


async def withdrawal_before_the_order(shop: Shop) -> None:
    order = shop.order()
    assert await shop.withdraw(order) == DONE
    assert await shop.place(order) == CANCELLED
    assert shop.ending(order) == (None, None)


async def changed_order_of_the_last_piece(shop: Shop) -> None:
    """`cancel` waits at most 5 s, so this case must not compete with others for the machine."""
    order = await shop.unpaid_order("vase")
    for number in range(2, 6):
        assert await shop.withdraw(order) == DONE
        order = replace(order, number=number, placings=[], withdrawals=[])
        shop.orders.append(order)
        assert (await shop.place(order))[0] == 200
    await shop.pay(order)
    await shop.until_ending(order, *PAID)


async def expiry(shop: Shop) -> None:
    order = await shop.short_order(timeout_s=SHORT_TIMEOUT_S)
    await shop.until_ending(order, "expired", "closed")


async def cancellation_by_an_operator(shop: Shop) -> None:
    order = await shop.unpaid_order()
    result = await cli.run("tx", "cancel", order.xid, "--reason", "a note", server=shop.servers)
    assert result.code == 0, result.err
    await shop.until_ending(order, "operator", "closed")


async def payment_while_the_page_is_closed(shop: Shop) -> None:
    """The refund stays pending, and its webhook ends the transaction."""
    order = await shop.unpaid_order()
    gate = shop.provider.add_gate(Gate(), "close", order.xid)
    assert await shop.withdraw(order) == DONE
    await gate.until_reached()
    assert await shop.pay(order, "slow_refund") == "paid"
    gate.open()

    await shop.until_ending(order, "withdrawn", "refunding")
    await shop.until_webhooks(order)
    reads = shop.reads(order)
    await shop.call_webhook(order.xid)
    await until(lambda: shop.reads(order) > reads)
    assert await shop.state(order) == "cancelling"
    await shop.finish_at_the_bank(order)
    await shop.until_settled(order)
    assert shop.ending(order) == ("withdrawn", "refunded")


async def cancel_beside_a_gate(shop: Shop, endpoint: str, gate: Gate) -> Order:
    """Withdraw an order with a saved card, and open the gate only after its Cancel."""
    order = shop.order(saved_card="lost")
    shop.provider.add_gate(gate, endpoint, order.xid)
    await shop.begin(order)
    await gate.until_reached()
    with shop.provider.outage(order.xid):  # No retry of the Try may succeed.
        await shop.roll_back(order)
    await shop.until_settled(order)
    gate.open()
    await until(lambda: gate.departures == gate.arrivals)
    return order


async def late_creation(shop: Shop) -> None:
    order = await cancel_beside_a_gate(shop, "create", Gate(is_single=True))
    assert shop.ending(order) == ("withdrawn", "closed")


async def late_charge(shop: Shop) -> None:
    order = await cancel_beside_a_gate(shop, "charge", Gate())
    assert shop.ending(order) == ("withdrawn", "closed")


async def charge_without_a_response(shop: Shop) -> None:
    order = await cancel_beside_a_gate(shop, "charge", Gate(delays_response=True))
    assert shop.ending(order) == ("withdrawn", "refunded")


# ---------------------------------------------------------------- failed refunds


async def paid_after_the_withdrawal(shop: Shop, card: str = "good") -> Order:
    order = await shop.unpaid_order()
    closing = shop.provider.add_gate(Gate(), "close", order.xid)
    assert await shop.withdraw(order) == DONE
    await shop.pay(order, card)
    closing.open()
    await until(lambda: shop.payment(order).refunds)
    return order


async def refund_that_fails_while_pending(shop: Shop) -> None:
    order = await paid_after_the_withdrawal(shop, "slow_refund")
    # Without webhooks, only the order's own Cancel can refund again.
    shop.payment(order).card = "lost"
    await shop.finish_at_the_bank(order, fails=True)
    await shop.call_webhook(order.xid)
    await shop.until_settled(order)
    assert shop.ending(order) == ("withdrawn", "refunded")


async def refund_that_fails_after_the_transaction(shop: Shop) -> None:
    """The next refund gets a 500, and the one after it fails too, so an operator must act."""

    async def stuck_refunds() -> list[str]:
        listing = await cli.run("tx", "list", "--stuck", "-o", "ids", server=shop.servers)
        return [xid for xid in listing.out.split() if xid.startswith("refund-")]

    order = await paid_after_the_withdrawal(shop, "twice")
    await shop.until_settled(order)
    await shop.plan_error(order)
    await shop.finish_at_the_bank(order, fails=True)
    await shop.until_ending(order, "withdrawn", "refunded")

    await shop.finish_at_the_bank(order, fails=True)
    await until(stuck_refunds, period_s=0.5)
    assert (shop.ending(order), shop.payment(order).refunds) == (("withdrawn", "paid"), 2)

    await shop.http.post(f"{shop.provider.url}/payments/{shop.payment(order).id}/refund")

    async def have_ended() -> bool:
        for xid in (xids := await stuck_refunds()):
            await cli.run("tx", "retry", xid, "--reason", "repaid", server=shop.servers)
        return not xids

    await until(have_ended, period_s=0.5)


async def forged_failures_of_refunds(shop: Shop) -> None:
    """The final check finds the money of the order, and no open transaction."""
    order = shop.order(saved_card="good")
    assert await shop.place(order) == (200, {"paid": True})
    for number, payment_id in enumerate((shop.payment(order).id, "pay_0", "", "..", "a/close")):
        event = {"type": "refund.failed", "id": payment_id, "refund": f"re_{number}"}
        assert await shop.call_webhook(order.xid, **event) == 204
    await until(lambda: shop.reads(order))


# ---------------------------------------------------------------- faults of the whole shop


async def unpaid_orders(shop: Shop, count: int) -> list[Order]:
    return await asyncio.gather(*(shop.unpaid_order() for _ in range(count)))


async def slow_provider(shop: Shop) -> None:
    """More calls wait for the provider than the pool has connections, and checkouts go on."""
    orders = await unpaid_orders(shop, POOL_SIZE + 2)
    gate = shop.provider.add_gate(Gate(), "read", *(order.xid for order in orders))
    await asyncio.gather(*(shop.pay(order) for order in orders))

    await until(lambda: gate.senders >= len(orders) and not shop.local_transactions(), period_s=0.2)
    assert await shop.place(shop.order(saved_card="good")) == (200, {"paid": True})

    gate.open()
    for order in orders:
        await shop.until_ending(order, *PAID)


async def lost_webhooks(shop: Shop) -> None:
    """Only polls can find these payments, so the coordinators are restarted to send them."""
    await shop.restart_coordinators(QUICK_POLLS)
    orders = await unpaid_orders(shop, BUYERS)

    for order in orders:
        await until(lambda order=order: shop.reads(order))
    for order in orders:
        await shop.pay(order, "lost")

    for order in orders:
        await shop.until_ending(order, *PAID)
        assert shop.payment(order).webhooks == []


async def last_poll_of_an_extension(shop: Shop) -> None:
    """No ordinary poll is due before the new deadline, and the webhook is lost."""

    async def is_extended(order: Order) -> bool:
        url = f"{shop.coordinator_url}/v1/transactions/{order.xid}/extend"
        return (await shop.http.post(url, json={"timeout_ms": 30_000})).is_success

    order = await shop.short_order(then=is_extended, timeout_s=SHORT_TIMEOUT_S)
    await last_for(SHORT_TIMEOUT_S)
    await shop.pay(order, "lost")
    await shop.until_ending(order, *PAID)


async def kill_between_intent_and_result(shop: Shop) -> None:
    """The shop and both coordinators die while charges and a refund wait at the provider."""
    retried, withdrawn, unsent = charges = [shop.order(saved_card="lost") for _ in range(3)]
    refunded, extended, woken = await unpaid_orders(shop, 3)
    answers = shop.provider.add_gate(Gate(delays_response=True), "charge", retried.xid)
    never = shop.provider.add_gate(Gate(delays_response=True), "charge", withdrawn.xid)
    late = shop.provider.add_gate(Gate(), "charge", unsent.xid)
    refunds = shop.provider.add_gate(Gate(), "refund", refunded.xid)
    await shop.pay(refunded, "lost")
    await asyncio.gather(shop.withdraw(refunded), shop.extend(extended), *map(shop.begin, charges))
    await asyncio.gather(*(gate.until_reached() for gate in (answers, never, late, refunds)))

    with shop.provider.outage(woken.xid):  # Its webhook is acknowledged, but not yet acted on.
        await shop.pay(woken)
        await shop.until_webhooks(woken)
        shop.kill("shop", *COORDINATORS)
    answers.open()
    refunds.open()
    await shop.start(*COORDINATORS)
    await asyncio.gather(shop.roll_back(withdrawn), shop.roll_back(unsent))
    await shop.start("shop")

    await asyncio.gather(*map(shop.until_settled, [*charges, refunded, woken]))
    never.open()
    late.open()
    await until(lambda: late.departures == late.arrivals)
    assert [shop.ending(order) for order in (retried, woken)] == [PAID] * 2
    assert {shop.ending(order) for order in (withdrawn, refunded)} == {("withdrawn", "refunded")}
    assert shop.ending(unsent) == ("withdrawn", "closed")
    assert await shop.time_to_pay(extended) == timedelta(hours=2)
    assert await shop.withdraw(extended) == DONE


async def stale_polls_of_a_frozen_instance(shop: Shop) -> None:
    """An instance stops during two polls that have read "open", and another instance goes on."""
    _, withdrawn = orders = await unpaid_orders(shop, 2)
    gates = [
        shop.provider.add_gate(Gate(delays_response=True, is_single=True), "read", order.xid)
        for order in orders
    ]
    await asyncio.gather(*(shop.call_webhook(order.xid) for order in orders))
    await asyncio.gather(*(gate.until_reached() for gate in gates))
    shop.processes["shop"].signal(signal.SIGSTOP)
    for gate, order in zip(gates, orders, strict=True):
        gate.open()
        await shop.pay(order, "lost")
    await shop.roll_back(withdrawn)
    await shop.start("spare")
    await asyncio.gather(*map(shop.until_settled, orders))

    shop.processes["shop"].signal(signal.SIGCONT)
    await asyncio.to_thread(shop.processes["shop"].stop)  # It finishes its handlers first.

    assert [shop.ending(order) for order in orders] == [PAID, ("withdrawn", "refunded")]
    status = "SELECT status FROM trypact_fence WHERE xid = '{}' AND branch_id = 'pay'"
    assert [shop.sql(status.format(each.xid))[0][0] for each in orders] == ["TRIED", "CANCELLED"]


# ---------------------------------------------------------------- the tests


@pytest.mark.one_case
@pytest.mark.curl
@pytest.mark.nginx
@pytest.mark.parametrize(("language", "database"), SHOPS)
async def test_pay_later_example_keeps_rows_and_payments_consistent(shop: Shop) -> None:
    rng = random.Random(1)
    await changed_order_of_the_last_piece(shop)
    await run_cases(
        shop,
        *(commands_of_the_guide, double_click, sold_out, declined_card, saved_cards),
        *(
            outage_at_the_checkout,
            replayed_error_at_the_checkout,
            page_of_a_retry_after_a_forgotten_key,
        ),
        *(duplicate_and_late_webhooks, webhooks_of_unknown_orders, forged_webhooks),
        *(webhook_during_the_first_try, webhook_during_a_poll, outage_beyond_the_retry_budget),
        *(extension, withdrawn_transfer, expiry, cancellation_by_an_operator),
        *(withdrawal, withdrawal_before_the_order, payment_while_the_page_is_closed),
        *(late_creation, late_charge, charge_without_a_response),
        *(failed_debit, debit_that_arrives_after_the_withdrawal, forged_failures_of_refunds),
        *(refund_that_fails_while_pending, refund_that_fails_after_the_transaction),
    )
    await slow_provider(shop)
    await days_pass_at_the_provider(shop)
    await lost_webhooks(shop)
    await asyncio.gather(*(race(shop, rng) for _ in range(BUYERS)))

    await shop.check()


@pytest.mark.soak
@pytest.mark.nginx
@pytest.mark.parametrize(("language", "database"), SHOPS)
async def test_pay_later_example_survives_crashes_during_calls_to_the_provider(shop: Shop) -> None:
    await last_poll_of_an_extension(shop)
    await kill_between_intent_and_result(shop)
    await shop.until_selling()
    await stale_polls_of_a_frozen_instance(shop)

    await shop.check()


@pytest.mark.soak
@pytest.mark.nginx
@pytest.mark.parametrize(("language", "database"), SHOPS)
async def test_operator_decides_for_an_external_pivot_unless_it_is_running(shop: Shop) -> None:
    async def decide(order: Order, command: str, *ids: str) -> cli.Result:
        arguments = (command, order.xid, *ids, "--for-pivot", "--reason", "by hand")
        return await cli.run("tx", *arguments, server=shop.servers)

    confirmed, cancelled, running = (shop.order(saved_card="good") for _ in range(3))
    shop.provider.failing |= {confirmed.xid, cancelled.xid}
    gate = shop.provider.add_gate(Gate(), "charge", running.xid)
    for order in (confirmed, cancelled, running):
        await shop.begin(order, is_pivot=True)
    await until(lambda: min(shop.provider.calls[o.xid, "create"] for o in (confirmed, cancelled)))

    for result in (
        await decide(confirmed, "confirm", "hold", "pay"),
        await decide(cancelled, "cancel"),
    ):
        assert "The pivot pay had begun" in result.out, result.err
    await gate.until_reached()
    assert "PIVOT_SENT" in (await decide(running, "cancel")).error
    gate.open()
    shop.provider.failing.clear()

    for order, state, status in (
        (confirmed, "confirmed", None),
        (cancelled, "cancelled", None),
        (running, "confirmed", "paid"),
    ):
        await shop.until_settled(order)
        assert (await shop.state(order), shop.ending(order)) == (state, (None, status))
    assert (await cli.run("reconcile", server=shop.servers)).code == 0


@pytest.mark.soak
@pytest.mark.nginx
@pytest.mark.parametrize(("language", "database"), SHOPS)
async def test_pay_later_example_survives_random_kills(
    shop: Shop, database: str, postgres_server: PostgresServer, request: pytest.FixtureRequest
) -> None:
    own_server = [request.getfixturevalue("mysql_server")] if database == "mysql" else []

    await Audit(shop, [postgres_server, *own_server], seed=2).run(rounds=3)

    endings = {shop.ending(order) for order in shop.orders}
    assert endings >= {PAID, ("refused", "declined"), ("withdrawn", "refunded")}
    assert any(payment.refunds == 2 for payment in filter(None, map(shop.payment, shop.orders)))


@pytest.mark.soak
@pytest.mark.nginx
@pytest.mark.parametrize(("language", "database"), SHOPS[:1])
async def test_audit_finds_a_shop_that_ignores_failed_refunds(shop: Shop, tmp_path: Path) -> None:
    source = (EXAMPLE / "shop.py").read_text()
    (tmp_path / "shop.py").write_text(source.replace('"refund.failed"', '"refund.ignored"'))
    shop.kill("shop")
    shop.python_folder = tmp_path
    await shop.start("shop")

    with pytest.raises(AssertionError, match="the money differs from the order"):
        await Audit(shop, [], seed=2).run(rounds=1)


@pytest.mark.soak
@pytest.mark.nginx
@pytest.mark.parametrize(("language", "database"), SHOPS)
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
async def test_no_order_fails_while_one_coordinator_is_lost(
    shop: Shop, fault: signal.Signals
) -> None:
    async def lose_a_coordinator() -> None:
        await until(lambda: len(shop.orders) > 2 * BUYERS)
        shop.processes["first"].signal(fault)
        # In this time, the load balancer tries the lost coordinator twice more.
        await last_for(25)

    async def buy() -> None:
        while not outage.done() and len(shop.orders) < 900:
            order = await shop.unpaid_order()
            await shop.pay(order)
            await shop.until_ending(order, *PAID)
            assert [status for status, _ in order.placings] == [200]
            await last_for(0.2)

    outage = asyncio.create_task(lose_a_coordinator())
    await asyncio.gather(outage, *(buy() for _ in range(BUYERS)))

    shop.kill("first")
    await shop.check()

"""The pay-later example of each language keeps the money of exactly its paid orders."""

import asyncio
import random
import re
import signal
from collections.abc import AsyncIterator
from datetime import datetime, timedelta

import pytest

from tests.sdk.languages.pay_later import (
    ALREADY_PAID,
    CANCELLED,
    CENTS,
    PAGE,
    WITHDRAWN,
    Order,
    Shop,
)
from tests.support.language_services import TOOL_SECONDS_MAX, run_tool
from tests.support.pages import sections
from tests.support.repository import ROOT
from tests.support.servers.postgres import PostgresServer
from tests.support.servers.proxy import Cut
from tests.support.waiting import last_for, until

pytestmark = pytest.mark.timeout(TOOL_SECONDS_MAX)
LANGUAGES = [
    "python",
    pytest.param("go", marks=pytest.mark.go),
    pytest.param("java", marks=pytest.mark.maven),
    pytest.param("typescript", marks=pytest.mark.node),
]
SOURCES = {
    "python": "payment/shop.py",
    "go": "go/payment/*.go",
    "java": "java/payment/src/**/*.java",
    "ts": "typescript/payment.ts",
}
EXPLAINING_SECTIONS = (
    "Place the order",
    "Withdraw an unpaid order",
    "Open the payment page",
    "Receive the webhook",
)
PAID = ("paid", "paid")
SHORT_TIMEOUT_MS = 3000
BUYERS, SOAK_KILLS = 8, 12


@pytest.fixture
async def shop(
    language: str, postgres_server: PostgresServer, postgres_url: str, processes: None
) -> AsyncIterator[Shop]:
    journal_url = postgres_server.create_database()
    async with Shop(language, postgres_url, journal_url) as shop:
        await shop.open()
        yield shop
    postgres_server.drop_database(journal_url)


@pytest.mark.reads_repository
@pytest.mark.parametrize("block_language", SOURCES)
def test_payment_page_quotes_each_example(block_language: str) -> None:
    files = (ROOT / "examples").glob(SOURCES[block_language])
    code = " ".join(word for file in files for word in file.read_text().split())
    blocks = [block for title in EXPLAINING_SECTIONS for block in sections(PAGE)[title]]
    quoted = [block.text for block in blocks if block.language == block_language]

    assert quoted
    assert [text for text in quoted if " ".join(text.split()) not in code] == []


# ---------------------------------------------------------------- single orders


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
    shown = await shop.transaction(order)
    begun, deadline = map(
        datetime.fromisoformat, (shown["summary"]["created_at"], shown["deadline_at"])
    )
    assert round((deadline - begun) / timedelta(minutes=1)) == 30

    await shop.pay(order)

    await shop.until_ending(order, *PAID)
    assert await shop.place(order) == (200, {"paid": True})
    assert await shop.withdraw(order) == ALREADY_PAID


async def sold_out(shop: Shop) -> None:
    order = shop.order("cup")
    assert [await shop.place(order) for _ in range(2)] == [(409, "sold_out")] * 2
    assert await shop.ending(order) == (None, None)


async def withdrawal(shop: Shop) -> None:
    order = await shop.unpaid_order()
    assert [await shop.withdraw(order) for _ in range(2)] == [WITHDRAWN] * 2
    assert await shop.place(order) == CANCELLED
    await shop.until_ending(order, "cancelled", "closed")


async def withdrawal_before_the_order(shop: Shop) -> None:
    order = shop.order()
    assert await shop.withdraw(order) == WITHDRAWN
    assert await shop.place(order) == CANCELLED
    assert await shop.ending(order) == (None, None)


async def forged_webhook(shop: Shop) -> None:
    order = await shop.unpaid_order()
    await shop.call_webhook(order)
    assert await shop.withdraw(order) == WITHDRAWN


async def declined_card(shop: Shop) -> None:
    order = await shop.unpaid_order()
    await shop.pay(order, "declined")
    await shop.until_ending(order, "cancelled", "declined")
    await shop.until_webhooks(order, 204)
    assert await shop.place(order) == (409, "card_declined")


async def duplicate_webhook(shop: Shop) -> None:
    order = await shop.unpaid_order()
    await shop.pay(order, "twice")
    await shop.until_webhooks(order, 204, count=2)
    await shop.until_ending(order, *PAID)


async def paid_in_advance(shop: Shop, card: str) -> Order:
    """Return an order that is not placed yet, and whose payment is already paid."""
    order = shop.order()
    await shop.http.put(f"{shop.provider_url}/payments/{order.xid}", json={"cents": CENTS})
    await shop.pay(order, card)
    return order


async def early_webhook(shop: Shop) -> None:
    order = await paid_in_advance(shop, "good")
    await shop.until_webhooks(order, 503)
    await shop.place(order)
    await shop.until_ending(order, *PAID)
    await shop.until_webhooks(order, 204)


async def lost_webhook(shop: Shop) -> None:
    order = await shop.unpaid_order()
    await shop.pay(order, "lost")
    if shop.language != "python":
        await shop.call_webhook(order)
    await shop.until_ending(order, *PAID)


async def expiry(shop: Shop, *, is_paid: bool = False) -> None:
    """The route allows 30 minutes, so this sends its branches with a shorter timeout."""
    payments = "payments" if shop.language == "python" else "shop"
    steps = [("shop.hold", "tcc"), ("shop.place", "tcc")]
    steps += [(f"{payments}.open", "saga"), (f"{payments}.paid", "saga")]
    branches = [
        {"action": action, "kind": kind, "payload": {"item": "tea", "cents": CENTS}, "after": after}
        for (action, kind), after in zip(steps, ([], ["hold"], ["place"], ["open"]), strict=True)
    ]
    body = {"name": "order", "branches": branches, "timeout_ms": SHORT_TIMEOUT_MS}
    begun: list[Order] = []

    async def is_pending_in_time() -> bool:
        order = await paid_in_advance(shop, "lost") if is_paid else shop.order()
        url = f"{shop.coordinator_url}/v1/transactions/{order.xid}?until=pending"
        reply = await shop.http.put(url, json=body)
        begun.append(order)
        if reply.status_code != 200 and is_paid:  # No Cancel may refund this test's payment.
            await shop.http.delete(f"{shop.provider_url}/payments/{order.xid}")
        return reply.status_code == 200

    await until(is_pending_in_time)
    await shop.until_ending(begun[-1], "cancelled", "refunded" if is_paid else "closed")


async def lost_webhook_until_the_deadline(shop: Shop) -> None:
    if shop.language != "python":
        await expiry(shop, is_paid=True)


async def race(shop: Shop, rng: random.Random) -> None:
    """A buyer clicks twice, and then pays, withdraws, or does both at about the same time."""
    order = shop.order(rng.choice(["tea"] * 9 + ["cup"]))
    card = rng.choice(["good", "good", "twice", "declined"])
    withdraws, lag_s = rng.random() < 0.75, rng.uniform(-0.05, 0.2)

    async def pay() -> None:
        await last_for(-lag_s)
        await shop.pay(order, card)

    async def withdraw() -> None:
        await last_for(lag_s)
        await shop.withdraw(order)

    await asyncio.gather(shop.place(order), shop.place(order))
    if order.pages and withdraws:
        await asyncio.gather(pay(), withdraw(), shop.place(order))
    elif order.pages:
        await pay()
        await shop.until_ending(order, *(("cancelled", card) if card == "declined" else PAID))


CASES = (
    *(double_click, sold_out, withdrawal, withdrawal_before_the_order),
    *(forged_webhook, declined_card, duplicate_webhook, early_webhook, lost_webhook),
    *(expiry, lost_webhook_until_the_deadline),
)


# ---------------------------------------------------------------- faults of the whole shop


async def lose_the_answer_with_the_page(shop: Shop) -> None:
    shop.to_provider.marker, shop.to_provider.next_cut = b'"cents"', Cut.REPLY
    order = await shop.unpaid_order()
    assert shop.to_provider.cuts == 1
    await shop.pay(order)
    await shop.until_ending(order, *PAID)


async def pay_between_withdrawal_and_cancel(shop: Shop) -> Order:
    """Return an order whose refund is in progress."""
    order = await shop.unpaid_order()
    shop.to_provider.is_silent = True
    assert await shop.withdraw(order) == WITHDRAWN
    assert await shop.pay(order, "slow_refund") == "paid"
    shop.to_provider.is_silent = False
    shop.to_provider.close_connections()

    await shop.until_ending(order, "cancelled", "refunding")
    await shop.until_webhooks(order, 204)
    assert await shop.place(order) == CANCELLED
    assert (await shop.transaction(order))["summary"]["state"] == "CANCELLING"
    return order


async def kill_while_the_page_is_opened(shop: Shop) -> Order:
    """Return a cancelled order whose page the provider has opened for a shop that is now dead."""
    order = shop.order()
    sent = shop.to_provider.captured = bytearray()
    shop.processes["provider"].signal(signal.SIGSTOP)
    placing = asyncio.create_task(shop.place(order))
    await until(lambda: re.search(rb'"cents": ?\d+}', sent))
    shop.to_provider.abandon_connections()
    shop.to_provider.forwards_close = False
    shop.processes["shop"].kill()
    placing.cancel()
    shop.processes["provider"].signal(signal.SIGCONT)
    await shop.until_ending(order, "unpaid", "open")
    rollback = f"{shop.coordinator_url}/v1/transactions/{order.xid}/rollback"
    (await shop.http.post(rollback, json={})).raise_for_status()
    return order


@pytest.mark.curl
@pytest.mark.nginx
@pytest.mark.parametrize("language", LANGUAGES)
async def test_pay_later_example_keeps_rows_and_payments_consistent(shop: Shop) -> None:
    rng = random.Random(1)
    await asyncio.gather(*(case(shop) for case in CASES))
    await commands_of_the_guide(shop)
    await asyncio.gather(*(race(shop, rng) for _ in range(BUYERS)))
    await lose_the_answer_with_the_page(shop)
    refunding = await pay_between_withdrawal_and_cancel(shop)
    waiting = [await shop.unpaid_order() for _ in range(BUYERS)]

    unseen = await kill_while_the_page_is_opened(shop)
    await shop.http.post(f"{shop.provider_url}/refunds/{refunding.xid}")
    for order in waiting[::2]:
        await shop.pay(order)
    await shop.start("shop")
    earlier = len(shop.orders)
    racing = asyncio.gather(*(race(shop, rng) for _ in range(BUYERS)))
    await until(lambda: any(order.pages for order in shop.orders[earlier:]) or racing.done())
    shop.processes["first"].kill()

    for order in waiting[1::2]:
        assert order.placings[-1] == await shop.place(order)
        assert await shop.withdraw(order) == WITHDRAWN
    await racing
    await shop.check()
    assert {await shop.ending(order) for order in waiting[::2]} == {PAID}
    assert await shop.ending(refunding) == ("cancelled", "refunded")
    # Only an ExternalFence cancels a Try that has not committed. No buyer has seen this page.
    assert await shop.place(unseen) == CANCELLED
    page = "closed" if shop.language == "python" else "open"
    assert await shop.ending(unseen) == ("cancelled", page)


@pytest.mark.soak
@pytest.mark.nginx
@pytest.mark.parametrize("language", LANGUAGES)
async def test_pay_later_example_survives_random_kills(shop: Shop) -> None:
    rng = random.Random(2)

    async def kill_and_restart() -> None:
        for name in ["shop", "first", "second"] * (SOAK_KILLS // 3):
            await last_for(rng.uniform(1, 4))
            shop.processes[name].kill()
            await shop.start(name)

    async def buy(seed: int) -> None:
        own = random.Random(seed)
        while not killing.done() and len(shop.orders) < 900:
            await race(shop, own)

    killing = asyncio.create_task(kill_and_restart())
    await asyncio.gather(killing, *map(buy, range(BUYERS)))

    await shop.check()
    endings = {await shop.ending(order) for order in shop.orders}
    assert endings >= {PAID, ("cancelled", "closed"), ("cancelled", "refunded")}

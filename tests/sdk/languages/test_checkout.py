"""The checkout that the guide teaches stores exactly the paid orders."""

import asyncio
import json
import signal
from collections import Counter
from collections.abc import AsyncIterator, Awaitable
from pathlib import Path

import pytest

from tests.sdk.languages import builds
from tests.sdk.languages.checkout import (
    ADMIN_TOKEN,
    CENTS_WITH_COUPON,
    LINES,
    NOTE,
    Buyer,
    Response,
    Shop,
)
from tests.support import cli
from tests.support.language_services import TOOL_SECONDS_MAX, install_fence
from tests.support.pages import Block, sections
from tests.support.repository import ROOT
from tests.support.servers.proxy import Cut
from tests.support.tutorials import check_commands
from tests.support.waiting import SECONDS_MAX, until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(TOOL_SECONDS_MAX)]
GO = pytest.param("go", marks=pytest.mark.go)
TYPESCRIPT = pytest.param("typescript", marks=pytest.mark.node)
SPRING = pytest.param("spring", marks=[pytest.mark.maven, pytest.mark.soak])
POOL_SIZE = 10
ORDERS = 1000


@pytest.fixture(params=["postgres", "mysql"])
def database_url(request: pytest.FixtureRequest) -> str:
    return str(request.getfixturevalue(f"{request.param}_url"))


@pytest.fixture(params=[GO, TYPESCRIPT, SPRING])
async def shop(
    request: pytest.FixtureRequest, database_url: str, tmp_path: Path, processes: None
) -> AsyncIterator[Shop]:
    async with Shop(request.param, database_url, tmp_path) as shop:
        await shop.open()
        yield shop


async def concurrently(shop: Shop, *requests: Awaitable[Response]) -> list[Response]:
    async with shop.overlap(len(requests)):
        responses = asyncio.gather(*requests)
    return sorted(await responses)


async def duplicate_after_success(shop: Shop) -> None:
    buyer = shop.buyer()
    _, order_id = await shop.buy(buyer)
    assert await shop.buy(buyer) == (200, order_id)
    assert await shop.buy(buyer, note="another") == (422, "key_reused")


async def double_click(shop: Shop) -> None:
    buyer = shop.buyer()
    first, second = await concurrently(shop, shop.buy(buyer), shop.buy(buyer))
    assert first == second == (200, first[1])


async def double_click_without_money(shop: Shop) -> None:
    buyer = shop.buyer(cents=0)
    assert await concurrently(shop, shop.buy(buyer), shop.buy(buyer)) == [(409, "no_money")] * 2


async def retry_after_a_deposit(shop: Shop) -> None:
    buyer = shop.buyer(cents=0)
    assert await shop.buy(buyer) == (409, "no_money")
    buyer.received_cents = 5000
    shop.sql(f"UPDATE accounts SET free = 5000 WHERE buyer = '{buyer.name}'")
    assert (await shop.buy(buyer))[0] == 200


async def two_tabs(shop: Shop) -> None:
    buyer = shop.buyer()
    placed, refused = await concurrently(shop, *(shop.buy(buyer, key, coupon="") for key in "ab"))
    assert (placed[0], refused) == (200, (409, "cart_changed"))


async def used_coupon(shop: Shop) -> None:
    assert await shop.buy(shop.buyer(has_coupon=False)) == (409, "coupon_used")


async def note_too_long(shop: Shop) -> None:
    assert await shop.buy(shop.buyer(), note="x" * 101) == (409, "cancelled")


async def forged_requests(shop: Shop) -> None:
    buyer = shop.buyer()
    assert await shop.buy(buyer, lines=[LINES[0], LINES[1] | {"cents": 0}]) == (409, "cart_changed")
    assert (await shop.buy(buyer, lines=[]))[0] == 400
    for key in "", "k~2", "k" * 200:
        assert await shop.buy(buyer, key) == (400, "invalid_request")
    without_key = await shop.http.post(shop.order_url(), json=buyer.draft())
    assert without_key.status_code == 400


async def buyers_with_dashes(shop: Shop) -> None:
    """Joined with plain dashes, both buyers would have the same key."""
    first = await shop.buy(shop.buyer(name="ann-marie"), "1")
    second = await shop.buy(shop.buyer(name="ann"), "marie-1")
    assert (first[0], second[0]) == (200, 200)
    assert first != second


async def repeated_click_during_a_deploy(shop: Shop) -> None:
    """The first click has reached a release that differs only in its retry budgets."""
    sent = shop.to_coordinator.captured = bytearray()
    model = shop.buyer()
    await shop.buy(model)
    shop.to_coordinator.captured = None
    request = sent[sent.index(b"{", sent.index(b"PUT /v1/transactions/")) :].decode()
    buyer = shop.buyer()
    body, _ = json.JSONDecoder().raw_decode(request.replace(model.name, buyer.name))
    body["branches"][0]["attempts_max"] = 7
    body["branches"][1]["retry_for_ms"] = 45_000
    url = f"{shop.coordinator_url}/v1/transactions/order-{buyer.name}-key"
    headers = {"authorization": f"Bearer {shop.token('order')}"}
    assert (await shop.http.put(url, json=body, headers=headers)).status_code == 200

    [(order_id,)] = shop.sql(f"SELECT id FROM orders WHERE buyer = '{buyer.name}'")
    assert await shop.buy(buyer) == (200, order_id)


async def outdated_routines(shop: Shop) -> None:
    """A release that is deployed before its script reserves nothing."""
    await shop.check()
    buyer = shop.buyer()
    routine = "FUNCTION" if shop.database_url.startswith("postgres") else "PROCEDURE"
    shop.sql(f"DROP {routine} trypact_require")
    assert await shop.buy(buyer) == (503, "retry")
    assert (shop.held_tea(), await shop.open_transactions()) == (0, [])
    await asyncio.to_thread(install_fence, shop.database_url)
    assert (await shop.buy(buyer))[0] == 200


async def burst(shop: Shop) -> None:
    responses = await concurrently(shop, *(shop.buy(shop.buyer()) for _ in range(4 * POOL_SIZE)))
    assert {status for status, _ in responses} == {200}


async def two_phase_message(shop: Shop) -> None:
    """The message of the page for DTM users follows only a commit, even if its reply is lost."""
    [shown] = sections("docs/explanation/coming-from.md")["DTM"]
    stored = shop.buyer()
    refused = shop.buyer(has_coupon=False)
    # This transaction takes neither goods nor money.
    stored.received_cents += CENTS_WITH_COUPON + 50
    shop.sql("UPDATE stock SET free = free - CASE item WHEN 'tea' THEN 2 ELSE 1 END")
    shop.processes["account"].signal(signal.SIGSTOP)
    lose_next_commit_reply(shop)
    headers = {"authorization": f"Bearer {ADMIN_TOKEN}"}
    for buyer, status in (stored, 200), (refused, 409):
        body = json.loads(shown.text.replace("ada", buyer.name).replace("WELCOME", buyer.name))
        url = f"{shop.coordinator_url}/v1/transactions/{buyer.name}"
        assert (await shop.http.put(url, json=body, headers=headers)).status_code == status
    shop.processes["account"].signal(signal.SIGCONT)
    assert shop.to_database.cuts == 1


def lose_next_commit_reply(shop: Shop) -> None:
    """Reset the connection that next inserts an order, as soon as it has sent its COMMIT."""
    is_pgx = shop.language == "go" and shop.database_url.startswith("postgres")
    shop.to_database.earlier_marker = NOTE.encode()
    shop.to_database.marker = b"commit" if is_pgx else b"COMMIT"
    shop.to_database.next_cut = Cut.REPLY


@pytest.mark.one_case
async def test_checkout_stores_exactly_the_paid_orders(shop: Shop) -> None:
    """The scenarios share one test, because the processes take longer to start than they run."""
    await duplicate_after_success(shop)
    await double_click(shop)
    await double_click_without_money(shop)
    await retry_after_a_deposit(shop)
    await two_tabs(shop)
    await used_coupon(shop)
    await note_too_long(shop)
    await forged_requests(shop)
    await buyers_with_dashes(shop)
    await repeated_click_during_a_deploy(shop)
    await outdated_routines(shop)
    await burst(shop)
    await two_phase_message(shop)

    await shop.check()


@pytest.mark.soak
@pytest.mark.parametrize("shop", [GO, TYPESCRIPT], indirect=True)
async def test_database_check_replaces_a_silently_lost_connection(shop: Shop) -> None:
    shop.to_database.abandon_connections()

    await shop.buy(shop.buyer())

    assert (await shop.buy(shop.buyer()))[0] == 200


def set_next_order_id(shop: Shop, order_id: int) -> None:
    if shop.database_url.startswith("postgres"):
        shop.sql(f"ALTER SEQUENCE orders_id_seq RESTART {order_id}")
    else:
        shop.sql(f"ALTER TABLE orders AUTO_INCREMENT = {order_id}")


@pytest.mark.soak
@pytest.mark.parametrize("keeps_id", [True, False])
async def test_reconcile_saves_a_lost_order_again(shop: Shop, keeps_id: bool) -> None:
    async def replay(*options: str) -> cli.Result:
        action = ("--participant", "order", "--action", "order.save")
        return await shop.cli("reconcile", "--apply", *action, "--reason", "restore", *options)

    buyer = shop.buyer()
    shop.sql("CREATE TABLE lost_cart AS SELECT * FROM cart_lines")
    # A rolled-back insert leaves such a gap in the ids.
    set_next_order_id(shop, 100)
    assert await shop.buy(buyer) == (200, 100)
    await shop.check()
    # The backup is older than the cart.
    [(xid,)] = shop.sql("SELECT xid FROM orders WHERE id = 100")
    shop.sql(f"DELETE FROM trypact_fence WHERE xid = '{xid}' AND branch_id = 'save'")
    shop.sql("DELETE FROM order_lines WHERE order_id = 100")
    shop.sql("DELETE FROM orders WHERE id = 100")
    shop.sql(f"INSERT INTO coupons VALUES ('{buyer.name}')")
    set_next_order_id(shop, 2)

    refused = await replay()
    assert refused.code != 0
    assert "cart_changed" in refused.out + refused.err

    shop.sql(f"INSERT INTO cart_lines SELECT * FROM lost_cart WHERE buyer = '{buyer.name}'")
    assert (await replay()).code != 0
    await until(lambda: "the first run returned 100" in shop.processes["order"].output)

    if keeps_id:
        set_next_order_id(shop, 100)
        assert (await replay()).code == 0
    else:
        assert (await replay("--ignore-result", "order.save")).code == 0
    [(order_id,)] = shop.sql(f"SELECT id FROM orders WHERE xid = '{xid}'")
    assert (order_id == 100) is keeps_id
    assert await shop.buy(buyer) == (200, 100)
    buyer.responses.clear()
    await shop.check()


async def click_until_final(shop: Shop, buyer: Buyer, *keys: str) -> None:
    async def is_final() -> bool:
        responses = await asyncio.gather(*(shop.buy(buyer, key) for key in keys))
        is_cart_gone = set(responses) == {(409, "cart_changed")}
        return is_cart_gone or any(status == 200 for status, _ in responses)

    await until(is_final, seconds_max=8 * SECONDS_MAX, period_s=0.5)


@pytest.mark.soak
async def test_checkout_keeps_its_orders_correct_under_kills_and_lost_replies(shop: Shop) -> None:
    victims = ("order", "coordinator", "order", "account", "order", "storage")
    kills = dict(zip(range(100, ORDERS, 150), victims, strict=True))
    # Created first, because an INSERT that waits for a gap lock would block the proxy's event loop.
    buyers = enumerate([shop.buyer() for _ in range(ORDERS)])
    # These buyers never retry, and may lack the money or the coupon.
    impatient = {
        number: shop.buyer(cents=5000 if number % 4 else 0, has_coupon=number % 5 > 0)
        for number in range(0, ORDERS, 3)
    }
    shop.to_coordinator.marker = b"order.save"

    async def place_orders() -> None:
        for number, buyer in buyers:
            if number % 20 == 0:
                lose_next_commit_reply(shop)
                shop.to_coordinator.next_cut = Cut.REPLY
            if victim := kills.get(number):
                shop.processes[victim].kill()
                await shop.start(victim)
            if number in impatient:
                await shop.buy(impatient[number])
            second_key = "key" if number % 10 else "other-tab"
            await click_until_final(shop, buyer, "key", second_key)

    async with asyncio.TaskGroup() as tasks:
        for _ in range(2 * POOL_SIZE):
            tasks.create_task(place_orders())

    await shop.check()
    [(orders,)] = shop.sql("SELECT COUNT(*) FROM orders")
    cuts = shop.to_database.cuts, shop.to_coordinator.cuts
    responses = (response for buyer in shop.buyers for response in buyer.responses)
    failures = Counter(response for response in responses if response[0] != 200)
    print(f"{orders} orders; lost replies of database and coordinator: {cuts}; {failures}")
    assert orders >= ORDERS
    assert min(cuts) >= 20


@pytest.mark.soak
@pytest.mark.curl
@pytest.mark.parametrize("language", [GO, TYPESCRIPT])
def test_readme_commands_place_an_order(
    language: str, postgres_url: str, tmp_path: Path, processes: None
) -> None:
    install_fence(postgres_url)
    command = builds.go_orders_command() if language == "go" else builds.typescript_orders_command()
    start, buy, output = sections("examples/README.md")["Checkouts"]
    # The last line would build the service again.
    *lines, _ = start.text.replace("examples/", f"{ROOT}/examples/").splitlines()
    script = "\n".join(["trypact dev &", *lines, f"PORT=8081 {' '.join(map(str, command))} &\n"])
    script = script.replace(" &\n", " >>services.log 2>&1 &\n")
    registered = "trypact participant list | grep -cE '^(storage|account|order) '"
    blocks = [Block("sh", f"{script}until {registered} | grep -q 3; do :; done\n"), buy, output]

    check_commands(blocks, "", postgres_url, tmp_path, DATABASE_URL=postgres_url)

"""With the guide's two steps, a provider keeps the money of exactly the confirmed orders.

Beside the recipe's `cards.prepare` and `cards.charge`, the service of each language has:

* `cards.one_step`, the control, which charges in its Try and refunds in its Cancel.
* `cards.order`, which runs the guide's initiator with the xid `library-client`.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import trypact
from sqlalchemy import Connection
from sqlalchemy.exc import IntegrityError
from trypact import Branch, saga
from trypact.fence import SqlAlchemyFence, sqlite_engine

from tests.sdk.languages.abilities.participants import command_of
from tests.sdk.languages.pay_later import PAGE
from tests.sdk.languages.provider import CARD_LIMIT_CENTS, Card, Fault, Provider
from tests.sdk.languages.values import Fronts
from tests.support import cli
from tests.support.language_services import (
    SECRET,
    TOOL_SECONDS_MAX,
    Service,
    install_fence,
)
from tests.support.pages import sections
from tests.support.repository import ROOT
from tests.support.servers.process import free_address, free_port, start_coordinator
from tests.support.waiting import SECONDS_MAX, until, until_settled

SECTION = "Payment providers in Java, Go and TypeScript"
PROGRAMS = {
    "java": "sdk/java/src/test/java/recipes/Cards.java",
    "go": "sdk/go/integration/abilities/cards.go",
    "ts": "sdk/typescript/test/cards.ts",
}
LANGUAGES = [
    pytest.param("Go", marks=pytest.mark.go),
    pytest.param("Java", marks=[pytest.mark.maven, pytest.mark.soak]),
    pytest.param("TypeScript", marks=pytest.mark.node),
]
SETTINGS = """
backoff-base = "10ms"
backoff-cap = "200ms"

[participants.cards]
url = "{url}"
actions = ["prepare:saga", "charge:saga", "one_step:saga", "order:saga"]
# The Cancel of a failed Try waits for the call timeout.
call-timeouts = ["charge:1s", "one_step:1s"]
secret-variable = "SECRET"
"""

BILL = {"cents": 500}
PREPARE = saga("cards.prepare", share_result=True)
# The default budget of five failed calls would race with the steps of the test.
TWO_STEPS = [PREPARE, saga("cards.charge", BILL, after=["prepare"], retry_for=TOOL_SECONDS_MAX)]
ONE_STEP = [saga("cards.one_step", BILL, retry_for=TOOL_SECONDS_MAX)]

# The state of an order, and its payments at the provider.
Ending = tuple[str, list[str]]
PAID: Ending = ("confirmed", ["paid 500"])
REFUNDED: Ending = ("cancelled", ["refunded 500"])
NEVER_CHARGED: Ending = ("cancelled", [])
STAYS_CHARGED: Ending = ("cancelled", ["paid 500"])


def shown_code(language: str) -> list[str]:
    return [block.text for block in sections(PAGE)[SECTION] if block.language == language]


class Processes:
    """A coordinator and the service of one language, which keep their addresses and their data."""

    def __init__(self, language: str, database_url: str, provider_url: str, folder: Path) -> None:
        self.fronts = Fronts(free_address(), f"http://{free_address()}")
        self._database_url = database_url
        self._port = free_port()
        self._journal = f"sqlite:///{folder}/journal.db"
        self._config = folder / "trypact.toml"
        self._config.write_text(SETTINGS.format(url=f"http://127.0.0.1:{self._port}/library"))
        program = command_of(language, "postgres", database_url, self.fronts)
        self._command = ["env", f"PROVIDER_URL={provider_url}", *program, "1"]
        self._running = ExitStack()

    def start(self) -> None:
        self._running.enter_context(Service(self._command, self._database_url, port=self._port))
        http = self.fronts.http.removeprefix("http://")
        arguments = ("--config", str(self._config), "--http-listen", http)
        coordinator, _ = start_coordinator(
            self._journal, self.fronts.grpc, {"SECRET": SECRET}, arguments
        )
        self._running.callback(coordinator.kill)

    def kill(self) -> None:
        """Kill both processes with SIGKILL."""
        self._running.close()


class Shop:
    """Places orders, and reads their payments from the provider."""

    def __init__(self, processes: Processes, provider: Provider, client: trypact.Client) -> None:
        self.processes = processes
        self.provider = provider
        self.client = client

    async def order(self, xid: str, steps: Sequence[Branch], **faults: Fault) -> Card:
        """Begin an order. With faults, return when its charge has reached the provider."""
        card = self.provider.cards[xid] = Card(faults)
        with suppress(trypact.TransactionCancelled, trypact.TransactionFailed):
            await self.client.execute(
                "order", steps, xid=xid, timeout=TOOL_SECONDS_MAX, wait_until="begun"
            )
        if faults:
            await until(lambda: card.requests["charge"])
        return card

    async def cancel(self, xid: str) -> None:
        """Cancel an order as its deadline would, but without waiting for a clock."""
        server = self.processes.fronts.grpc
        result = await cli.run("tx", "cancel", xid, "--reason", "no answer", server=server)
        assert result.code == 0, result.err

    async def ending(self, xid: str) -> Ending:
        outcome = await until_settled(self.client, xid)
        return str(outcome.state), self.provider.cards[xid].payments


@pytest.fixture(params=LANGUAGES)
async def shop(
    request: pytest.FixtureRequest, postgres_url: str, tmp_path: Path
) -> AsyncIterator[Shop]:
    install_fence(postgres_url)
    provider = Provider()
    processes = Processes(request.param, postgres_url, provider.url, tmp_path)
    try:
        processes.start()
        client = trypact.Client(processes.fronts.grpc, request_timeout=4 * SECONDS_MAX)
        async with provider.serve(), client:
            yield Shop(processes, provider, client)
    finally:
        processes.kill()


async def check_orders_without_faults(shop: Shop) -> None:
    shop.provider.cards["library-client"] = Card({})
    await shop.client.execute("initiate", [saga("cards.order", BILL)])
    assert await shop.ending("library-client") == PAID

    for xid, cents in {"declined": CARD_LIMIT_CENTS + 1, "negative": -500}.items():
        await shop.order(xid, [PREPARE, saga("cards.charge", {"cents": cents}, after=["prepare"])])
        assert await shop.ending(xid) == NEVER_CHARGED
    assert (await shop.client.get("declined")).reason == "CARD_DECLINED"


async def check_charge_needs_its_key(shop: Shop) -> None:
    unordered = saga("cards.charge", BILL, attempts=1)
    ordered = saga("cards.charge", BILL, attempts=1, after=["prepare"])
    mistakes = {
        "alone": [unordered],
        "unordered": [PREPARE, unordered],
        "unshared": [saga("cards.prepare"), ordered],
    }
    cards = {xid: await shop.order(xid, steps) for xid, steps in mistakes.items()}
    for xid, card in cards.items():
        assert await shop.ending(xid) == NEVER_CHARGED
        assert not card.requests["charge"]


async def check_stored_orders(shop: Shop, folder: Path) -> None:
    """Run the guide's order service twice. The row of the second order violates a constraint."""

    def store(tx: trypact.Outcome, connection: Connection) -> None:
        connection.exec_driver_sql("INSERT INTO orders VALUES (1, ?)", (tx.xid,))

    async def place(key: str) -> None:
        shop.provider.cards[key] = Card({})
        names = {"saga": saga, "client": client, "key": key, "store": store}
        await asyncio.to_thread(exec, view, names)

    (view,) = shown_code("python")
    engine = sqlite_engine(folder / "orders.db")
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE orders (basket INT UNIQUE, xid TEXT)")
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    orders = trypact.Participant("orders", fence=fence)
    server = shop.processes.fronts.grpc
    with trypact.SyncClient(server, participant=orders, request_timeout=4 * SECONDS_MAX) as client:
        async with orders.serve(coordinator=server) as served:
            await served.wait_registered()
            await place("stored")
            with pytest.raises(IntegrityError):
                await place("not-stored")
            assert await shop.ending("stored") == PAID
            assert await shop.ending("not-stored") == REFUNDED
    with engine.connect() as connection:
        assert connection.exec_driver_sql("SELECT xid FROM orders").all() == [("stored",)]
    engine.dispose()


async def check_lost_answers(shop: Shop) -> None:
    card = await shop.order("lost-at-first", TWO_STEPS, charge=Fault.ANSWER_LOST)
    card.faults.clear()
    assert await shop.ending("lost-at-first") == PAID

    card = await shop.order("lost", TWO_STEPS, charge=Fault.ANSWER_LOST, refund=Fault.REQUEST_LOST)
    await shop.cancel("lost")
    await until(lambda: card.requests["refund"])
    del card.faults["refund"]
    assert await shop.ending("lost") == REFUNDED


async def check_one_step_stays_charged(shop: Shop) -> None:
    await shop.order("lost-control", ONE_STEP, charge=Fault.ANSWER_LOST)
    await shop.cancel("lost-control")
    assert await shop.ending("lost-control") == STAYS_CHARGED


async def check_charge_after_its_refund(shop: Shop, *, closes_unknown_keys: bool) -> None:
    xid = "late" if closes_unknown_keys else "late-control"
    card = await shop.order(xid, TWO_STEPS, charge=Fault.REQUEST_DELAYED)
    card.closes_unknown_keys = closes_unknown_keys
    await shop.cancel(xid)
    await until_settled(shop.client, xid)

    card.apply_delayed()

    assert await shop.ending(xid) == (NEVER_CHARGED if closes_unknown_keys else STAYS_CHARGED)


async def check_kills(shop: Shop) -> None:
    """Kill the service and the coordinator while a refund and three charges are in flight."""
    refunding = await shop.order(
        "killed-refund", TWO_STEPS, charge=Fault.ANSWER_LOST, refund=Fault.REQUEST_HELD
    )
    await shop.cancel("killed-refund")
    await until(lambda: refunding.requests["refund"])
    resumed = await shop.order("killed-resumed", TWO_STEPS, charge=Fault.ANSWER_HELD)
    await shop.order("killed", TWO_STEPS, charge=Fault.ANSWER_HELD)
    await shop.order("killed-control", ONE_STEP, charge=Fault.ANSWER_HELD)

    shop.processes.kill()
    shop.provider.release()
    refunding.faults.clear()
    resumed.faults.clear()
    shop.processes.start()

    assert await shop.ending("killed-refund") == REFUNDED
    assert await shop.ending("killed-resumed") == PAID
    await shop.cancel("killed")
    await shop.cancel("killed-control")
    assert await shop.ending("killed") == REFUNDED
    assert await shop.ending("killed-control") == STAYS_CHARGED


@pytest.mark.processes
@pytest.mark.timeout(TOOL_SECONDS_MAX)
async def test_provider_recipe_leaves_no_cancelled_order_charged(
    shop: Shop, tmp_path: Path
) -> None:
    await check_orders_without_faults(shop)
    await check_stored_orders(shop, tmp_path)
    async with asyncio.TaskGroup() as checks:
        checks.create_task(check_charge_needs_its_key(shop))
        checks.create_task(check_lost_answers(shop))
        checks.create_task(check_one_step_stays_charged(shop))
        checks.create_task(check_charge_after_its_refund(shop, closes_unknown_keys=True))
        checks.create_task(check_charge_after_its_refund(shop, closes_unknown_keys=False))
    await check_kills(shop)


@pytest.mark.reads_repository
@pytest.mark.parametrize("language", PROGRAMS, ids=lambda name: Path(PROGRAMS[name]).name)
def test_provider_guide_quotes_the_code_that_runs(language: str) -> None:
    code = " ".join((ROOT / PROGRAMS[language]).read_text().split())
    quoted = shown_code(language)

    assert quoted
    assert [text for text in quoted if " ".join(text.split()) not in code] == []

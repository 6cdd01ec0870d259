"""With the recipes of the guide to reliable events, each change takes effect once and in order.

The service of each language is both participants of the guide, and has two routes for a change:

* `POST /change?receiver=ACTION` runs the sender. It answers "changed", or the text of an error.
* `POST /consume?id=MESSAGE_ID` runs the consumer with a deadline of 2 s, and answers its verdict.
"""

import asyncio
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

import aiohttp
import pytest
from aiohttp import web

from tests.sdk.languages import builds, wallet
from tests.support import cli
from tests.support.language_services import (
    SECRET,
    TOOL_SECONDS_MAX,
    Service,
    connect,
    execute,
    install_fence,
)
from tests.support.pages import sections
from tests.support.repository import ROOT
from tests.support.servers.process import free_address, free_port, start_coordinator
from tests.support.waiting import SECONDS_MAX, until

PAGE = "docs/how-to/reliable-events.md"
PROGRAMS = {
    "java": "sdk/java/src/test/java/recipes/Events.java",
    "go": "sdk/go/integration/events/main.go",
    "ts": "sdk/typescript/test/events.ts",
    "python": "tests/sdk/languages/events_service.py",
}
LANGUAGES = [
    "Python",
    pytest.param("Go", marks=pytest.mark.go),
    pytest.param("Java", marks=pytest.mark.maven),
    pytest.param("TypeScript", marks=pytest.mark.node),
]
FIXED_URLS = """
[participants.orders]
url = "{url}/orders"
actions = ["set_status:saga", "publish:message"]
secret-variable = "SECRET"

[participants.tracking]
url = "{url}/tracking"
actions = ["update:message"]
secret-variable = "SECRET"
"""
RETRIES = ("--backoff-base", "50ms", "--backoff-cap", "200ms", "--stuck-retry-interval", "200ms")
# `history` has no unique key, so that a second effect is a second row. The first event of an order
# in `faults` fails at the receiver.
TABLES = """
CREATE TABLE orders (id TEXT PRIMARY KEY, status TEXT DEFAULT 'paid', version INT DEFAULT 0);
CREATE TABLE history (position SERIAL, order_id TEXT, status TEXT, version INT);
CREATE TABLE faults (order_id TEXT);
CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
  IF NEW.version = 1 AND NEW.order_id IN (SELECT order_id FROM faults) THEN
    RAISE 'injected fault';
  END IF;
  RETURN NEW;
END $$;
CREATE TRIGGER fail BEFORE INSERT ON history FOR EACH ROW EXECUTE FUNCTION fail();
"""
TRACKING, BROKER = "tracking.update", "orders.publish"
BOTH = ["shipped", "delivered"]


class Change(NamedTuple):
    order: str
    status: str = "shipped"
    version: int = 1


class Broker:
    """Stores each published message, including duplicates."""

    def __init__(self) -> None:
        self.port = free_port()
        self.messages: list[tuple[str, Change]] = []
        # These changes are neither stored nor acknowledged.
        self.rejected: set[Change] = set()
        # These changes are stored, but their acknowledgement is lost.
        self.unacknowledged: set[Change] = set()

    def statuses(self, order: str) -> list[str]:
        return [change.status for _, change in self.messages if change.order == order]

    async def respond(self, request: web.BaseRequest) -> web.Response:
        change = Change(**await request.json())
        if change not in self.rejected:
            self.messages.append((request.query["id"], change))
        return web.Response(status=504 if change in self.rejected | self.unacknowledged else 200)


class Processes:
    """A coordinator and the service of one language, which keep their addresses and their data."""

    def __init__(self, language: str, database_url: str, broker: Broker, folder: Path) -> None:
        self.database_url = database_url
        self.grpc, self._http, self._port = free_address(), free_address(), free_port()
        self.url = f"http://127.0.0.1:{self._port}"
        self._journal = f"sqlite:///{folder}/journal.db"
        self._config = folder / "trypact.toml"
        self._config.write_text("" if language == "Python" else FIXED_URLS.format(url=self.url))
        urls = (f"TRYPACT_URL=http://{self._http}", f"BROKER_URL=http://127.0.0.1:{broker.port}/")
        self._command = ["env", "-C", ROOT, *urls, *self._program(language)]
        self._running = ExitStack()

    def start(self) -> None:
        variables = {"SECRET": SECRET, "TRYPACT_ATTEMPTS_UNTIL_STUCK": "2"}
        arguments = ("--config", str(self._config), "--http-listen", self._http, *RETRIES)
        self.coordinator, _ = start_coordinator(self._journal, self.grpc, variables, arguments)
        self._running.callback(self.coordinator.kill)
        self._running.enter_context(Service(self._command, self.database_url, port=self._port))

    def kill(self) -> None:
        """Kill both processes with SIGKILL."""
        self._running.close()

    def _program(self, language: str) -> Sequence[str | Path]:
        if language == "Python":
            ports = (str(free_port()), str(free_port()))
            return [sys.executable, "-m", f"{__package__}.events_service", self.grpc, *ports]
        if language == "Java":
            return wallet.recipes_command(wallet.jdbc_url("postgres", self.database_url), "Events")
        if language == "Go":
            return builds.go_events_command()
        return builds.typescript_events_command()


class Shop:
    """Calls the routes of the service, and reads its rows."""

    def __init__(self, processes: Processes, broker: Broker, http: aiohttp.ClientSession) -> None:
        self.processes = processes
        self.broker = broker
        self._http = http

    def sql(self, statement: str) -> Sequence[Any]:
        with connect(self.processes.database_url) as run:
            return run(statement)

    def history(self, order: str) -> list[str]:
        rows = self.sql(f"SELECT status FROM history WHERE order_id = '{order}' ORDER BY position")
        return [status for (status,) in rows]

    async def post(self, path: str, change: Change) -> str:
        """Return the answer to one request, or "" if the service is down."""
        with suppress(aiohttp.ClientError):
            async with self._http.post(self.processes.url + path, json=change._asdict()) as answer:
                return await answer.text()
        return ""

    async def change(self, change: Change, receiver: str, expected: str = "changed") -> None:
        """Retry a change, as a browser would, until it gets the expected answer."""
        self.sql(f"INSERT INTO orders VALUES ('{change.order}') ON CONFLICT DO NOTHING")
        await self._retry(f"/change?receiver={receiver}", change, expected)

    async def ship_and_deliver(self, order: str, receiver: str) -> None:
        await self.change(Change(order), receiver)
        await self.change(Change(order, "delivered", 2), receiver)

    async def consume(self, message_id: str, change: Change, expected: str = "acknowledge") -> None:
        """Redeliver a message, as a broker would, until it gets the expected verdict."""
        await self._retry(f"/consume?id={quote(message_id)}", change, expected)

    async def xids(self, state: str) -> list[str]:
        """Return the transactions that are "open" or "stuck"."""
        listed = await cli.run("tx", "list", f"--{state}", "-o", "ids", server=self.processes.grpc)
        assert listed.code == 0, listed.err
        return listed.out.split()

    async def until_stuck(self, xid: str) -> None:
        async def is_stuck() -> bool:
            return any(each.partition("~")[0] == xid for each in await self.xids("stuck"))

        await until(is_stuck, period_s=0.2)

    async def until_closed(self) -> None:
        async def is_closed() -> bool:
            return not await self.xids("open")

        await until(is_closed, period_s=0.2)

    async def _retry(self, path: str, change: Change, expected: str) -> None:
        async def is_answered() -> bool:
            answer = await self.post(path, change)
            assert expected in answer or answer not in ("changed", "acknowledge", "dead_letter")
            return expected in answer

        await until(is_answered, seconds_max=2 * SECONDS_MAX, period_s=0.1)


@pytest.fixture(params=LANGUAGES)
async def shop(
    request: pytest.FixtureRequest, postgres_url: str, tmp_path: Path
) -> AsyncIterator[Shop]:
    install_fence(postgres_url)
    execute(postgres_url, TABLES)
    broker = Broker()
    processes = Processes(request.param, postgres_url, broker, tmp_path)
    runner = web.ServerRunner(web.Server(broker.respond, access_log=None))
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", broker.port).start()
        processes.start()
        async with aiohttp.ClientSession() as http:
            yield Shop(processes, broker, http)
    finally:
        processes.kill()
        await runner.cleanup()


async def send_refused_changes(shop: Shop) -> None:
    """Each change has the version 1, so the receiver would not postpone its event."""
    shop.sql("INSERT INTO orders VALUES ('refused', 'returned', 7)")
    await shop.change(Change("refused"), TRACKING, "STALE_VERSION")
    await shop.change(Change("refused", "lost"), BROKER, "STALE_VERSION")


async def check_overtaking_at_the_receiver(shop: Shop) -> None:
    shop.sql("INSERT INTO faults VALUES ('overtaken')")
    await shop.ship_and_deliver("overtaken", TRACKING)
    # Only the receiver's postponements can make this event stuck.
    await shop.until_stuck("overtaken-delivered-2")
    assert shop.history("overtaken") == []
    shop.sql("DELETE FROM faults WHERE order_id = 'overtaken'")


async def check_overtaking_at_the_broker(shop: Shop) -> None:
    shop.broker.rejected.add(Change("reversed"))
    await shop.ship_and_deliver("reversed", BROKER)
    await until(lambda: shop.broker.statuses("reversed"))
    shop.broker.rejected.clear()
    await until(lambda: "shipped" in shop.broker.statuses("reversed"))
    assert shop.broker.statuses("reversed")[0] == "delivered"


async def check_missing_predecessor(shop: Shop) -> None:
    await shop.consume("gap", Change("gap", "delivered", 2))
    await shop.until_stuck("tracking:gap")
    await shop.consume("gap", Change("gap", "delivered", 2))
    assert shop.history("gap") == []
    shop.sql("INSERT INTO history (order_id, status, version) VALUES ('gap', 'shipped', 1)")


async def check_message_ids(shop: Shop) -> None:
    message_id = "topic/3?17#%=@"
    await asyncio.gather(*(shop.consume(message_id, Change("redelivered")) for _ in range(3)))
    await shop.consume(message_id, Change("redelivered", "lost"), "dead_letter")
    for invalid in ("with space", "größe", "x" * 128):
        await shop.consume(invalid, Change("invalid"), "dead_letter")


async def kill_with_events_in_flight(shop: Shop, orders: Sequence[str]) -> None:
    """Kill both processes during changes, and with an event at each stage after its commit."""
    shop.sql("INSERT INTO faults VALUES ('undelivered'), ('consumed')")
    shop.broker.unacknowledged.add(Change("published"))
    await shop.change(Change("undelivered"), TRACKING)
    await shop.change(Change("published"), BROKER)
    await shop.consume("consumed", Change("consumed"))
    await until(lambda: shop.broker.statuses("published"))

    async with asyncio.TaskGroup() as senders:
        for number, order in enumerate(orders):
            senders.create_task(shop.ship_and_deliver(order, BROKER if number % 2 else TRACKING))
        await until(lambda: shop.sql("SELECT id FROM orders WHERE id LIKE 'busy%' AND version > 0"))
        shop.processes.kill()
        shop.sql("DELETE FROM faults")
        shop.broker.unacknowledged.clear()
        await asyncio.to_thread(shop.processes.start)

    await shop.consume("consumed", Change("consumed"))


@pytest.mark.processes
@pytest.mark.timeout(TOOL_SECONDS_MAX)
async def test_event_recipes_apply_each_committed_change_once_and_in_order(shop: Shop) -> None:
    busy = [f"busy{number}" for number in range(12)]
    async with asyncio.TaskGroup() as checks:
        checks.create_task(send_refused_changes(shop))
        checks.create_task(check_overtaking_at_the_receiver(shop))
        checks.create_task(check_overtaking_at_the_broker(shop))
        checks.create_task(check_missing_predecessor(shop))
        checks.create_task(check_message_ids(shop))
    await kill_with_events_in_flight(shop, busy)
    await shop.until_closed()
    # Sorted by version, so that no further event waits for its postponement.
    for message_id, change in 2 * sorted(shop.broker.messages, key=lambda each: each[1].version):
        await shop.consume(message_id, change)
    await shop.until_closed()

    assert len(shop.broker.statuses("published")) > 1
    assert shop.broker.statuses("refused") == []
    changed = dict.fromkeys(["overtaken", "reversed", *busy], BOTH)
    changed |= {"undelivered": ["shipped"], "published": ["shipped"]}
    rows = {order: (statuses[-1], len(statuses)) for order, statuses in changed.items()}
    found = {order: tuple(row) for order, *row in shop.sql("SELECT * FROM orders")}
    assert found == rows | {"refused": ("returned", 7)}
    consumed = {"gap": BOTH, "redelivered": ["shipped"], "consumed": ["shipped"]}
    histories = "SELECT order_id, array_agg(status ORDER BY position) FROM history GROUP BY 1"
    assert dict(shop.sql(histories)) == changed | consumed

    shop.processes.coordinator.kill()
    assert await shop.post("/consume?id=unknown", Change("unknown")) == "requeue"


@pytest.mark.reads_repository
@pytest.mark.parametrize("language", PROGRAMS, ids=lambda name: Path(PROGRAMS[name]).name)
def test_event_guide_quotes_the_code_that_runs(language: str) -> None:
    code = " ".join((ROOT / PROGRAMS[language]).read_text().split())
    blocks = [block for section in sections(PAGE).values() for block in section]
    quoted = [block.text for block in blocks if block.language == language]
    parts = [part for text in quoted for part in text.split("\n\n")]

    assert quoted
    assert [part for part in parts if " ".join(part.split()) not in code] == []

"""Each tool of the testing kit finds handlers whose writes are not in the fence's commit."""

import asyncio
import contextlib
import itertools
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trypact
from aiohttp import test_utils, web
from sqlalchemy import Connection, text
from trypact._enums import Kind
from trypact._shared.testing.conformance import ActionUnderTest
from trypact.errors import InvalidRequest
from trypact.fence import Effect, EffectState, ExternalFence, SqlAlchemyFence, sqlite_engine
from trypact.testing import Environment, NotConformant, assert_atomic, conformance, simulate
from trypact_coordinator.testing.conformance import run_cases
from trypact_coordinator.testing.conformance.cases import CASES
from trypact_coordinator.testing.conformance.http_target import HttpTarget
from trypact_coordinator.testing.conformance.target import RemoteTarget

from tests.sdk.testing.warehouse import Warehouse

pytestmark = pytest.mark.long

OPERATIONS = ("try", "confirm", "cancel", "deliver")


class Ledger:
    """A participant whose handlers for the `broken` operations write through a second engine."""

    def __init__(self, folder: Path) -> None:
        self.broken: tuple[str, ...] = ()
        self.commits = True
        self.engines = [sqlite_engine(folder / name) for name in ("fence.db", "other.db")]
        for engine in self.engines:
            with engine.begin() as connection:
                connection.execute(text("CREATE TABLE entries (n INT)"))
        fence = SqlAlchemyFence(self.engines[0])
        fence.create_tables()
        self.participant = trypact.Participant("ledger", fence=fence)
        self.participant.tcc("book")(self)
        self.participant.message("note")(self.try_)

    def try_(self, call: trypact.Call[Any], connection: Connection) -> None:
        entry = text(f"INSERT INTO entries VALUES ({-1 if call.operation == 'cancel' else 1})")
        if call.operation not in self.broken:
            connection.execute(entry)
            return
        with self.engines[1].connect() as other:
            other.execute(entry)
            if self.commits:
                other.commit()

    confirm = cancel = try_

    def total(self) -> int:
        with pytest.raises(RuntimeError):  # a synchronous ORM may reject a running loop
            asyncio.get_running_loop()
        total = 0
        for engine in self.engines:
            with engine.connect() as connection:
                total += sum(connection.scalars(text("SELECT n FROM entries")))
        return total


@pytest.fixture
def ledger(tmp_path: Path) -> Iterator[Ledger]:
    ledger = Ledger(tmp_path)
    yield ledger
    for engine in ledger.engines:
        engine.dispose()


WAIVED = ("refused-payload", "restart", "lost-updates")
ACTIONS = ("ledger.book", "ledger.note")
BRANCHES = (trypact.tcc("ledger.book"), trypact.message("ledger.note"))


def with_conformance(ledger: Ledger) -> None:
    for action in ACTIONS:
        asyncio.run(conformance(ledger.participant, action, probe=ledger.total, waive=WAIVED))


def with_assert_atomic(ledger: Ledger) -> None:
    async def run() -> None:
        probes = dict.fromkeys(ACTIONS, ledger.total)
        async with Environment([ledger.participant], probes=probes) as env:
            await env.execute("confirmed", BRANCHES)
            env.faults("ledger.book", "try").lose_reply(100)
            with contextlib.suppress(trypact.TransactionCancelled):
                await env.execute("cancelled", BRANCHES, timeout=1)
            await assert_atomic(env, lambda: ledger.total() >= 0)

    asyncio.run(run())


def with_simulate(ledger: Ledger) -> None:
    probes = dict.fromkeys(ACTIONS, ledger.total)
    simulate(lambda: [ledger.participant], lambda _: BRANCHES, seeds=[1], probes=probes)


Tool = Callable[[Ledger], None]
TOOLS = (with_conformance, with_assert_atomic, with_simulate)


@pytest.mark.parametrize("tool", TOOLS)
def test_tool_passes_writes_in_the_fence(ledger: Ledger, tool: Tool) -> None:
    tool(ledger)

    assert ledger.total() > 0


@pytest.mark.parametrize("tool", TOOLS)
def test_tool_finds_writes_that_are_never_committed(ledger: Ledger, tool: Tool) -> None:
    ledger.broken, ledger.commits = OPERATIONS, False

    with pytest.raises(AssertionError, match="the probe never changed"):
        tool(ledger)


@pytest.mark.parametrize(
    ("tool", "operation"),
    [*((tool, each) for tool in TOOLS[:2] for each in OPERATIONS), (with_simulate, "try")],
)
def test_tool_finds_writes_outside_of_the_fence(ledger: Ledger, tool: Tool, operation: str) -> None:
    ledger.broken = (operation,)

    with pytest.raises(AssertionError, match="outside of the fence's local transaction"):
        tool(ledger)


@pytest.mark.parametrize("lost", [("confirm",), ("try", "cancel")])
async def test_conformance_fails_for_an_operation_without_a_visible_write_unless_waived(
    ledger: Ledger, lost: tuple[str, ...]
) -> None:
    ledger.broken, ledger.commits = lost, False

    run = partial(conformance, ledger.participant, "ledger.book", probe=ledger.total)

    with pytest.raises(NotConformant, match="did not change the probe") as raised:
        await run(waive=[*WAIVED, "probe"])

    assert raised.value.report.unwaived == lost
    assert (await run(waive=[*WAIVED, *lost])).passed


async def test_conformance_fails_if_a_rehearsal_is_rejected_before_its_handler() -> None:
    unfenced: list[str] = []

    async def handle(request: web.Request) -> web.Response:
        call = await request.json()
        if "rehearsal" in call or call["operation"] != "deliver":
            return web.Response(status=400)
        unfenced.append(call["xid"])
        return web.json_response({"ok": None})

    async def probe() -> int:
        return len(unfenced)

    application = web.Application()
    application.router.add_post("/", handle)
    subject = ActionUnderTest("ledger.note", Kind.MESSAGE, lambda _: b"{}", probe=probe)
    async with contextlib.AsyncExitStack() as stack:
        server = await stack.enter_async_context(test_utils.TestServer(application))
        target = HttpTarget(str(server.make_url("/")), b"key")
        stack.push_async_callback(target.close)
        report = await run_cases(target, subject, CASES[:1])

    assert report.failed == ("atomicity",)
    assert "HTTP 400" in str(report)


async def test_assert_atomic_fails_when_a_probe_raises(ledger: Ledger) -> None:
    async with Environment([ledger.participant], probes={"ledger.book": lambda: 1 / 0}) as env:
        await env.execute("order", BRANCHES)

        with pytest.raises(AssertionError, match="the probe raised ZeroDivisionError"):
            await assert_atomic(env)


def test_environment_rejects_a_probe_of_an_unknown_action(ledger: Ledger) -> None:
    with pytest.raises(InvalidRequest, match=r"available actions: ledger\.book"):
        Environment([ledger.participant], probes={"ledger.boo": ledger.total})


async def test_conformance_rehearses_the_attempt_that_succeeds(warehouse: Warehouse) -> None:
    sent, runs = [], itertools.count(1)

    @warehouse.participant.message("send")
    def send(call: trypact.Call[Any], connection: Connection) -> None:
        if next(runs) < 3:
            raise trypact.RetryLater(after=0.001)
        sent.append(call.xid)

    with pytest.raises(NotConformant, match="outside of the fence"):
        await conformance(warehouse.participant, "warehouse.send", probe=lambda: len(sent))


@pytest.mark.parametrize(
    ("bug", "reported"),
    [
        ("", "1 not checked (external-effects)"),
        ("ignores the key", "The external effect is not idempotent"),
        ("ignores an unknown Try", "Cancel did not undo an interrupted Try"),
    ],
)
async def test_conformance_requires_idempotence_of_an_external_fence(
    warehouse: Warehouse, bug: str, reported: str
) -> None:
    rooms: list[str] = []
    hotel = trypact.Participant("hotel", fence=ExternalFence(SqlAlchemyFence(warehouse.engine)))

    @hotel.saga("book")
    class Book:
        def try_(self, call: trypact.Call[Any], effect: Effect) -> None:
            if bug == "ignores the key" or effect.branch not in rooms:
                rooms.append(effect.branch)

        def cancel(self, call: trypact.Call[Any], effect: Effect) -> None:
            if bug != "ignores an unknown Try" or effect.state is EffectState.DONE:
                rooms[:] = [room for room in rooms if room != effect.branch]

    async def probe() -> int:
        return len(rooms)

    subject = ActionUnderTest("hotel.book", Kind.SAGA, lambda _: b"", probe=probe)
    async with contextlib.AsyncExitStack() as stack:
        target = RemoteTarget((await stack.enter_async_context(hotel.serve())).endpoint)
        stack.push_async_callback(target.close)
        report = await run_cases(target, subject, CASES[:1])

    assert (report.failed, report.unwaived) == (
        (("atomicity",), ()) if bug else ((), ("external-effects",))
    )
    assert reported in str(report)

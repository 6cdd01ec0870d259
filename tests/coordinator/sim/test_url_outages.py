"""With the default settings, only a lasting outage of a whole URL rejects new Tries."""

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Callable

import pytest
from trypact_coordinator.core.errors import Overloaded, ParticipantUnavailable
from trypact_coordinator.core.events import Answer, Ok, Unknown
from trypact_coordinator.core.policy import Policy
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import Failure, Operation, Spec
from trypact_coordinator.journal.memory import MemoryStore
from trypact_coordinator.ports import HTTP_INSTANCE, Endpoint, Instance
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil
from trypact_coordinator.testing.crashable_coordinator import CrashableCoordinator, CrashableJournal
from trypact_coordinator.transport.loopback import LoopbackTransport

from tests.coordinator.sim.one_coordinator import ACTIONS, BOOK, NOTE, PAY, hangs
from tests.support.virtual_loop import StandaloneLoop

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("silent_log")]

URL = "https://bank.example/trypact"
SECONDS = 60
REFUSED = Unknown("no connection", Failure.UNREACHABLE)
TIMED_OUT = Unknown("no answer", Failure.TIMED_OUT)
# Returns the error of a call, or of a ping for None, at a second of the run.
Fault = Callable[[float, Call | None], Unknown | None]


def rejected_seconds(fault: Fault, every_s: int, patch: pytest.MonkeyPatch) -> list[int]:
    """Start transactions at an interval; return the seconds at which the URL was down."""
    loop, rejected, sent = StandaloneLoop(random.Random(1)), list[int](), Counter[tuple[int, str]]()
    began_at = loop.time()

    async def answer(call: Call) -> Answer:
        error = fault(loop.time() - began_at, call)
        sent[int(loop.time() - began_at), call.operation.name] += 1
        return await hangs() if error is TIMED_OUT else error or Ok()

    async def ping(_: object, endpoint: Endpoint, timeout_ms: int) -> Unknown | None:
        error = fault(loop.time() - began_at, None)
        await asyncio.sleep(timeout_ms / 1000 if error is TIMED_OUT else 0)
        return error

    async def scenario() -> None:
        journal = CrashableJournal(MemoryStore(lambda: 1_000_000_000 + loop.now_us))
        process = CrashableCoordinator(
            "test", loop, journal, {URL: answer}, Policy(), RuntimeSettings(), lambda line: None
        )
        assert await process.start()
        registry, initiators = process.coordinator.registry, process.coordinator.initiators
        await registry.register_url(Instance("bank", HTTP_INSTANCE, URL, ACTIONS, 0))
        for second in range(0, SECONDS, every_s):
            await asyncio.sleep(began_at + second - loop.time())
            spec = Spec(f"x-{second}", "order", 3_000, b"content")
            try:
                await initiators.execute(spec, (PAY if second % 2 else BOOK,), WaitUntil.BEGUN)
            except Overloaded:
                pass  # the backpressure of an action whose calls hang
            except ParticipantUnavailable:
                rejected.append(second)
                registry.check([NOTE])
        process.crash("at the end of the test")

    patch.setattr(LoopbackTransport, "ping", ping)
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(scenario())
    if rejected:
        assert any(sent[second, Operation.CANCEL.name] for second in rejected)
    return rejected


def outage(error: Unknown, seconds: int) -> Fault:
    return lambda now, _: error if 5 <= now < 5 + seconds else None


@pytest.mark.parametrize("error", [REFUSED, TIMED_OUT], ids=["refused", "black-hole"])
def test_tries_are_rejected_from_the_heartbeat_timeout_until_the_url_is_back(
    error: Unknown, monkeypatch: pytest.MonkeyPatch
) -> None:
    rejected = rejected_seconds(outage(error, 40), 1, monkeypatch)

    assert set(range(23, 45)) <= set(rejected) <= set(range(20, 49))


TURNS = itertools.cycle([REFUSED, REFUSED, None])
PARTIAL_FAULTS: dict[str, Fault] = {
    "restart": outage(REFUSED, 14),
    "pause": outage(TIMED_OUT, 14),
    "repeated-restarts": lambda now, _: REFUSED if now % 17 < 12 else None,
    "two-of-three-instances": lambda *_: next(TURNS),
    "one-action": lambda _, call: REFUSED if call and call.branch == BOOK else None,
    "one-hung-action": lambda _, call: TIMED_OUT if call and call.branch == BOOK else None,
    "database": lambda _, call: Unknown("?", Failure.DATABASE_UNAVAILABLE) if call else None,
    "pings": lambda _, call: None if call else REFUSED,
    "one-action-and-filtered-pings": lambda _, call: (
        (TIMED_OUT if call.branch == BOOK else None)
        if call
        else Unknown("HTTP 403", Failure.INVALID_ANSWER, is_undecodable=True)
    ),
}


@pytest.mark.one_case
@pytest.mark.parametrize("every_s", [1, 26], ids=["busy", "idle"])
@pytest.mark.parametrize("fault", PARTIAL_FAULTS)
def test_url_is_not_down_after_a_short_or_partial_fault(
    fault: str, every_s: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert rejected_seconds(PARTIAL_FAULTS[fault], every_s, monkeypatch) == []

"""One coordinator on virtual time, with participants that a scenario scripts."""

import asyncio
import random
from collections.abc import Callable, Coroutine
from typing import Any

from trypact_coordinator.core.events import Answer, Ok
from trypact_coordinator.core.policy import Policy
from trypact_coordinator.core.transaction import (
    BranchSpec,
    Kind,
)
from trypact_coordinator.journal.memory import MemoryStore
from trypact_coordinator.ports import Instance
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.testing.crashable_coordinator import CrashableCoordinator, CrashableJournal
from trypact_coordinator.transport.loopback import EndpointHandler

from tests.support.virtual_loop import StandaloneLoop

SETTINGS = RuntimeSettings(participant_concurrency=8, heartbeat_timeout_ms=10**9)
ACTIONS = (
    ("book", (Kind.TCC,)),
    ("note", (Kind.MESSAGE, Kind.NOTICE)),
    *((verb, (Kind.SAGA,)) for verb in ("pay", "ship", "score")),
)
BOOK = BranchSpec("book", Kind.TCC, "bank.book")
NOTE = BranchSpec("note", Kind.MESSAGE, "bank.note")
PAY = BranchSpec("pay", Kind.SAGA, "bank.pay")


def run(
    scenario: Callable[[Coordinator], Coroutine[Any, Any, None]],
    answer: EndpointHandler,
    settings: RuntimeSettings = SETTINGS,
    seed: int = 1,
) -> None:
    """Run a scenario on virtual time, with the participants `bank` and `other`."""
    loop = StandaloneLoop(random.Random(seed))

    async def start_and_run() -> None:
        journal = CrashableJournal(MemoryStore(lambda: 1_000_000_000 + loop.now_us))
        endpoints = {"bank": answer, "other": answer}
        process = CrashableCoordinator(
            "test", loop, journal, endpoints, Policy(), settings, lambda line: None
        )
        assert await process.start()
        for name in endpoints:
            await register(process.coordinator, name)
        await scenario(process.coordinator)
        process.crash("at the end of the test")

    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(start_and_run())


async def register(coordinator: Coordinator, name: str) -> None:
    await coordinator.registry.register(Instance(name, "1", name, ACTIONS, 0))


async def hangs() -> Answer:
    await asyncio.sleep(3_600)
    return Ok()

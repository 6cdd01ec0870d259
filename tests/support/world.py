"""A real coordinator and a real participant, in this process, on free ports."""

import asyncio
import contextlib
import dataclasses
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import trypact
from sqlalchemy import Connection, Engine, text
from trypact._concurrency.clock import now_us
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact_coordinator.bootstrap import RunningServer, running
from trypact_coordinator.core.events import TimerFired
from trypact_coordinator.core.transaction import Branch
from trypact_coordinator.settings import Settings

from tests.support.servers.process import free_address
from tests.support.waiting import NEVER_STUCK_ATTEMPTS, SECONDS_MAX

FAST = {
    "backoff_base_ms": 10,
    "backoff_cap_ms": 50,
    "attempts_until_stuck": NEVER_STUCK_ATTEMPTS,
    "shutdown_grace_ms": 1,
    "pending_poll_interval_ms": 20,
}


class Bank:
    """A participant with one account. It records its calls."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.calls: list[tuple[str, str]] = []
        # A Try with `hold` sets `holding` and waits for `release`.
        self.holding = threading.Event()
        self.release = threading.Event()
        self.changed = asyncio.Condition()
        self._loop = asyncio.get_running_loop()
        self.fence = SqlAlchemyFence(engine)
        self.fence.create_tables()
        with engine.begin() as connection:
            connection.execute(text("CREATE TABLE account (free INTEGER, frozen INTEGER)"))
            connection.execute(text("INSERT INTO account VALUES (100, 0)"))
        self.participant = trypact.Participant("bank", fence=self.fence)
        self.participant.tcc("freeze")(Freeze(self))
        self.participant.saga("pay")(Freeze(self))
        self.participant.message("mail")(self._mail)
        self.participant.notice("mail")(self._mail)

    @property
    def account(self) -> tuple[int, int]:
        """The free and the frozen amount."""
        with self.engine.connect() as connection:
            free, frozen = connection.execute(text("SELECT free, frozen FROM account")).one()
        return free, frozen

    def note(self, call: trypact.Call[Any]) -> None:
        self.calls.append((str(call.operation), call.branch_id))
        asyncio.run_coroutine_threadsafe(self._notify(), self._loop)

    async def _notify(self) -> None:
        async with self.changed:
            self.changed.notify_all()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until a call makes the condition true."""
        async with self.changed:
            await self.changed.wait_for(condition)

    def _mail(self, call: trypact.Call[dict[str, Any]], connection: Connection) -> Any:
        self.note(call)
        return {"sent": call.request, "after": str(call.decision)}


class Freeze:
    """Freezes an amount. The payload can make Try wait (`hold`) or return PENDING (`pending`)."""

    def __init__(self, bank: Bank) -> None:
        self._bank = bank

    def try_(self, call: trypact.Call[dict[str, Any]], connection: Connection) -> Any:
        self._bank.note(call)
        if call.request.get("hold"):
            self._bank.holding.set()
            self._bank.release.wait(SECONDS_MAX)
        if call.request.get("pending"):
            return trypact.PENDING
        amount = call.request["amount"]
        changed = connection.execute(
            text("UPDATE account SET free = free - :a, frozen = frozen + :a WHERE free >= :a"),
            {"a": amount},
        )
        if changed.rowcount == 0:
            raise trypact.Refuse(f"TOO_LITTLE: {amount} wanted")
        return {"frozen": amount}

    def confirm(self, call: trypact.Call[dict[str, Any]], connection: Connection) -> None:
        self._bank.note(call)
        amount = {"a": call.request["amount"]}
        connection.execute(text("UPDATE account SET frozen = frozen - :a"), amount)

    def cancel(self, call: trypact.Call[dict[str, Any]], connection: Connection) -> None:
        self._bank.note(call)
        if call.request.get("pending"):
            return
        amount = {"a": call.request["amount"]}
        change = text("UPDATE account SET free = free + :a, frozen = frozen - :a")
        connection.execute(change, amount)


class World:
    """A coordinator, which can be restarted on its port, and the bank."""

    def __init__(self, folder: Path) -> None:
        self.settings: dict[str, Any] = {
            "listen": free_address(),
            "journal": f"sqlite:///{folder / 'journal.db'}",
            **FAST,
        }
        self._running: contextlib.AsyncExitStack | None = None
        self.bank = Bank(sqlite_engine(folder / "bank.db"))
        self.coordinator: RunningServer | None = None

    @property
    def endpoint(self) -> str:
        """The coordinator's address, even while it is stopped."""
        return str(self.settings["listen"])

    async def start(self) -> None:
        self._running = contextlib.AsyncExitStack()
        settings = Settings(**self.settings)
        self.coordinator = await self._running.enter_async_context(running(settings))
        self.settings["listen"] = self.coordinator.address

    async def stop(self) -> None:
        if self._running is not None:
            await self._running.aclose()
            self._running = None

    async def until_branch(self, xid: str, branch_id: str, holds: Callable[[Branch], bool]) -> None:
        """Wait until the coordinator's state of a branch fulfils a condition."""
        assert self.coordinator is not None
        await self.coordinator.coordinator._driver.wait(
            xid, lambda tx: (branch := tx.branch(branch_id)) is not None and holds(branch)
        )

    async def skip_time(self, xid: str, seconds: float, monkeypatch: pytest.MonkeyPatch) -> None:
        """Set the journal's clock ahead of the real time, and fire the timer of a transaction.

        A short real deadline could pass before the step that a test needs.
        """
        assert self.coordinator is not None
        coordinator = self.coordinator.coordinator

        def ahead_us() -> int:
            return now_us() + round(seconds * 1_000_000)

        monkeypatch.setattr("trypact_coordinator.journal.sqlite.journal.wall_clock_us", ahead_us)
        coordinator.clock.observe(ahead_us())
        # After this read, an older reply of the journal cannot set the clock back.
        coordinator.clock.now()
        await coordinator._driver.request(xid, TimerFired())


@dataclasses.dataclass(frozen=True)
class Frozen:
    frozen: int


def freeze(amount: int, **fields: object) -> dict[str, object]:
    return {"amount": amount, **fields}


def rows(world: World) -> set[tuple[str, str]]:
    with world.bank.engine.connect() as connection:
        found = connection.execute(text("SELECT xid, status FROM trypact_fence WHERE xid <> ''"))
        return {(xid, status) for xid, status in found}

"""The limits that keep one caller from filling the audit log, on virtual time."""

import asyncio
import contextlib
import re
from collections.abc import Awaitable, Callable

import pytest
from msgspec.structs import replace
from trypact._shared.protocol.limits import (
    AUDIT_ADDRESSES_MAX,
    AUDITED_CALLS_MAX,
    AUDITED_CALLS_WITHOUT_EFFECT_MAX,
)
from trypact_coordinator.audit import AuditEntry
from trypact_coordinator.core.errors import InvalidArgument, NothingToChange, Overloaded
from trypact_coordinator.journal.memory import MemoryJournal
from trypact_coordinator.runtime.access.audit_log import INTERVAL_SECONDS, AuditLog
from trypact_coordinator.runtime.clock import JournalClock

from tests.coordinator.sim.runs import run_virtual

pytestmark = pytest.mark.long

EVE = AuditEntry(1, "eve", "pause", "x", token_id="e", peer="ipv4:10.0.0.1:1")
ADA = replace(EVE, actor="ada", token_id="a")
CALLS = 1_000


class Log(AuditLog):
    """An audit log in memory, with a method for each kind of call."""

    def __init__(self) -> None:
        self.journal = MemoryJournal()
        super().__init__(self.journal.audit, JournalClock(), 1)

    def entries(self, actor: str) -> list[AuditEntry]:
        return [row.entry for row in self.journal.store.audit if row.entry.actor == actor]

    async def denied(self, entry: AuditEntry) -> None:
        self.on_denied(replace(entry, result="denied"))

    async def refused(self, entry: AuditEntry) -> None:
        with contextlib.suppress(InvalidArgument):
            async with self.command(entry):
                raise InvalidArgument("reason", "is required")

    async def no_effect(self, entry: AuditEntry) -> None:
        with contextlib.suppress(NothingToChange):
            async with self.command(entry):
                raise NothingToChange

    async def effective(self, entry: AuditEntry) -> None:
        async with self.command(entry):
            await self.journal.audit.write(entry)


Call = Callable[[Log, AuditEntry], Awaitable[None]]


def run(scenario: Callable[[Log], Awaitable[None]]) -> None:
    async def with_log() -> None:
        log = Log()
        await log.journal.open("me")
        await scenario(log)

    run_virtual(with_log())


def calls_in(entries: list[AuditEntry]) -> int:
    counts = (re.match(r"the last of (\d+) calls", entry.detail) for entry in entries)
    return sum(int(count[1]) if count else 1 for count in counts)


@pytest.mark.parametrize("call", [Log.denied, Log.refused, Log.no_effect, Log.write_or_count])
def test_audit_log_counts_the_calls_without_an_effect_above_the_limit(call: Call) -> None:
    async def scenario(log: Log) -> None:
        for number in range(CALLS):
            target, peer = f"x{number % 50}", f"ipv4:10.0.{number}.1:1"
            await call(log, replace(EVE, target=target, peer=peer))
            await call(log, EVE)
        await call(log, ADA)
        await log.effective(replace(EVE, reason="behind the flood"))
        await asyncio.sleep(INTERVAL_SECONDS + 1)

        entries = log.entries("eve")
        assert len(entries) == AUDITED_CALLS_WITHOUT_EFFECT_MAX + 2
        assert calls_in(entries) == 2 * CALLS + 1
        assert len({entry.target for entry in entries}) >= AUDITED_CALLS_WITHOUT_EFFECT_MAX
        assert "behind the flood" in {entry.reason for entry in entries}
        assert len(log.entries("ada")) == 1

    run(scenario)


def test_audit_log_limits_the_callers_without_a_token_by_their_address() -> None:
    async def scenario(log: Log) -> None:
        for number in range(CALLS * 5):
            peer = f"ipv4:10.0.0.{number % 100}:{number}"
            await log.denied(replace(EVE, token_id="", target=str(number), peer=peer))
        await log.refused(replace(ADA, token_id="", client="socket", peer="unix:"))
        await log.close()

        entries = log.entries("eve")
        assert len(entries) == (AUDIT_ADDRESSES_MAX + 1) * (AUDITED_CALLS_WITHOUT_EFFECT_MAX + 1)
        assert calls_in(entries) == CALLS * 5
        assert [entry.detail[:6] for entry in log.entries("ada")] == ["reason"]

    run(scenario)


@pytest.mark.parametrize("call", [Log.write, Log.effective])
def test_audit_log_rejects_the_calls_that_need_a_row_above_the_limit(call: Call) -> None:
    async def scenario(log: Log) -> None:
        for _ in range(AUDITED_CALLS_MAX):
            await call(log, EVE)
        for _ in range(CALLS):
            with pytest.raises(Overloaded, match="limited to 300 calls a minute") as rejected:
                await call(log, EVE)
        await call(log, ADA)
        await call(log, replace(EVE, command="cancel"))
        await asyncio.sleep(rejected.value.retry_after_ms / 1000 + 0.001)
        await call(log, EVE)
        await log.close()

        refused = [entry for entry in log.entries("eve") if entry.result == "refused"]
        assert (len(refused), calls_in(refused)) == (2, CALLS)
        assert len(log.entries("eve")) == AUDITED_CALLS_MAX + 4

    run(scenario)


def test_audit_log_admits_a_command_on_any_number_of_transactions() -> None:
    async def scenario(log: Log) -> None:
        for number in range(2 * AUDITED_CALLS_MAX):
            await log.effective(replace(ADA, target=f"x{number}"))

        assert len(log.entries("ada")) == 2 * AUDITED_CALLS_MAX

    run(scenario)

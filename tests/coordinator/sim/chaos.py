"""Faults of whole processes, and operator commands, in the first phase of a run."""

import asyncio
import contextlib
from typing import TYPE_CHECKING

from msgspec.structs import replace
from trypact_coordinator.core.errors import CoordinatorError
from trypact_coordinator.core.events import (
    DecideCommand,
    OperatorCommand,
    PauseCommand,
    ResumeCommand,
    RetryCommand,
    SkipCommand,
)
from trypact_coordinator.core.transaction import SETTLED, Decision
from trypact_coordinator.testing.crashable_coordinator import CoordinatorCrashed

from tests.coordinator.sim.workload import SITES

if TYPE_CHECKING:
    from tests.coordinator.sim.simulation import Simulation

BUSY_US = 4_000_000


class Chaos:
    """The process faults and operator commands of one run."""

    def __init__(self, run: Simulation) -> None:
        self.run = run

    async def run_all(self) -> None:
        faults, actions = self.run.faults, []
        actions += [self._crash] * faults.crashes
        actions += [self._stop] * faults.stops
        actions += [self._take_over] * faults.takeovers
        actions += [self._crash_site] * faults.site_crashes
        actions += [self._jump_clock] * faults.clock_jumps
        actions += [self._operate] * self.run.rng.choice((0, 0, 2, 4))
        if self.run.poisoned:
            self.run.networks[self.run.poisoned].poisoned = True
        self.run.rng.shuffle(actions)
        self._cancelling_pivots = asyncio.ensure_future(self._cancel_pivots())
        for action in actions:
            await faults.pause(BUSY_US // (len(actions) + 1))
            await action()

    async def _crash(self) -> None:
        where = self.run.rng.choice(("event", "commit", "send"))
        if where == "event":
            self.run.crash_at_event = self.run.loop.events + self.run.rng.randint(1, 60)
        elif where == "commit":
            self.run.crash_at_commit = self.run.commits + self.run.rng.randint(1, 6)
        else:
            self.run.crash_at_send = self.run.sends + self.run.rng.randint(1, 6)

    async def _stop(self) -> None:
        """Stop a coordinator as SIGTERM does."""
        alive = [process for process in self.run.processes if process.alive]
        if not alive:
            return
        process, grace_ms = self.run.rng.choice(alive), self.run.rng.choice((0, 50, 1_000))
        self.run.note(f"{process.name}: stops, grace {grace_ms} ms")
        began_us = self.run.loop.now_us
        with contextlib.suppress(CoordinatorCrashed):
            await process.call(process.coordinator.stop(grace_ms))
        process.crash("after its stop")
        took_us = self.run.loop.now_us - began_us
        self.run.oracle.check(
            took_us < grace_ms * 1000 + 4_000_000, "L1", "the coordinator did not stop in time"
        )

    async def _take_over(self) -> None:
        """Start a second coordinator on the journal while the first one runs."""
        if any(process.alive for process in self.run.processes):
            self.run.note("a second coordinator takes over")
            await self.run.start_process()

    async def _crash_site(self) -> None:
        site = self.run.sites[self.run.rng.choice(SITES)]
        self.run.note(f"{site.name}: down")
        site.up = False
        self.run.loop.call_later(self.run.rng.randint(1, 800) / 1e3, self.run.revive, site)

    async def _jump_clock(self) -> None:
        jump = self.run.rng.choice((-1_500_000, -100_000, 100_000, 3_000_000))
        self.run.note(f"the database's clock jumps by {jump / 1e6:g} s")
        self.run.clock_offset += jump
        self.run.oracle.clock_set_back_us += max(0, -jump)
        self.run.oracle.clock_set_forward_us += max(0, jump)

    async def _operate(self) -> None:
        xid = self.run.rng.choice(self.run.jobs).spec.xid
        operator = {"actor": "ops", "reason": "chaos"}
        decision = self.run.rng.choice((Decision.CONFIRM, Decision.CANCEL))
        branch_ids = tuple(
            branch.spec.id
            for tx in self.run.rows()
            if tx.xid == xid and decision is Decision.CONFIRM
            for branch in tx.branches
            if not branch.spec.is_delivery
        )
        command = self.run.rng.choice(
            (
                PauseCommand(**operator),
                ResumeCommand(**operator),
                RetryCommand(**operator),
                DecideCommand(**operator, decision=decision, branch_ids=branch_ids),
                SkipCommand(**operator, branch_id="b0"),
            )
        )
        if isinstance(command, SkipCommand):
            for tx in self.run.rows():
                for branch in tx.branches:
                    if tx.decided and branch.state not in SETTLED:
                        xid, command = tx.xid, SkipCommand(**operator, branch_id=branch.spec.id)
            command = replace(command, journal_only=self.run.rng.random() < 0.3)
        if isinstance(command, DecideCommand) and decision is Decision.CANCEL:
            self.run.may_cancel(xid)
        await self._send_command(xid, command)

    async def _cancel_pivots(self) -> None:
        """Try to cancel transactions whose pivot was sent."""
        command = DecideCommand(actor="ops", reason="chaos", decision=Decision.CANCEL)
        while self.run.faults.enabled:
            sent = [tx.xid for tx in self.run.rows() if tx.pivot_sent]
            for xid in sent:
                await self._send_command(xid, command)
            if not sent:
                self.run.committed.clear()
                await self.run.committed.wait()
            await self.run.faults.pause(5_000)

    async def _send_command(self, xid: str, command: OperatorCommand) -> None:
        self.run.note(f"operator: {type(command).__name__} {xid}")
        try:
            process = self.run.process()
            await process.call(process.coordinator.operators.run_command(xid, command))
        except (CoordinatorCrashed, CoordinatorError) as error:
            self.run.note(f"operator: {type(error).__name__}")

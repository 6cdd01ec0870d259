"""Simulation of participants under seeded random faults.

    def test_no_stock_is_ever_lost():
        simulate(make_participants, make_transaction, seeds=100, checks=[stock_is_conserved])

Each seed is a separate run. It executes transactions under faults: lost, late and duplicate calls,
lost replies, and crashes of participants and of the coordinator. Then the faults stop, and every
transaction must close, either completely done or completely undone.
"""

import asyncio
import contextlib
import inspect
import operator
import os
import random
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from trypact._branch import Branch
from trypact._participant.participant import Participant
from trypact._shared.testing.calls import Call, NetworkError, Reply
from trypact._shared.text_files import read_variable
from trypact.errors import InvalidRequest, OutcomeUnknown, TransactionCancelled
from trypact.testing._atomicity import Check, assert_atomic
from trypact.testing._environment import Environment
from trypact.testing._faults import PARTICIPANT_CRASHED, retry_after
from trypact.testing._probes import Probe

MakeParticipants = Callable[[], "Iterable[Participant] | Awaitable[Iterable[Participant]]"]
MakeTransaction = Callable[[random.Random], Sequence[Branch]]

# Environment variable that replaces the seeds of every simulation.
SEED_VARIABLE = "TRYPACT_SEED"
# Longest delay of a late call or reply, in seconds.
_DELAY_S_MAX = 15.0
# Virtual seconds after which faults stop, so that every transaction can settle.
_FAULTS_S = 120
# Attempts of the client to get an unknown outcome.
_EXECUTE_ATTEMPTS_MAX = 10
# Virtual hours for all transactions to close after the faults have stopped.
_SETTLE_HOURS_MAX = 2.0
_CRASH = "participant crashed before its commit"
_FAULTS = ("call lost", "call delayed", "delivered twice", "reply lost", "RETRY", _CRASH)
_LOST = NetworkError("UNAVAILABLE: injected fault: call or reply lost")


class SimulationFailed(AssertionError):
    """A run failed. The message has the reason, the seed and a command to reproduce it."""

    def __init__(self, seed: int, reason: BaseException) -> None:
        self.seed = seed
        super().__init__(f"seed {seed}: {reason}\n\nreproduce with: {_reproduction(seed)}")


class SimulationResult(NamedTuple):
    """Totals of all runs. Check them in your test: runs without faults prove little."""

    runs: int
    confirmed: int
    cancelled: int
    # Crashes of the coordinator.
    crashes: int
    # Calls with an injected fault.
    faults: int
    virtual_seconds: float

    def plus(self, other: SimulationResult) -> SimulationResult:
        """Return the totals of this result and another result together."""
        return SimulationResult._make(map(operator.add, self, other, strict=True))


def simulate(
    make_participants: MakeParticipants,
    make_transaction: MakeTransaction,
    *,
    seeds: int | Iterable[int] = 100,
    transactions: int = 5,
    checks: Sequence[Check] = (),
    probes: Mapping[str, Probe] | None = None,
) -> SimulationResult:
    """Run random transactions under random faults, and require that each is atomic.

    Args:
        make_participants: returns new participants with fresh databases for each run; sync or
            async.
        make_transaction: returns the branches of a transaction. It must use the given random
            generator as its only source of randomness.
        seeds: the number of runs, or the seeds themselves. The environment variable TRYPACT_SEED
            overrides it.
        transactions: the number of concurrent transactions in each run.
        checks: functions that check the business state after each run; see `assert_atomic`.
        probes: functions that read the writes of actions; see `Environment`.

    Returns:
        The totals of all runs.

    Raises:
        SimulationFailed: a run fails. The message has a command that reproduces it.
        InvalidRequest: there are no seeds or no transactions, or an event loop is already running.

    >>> def order(rng):
    ...     return [tcc("inventory.reserve", {"pieces": rng.randint(1, 20)})]
    >>> result = simulate(lambda: [inventory], order, seeds=[17])
    >>> result.confirmed + result.cancelled
    5
    """
    selected = _selected_seeds(seeds)
    if transactions < 1:
        raise InvalidRequest(f"transactions must be at least 1, got {transactions}")
    with contextlib.suppress(RuntimeError):
        asyncio.get_running_loop()
        raise InvalidRequest(
            "simulate must be called from a sync function, "
            "because each run needs its own event loop"
        )
    total = SimulationResult(0, 0, 0, 0, 0, 0.0)
    for seed in selected:
        try:
            run = asyncio.run(
                _run(seed, make_participants, make_transaction, transactions, checks, probes)
            )
        except Exception as error:  # any error needs its seed
            raise SimulationFailed(seed, error) from error
        total = total.plus(run)
    return total


def _selected_seeds(seeds: int | Iterable[int]) -> Sequence[int]:
    """Return the seed of the environment variable, or the given ones."""
    override = read_variable(SEED_VARIABLE)
    if override and not override.isdecimal():
        raise InvalidRequest(f"{SEED_VARIABLE} must be a whole number, got {override!r}")
    if override:
        return [int(override)]
    selected = range(1, seeds + 1) if isinstance(seeds, int) else list(seeds)
    if not selected:
        raise InvalidRequest(f"seeds must select at least one run, got {seeds!r}")
    return selected


async def _run(
    seed: int,
    make_participants: MakeParticipants,
    make_transaction: MakeTransaction,
    transactions: int,
    checks: Sequence[Check],
    probes: Mapping[str, Probe] | None,
) -> SimulationResult:
    rng = random.Random(seed)  # noqa: S311 - not a secret
    result = make_participants()
    participants = await result if inspect.isawaitable(result) else result
    async with FaultInjector(participants, seed, probes=probes) as env:
        branches_of = [make_transaction(rng) for _ in range(transactions)]
        clients = [
            _execute_until_known(env, f"x{number}", branches, rng.choice((3.0, 20.0, 60.0)))
            for number, branches in enumerate(branches_of)
        ]
        outcomes = await asyncio.gather(*clients)
        await env.stop_faults()
        await assert_atomic(env, *checks, hours=_SETTLE_HOURS_MAX)
        return SimulationResult(
            runs=1,
            confirmed=outcomes.count("confirmed"),
            cancelled=outcomes.count("cancelled"),
            crashes=env.crashes,
            faults=env.injected_faults,
            virtual_seconds=env.elapsed,
        )


async def _execute_until_known(
    env: Environment, xid: str, branches: Sequence[Branch], timeout: float
) -> str:
    """Execute a transaction, and retry it while its outcome is unknown."""
    for _ in range(_EXECUTE_ATTEMPTS_MAX):
        with contextlib.suppress(OutcomeUnknown):
            try:
                await env.execute("simulated", branches, xid=xid, timeout=timeout)
            except TransactionCancelled:
                return "cancelled"
            return "confirmed"
    return "unknown"


class FaultInjector(Environment):
    """An environment with random faults, until `stop_faults` or the end of `_FAULTS_S`.

    Args:
        participants: see `Environment`.
        seed: determines the faults.
        levels: probabilities of which each run has one, for each of its kinds of faults.
        probes: see `Environment`.
        participant: see `Environment`.
    """

    def __init__(
        self,
        participants: Iterable[Participant],
        seed: int,
        levels: Sequence[float] = (0.0, 0.05, 0.15, 0.3),
        probes: Mapping[str, Probe] | None = None,
        participant: Participant | None = None,
    ) -> None:
        super().__init__(participants, seed=seed, probes=probes, participant=participant)
        self._rng = rng = random.Random(seed + 1)  # noqa: S311 - not a secret
        self._faults_until_s = _FAULTS_S
        # Probabilities of each fault.
        level = rng.choice(levels)
        self._probabilities = {fault: level * rng.choice((0, 1, 1, 2)) for fault in _FAULTS}
        self._latency_s = rng.choice((0.0002, 0.002, 0.05))
        self._crashes_left = rng.choice((0, 0, 1, 2, 4))
        self._crash_at_event = 0
        self._late_calls: set[asyncio.Task[None]] = set()
        self._restarter: asyncio.Task[None] | None = None
        self.crashes = 0
        self.injected_faults = 0

    async def _start(self) -> None:
        await super()._start()
        if self._restarter is None:
            self._restarter = asyncio.create_task(self._restart_after_crashes())
        self._schedule_crash()

    async def _restart_after_crashes(self) -> None:
        """Restart the coordinator after each crash, with a random delay."""
        while True:
            await self._coordinator.wait_crashed()
            await self._sleep_up_to(2.0)
            await self._start()

    def _schedule_crash(self) -> None:
        """Choose the event before which the coordinator crashes next."""
        self._crash_at_event = 0
        if self._faults_active and self._crashes_left:
            self._crashes_left -= 1
            self._crash_at_event = self._bridge.loop.events + self._rng.randint(1, 400)

    def _before_event(self) -> None:
        if self._crash_at_event and self._bridge.loop.events >= self._crash_at_event:
            self._crash_at_event = 0
            self.crashes += 1
            self._coordinator.crash(f"before event {self._bridge.loop.events}")

    async def stop_faults(self) -> None:
        """Stop injecting faults, and wait until a coordinator runs."""
        self._faults_until_s = self._crash_at_event = 0
        while not self.running:
            await self.advance(seconds=1)

    async def _serve(self, call: Call) -> Reply:
        """Deliver a call and its reply, with random delays and faults."""
        deliver = super()._serve
        if self._inject(call, "delivered twice"):
            self._deliver_late(call, deliver)
        if self._inject(call, "call lost"):
            return _LOST
        if self._inject(call, "call delayed"):
            self._deliver_late(call, deliver)
            await self._sleep_up_to(_DELAY_S_MAX)
            return _LOST
        if self._inject(call, "RETRY"):
            return retry_after(self._rng.choice((0, 5, 300)))
        await self._sleep_up_to(self._latency_s)
        if self._inject(call, _CRASH):
            await self._deliver(call, crash=True)
            return PARTICIPANT_CRASHED
        answer = await deliver(call)
        await self._sleep_up_to(self._latency_s)
        if self._inject(call, "reply lost"):
            await self._sleep_up_to(_DELAY_S_MAX)
            return _LOST
        return answer

    def _deliver_late(self, call: Call, deliver: Callable[[Call], Awaitable[Reply]]) -> None:
        async def later() -> None:
            await self._sleep_up_to(_DELAY_S_MAX)
            await deliver(call)

        task = asyncio.create_task(later())
        self._late_calls.add(task)
        task.add_done_callback(self._late_calls.discard)

    @property
    def _faults_active(self) -> bool:
        return self.elapsed < self._faults_until_s

    def _inject(self, call: Call, fault: str) -> bool:
        """Return whether to inject a fault into a call, and record it."""
        injected = self._faults_active and self._rng.random() < self._probabilities[fault]
        if injected:
            self.injected_faults += 1
            self.history.record_fault(call, fault)
        return injected

    async def _sleep_up_to(self, seconds: float) -> None:
        await asyncio.sleep(self._rng.uniform(0, seconds))


def _reproduction(seed: int) -> str:
    test = os.environ.get("PYTEST_CURRENT_TEST", "").rpartition(" (")[0]
    if test:
        return f"{SEED_VARIABLE}={seed} pytest '{test}'"
    return f"simulate(..., seeds=[{seed}]), or {SEED_VARIABLE}={seed} in the environment"

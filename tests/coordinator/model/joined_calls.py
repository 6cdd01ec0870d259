"""A model of services that call services, around the real `step` function and the real codec.

It checks invariants I13 and I14 without reading a receipt: a Commit is accepted only if the
branches are exactly the work of the order, each once. The environment:

* runs: the initiator's block runs several times, and each delivery of a call starts a run of the
  called service. Each run takes any variant of its block, so that the ids of its calls can shift;
* time: the steps of all runs interleave in any order. This includes a request that arrives late or
  never, and a run that crashes, because such a run takes no further step;
* network: a call is delivered twice, or a reply of the coordinator is lost and the run retries
  its request;
* gateways and error handlers: a caller gets a success or an error at any moment, whatever the
  service has done by then or does afterwards. The service's own response is lost;
* circuit breakers: a call is skipped, and its run continues without a trace of it;
* coordinator: it crashes at any moment, and a new one recovers from the last forced record.

Participants answer OK at once and nothing cancels the transaction, because `protocol` covers both.
A failed run thus loses its Rollback, which is the worst case for the runs that follow.
"""

from collections.abc import Iterator
from functools import cache
from itertools import combinations_with_replacement
from typing import NamedTuple

from msgspec.structs import astuple, replace
from trypact_coordinator.core import step as core
from trypact_coordinator.core.errors import (
    AlreadyConfirmed,
    CallerError,
    CallNotJoined,
    ParticipantMissing,
)
from trypact_coordinator.core.events import Answered, Event, Ok, Recovered, Registered
from trypact_coordinator.core.transaction import BranchSpec, Kind, Spec, State, Transaction
from trypact_coordinator.journal import codec

from tests.coordinator.model.world import DEADLINE_TICKS, NOW, POLICY, Violation
from tests.coordinator.sim.services import ACTIONS, Call, Reserve, Run, Service, work_of


class Journaled(NamedTuple):
    """The transaction in the coordinator's memory, and its last forced record."""

    tx: Transaction
    durable: Transaction


class Process(NamedTuple):
    """A run that has not ended."""

    run: Run
    # The name of the run that has sent the call; empty for the initiator.
    caller: str = ""
    awaits_response: bool = False


class World(NamedTuple):
    """One state of the model."""

    coordinator: Journaled
    # Sorted by the names of their runs.
    processes: tuple[Process, ...] = ()
    initiator_runs: int = 0
    duplicates: int = 0


Transitions = Iterator[tuple[str, World]]


class JoinedCallsModel:
    """The next-state relation and the invariants. An instance serves one exploration.

    Args:
        order: the initiator.
        runs: the number of runs of the initiator.
        duplicates: the number of calls that are delivered twice.
        has_gateways: whether a caller can get another response than that of the service.
        must_confirm: whether each rejection of a run is a violation.
    """

    def __init__(
        self,
        order: Service,
        *,
        runs: int = 1,
        duplicates: int = 0,
        has_gateways: bool = True,
        must_confirm: bool = False,
    ) -> None:
        self.order = order
        self.runs = runs
        self.duplicates = duplicates
        self.has_gateways = has_gateways
        self.must_confirm = must_confirm
        # The initiator's runs that get a Confirm in at least one state.
        self.confirmed_runs: set[str] = set()
        # Many states differ only in their runs. The cache ends with the instance, because tests
        # plant bugs in the core.
        self._stepped = cache(_stepped)

    def start(self) -> World:
        spec = Spec("x", "order", DEADLINE_TICKS, b"", interactive=True)
        tx = _normalized(core.begin(spec, (), NOW, 1, POLICY).transaction)
        return World(Journaled(tx, tx))

    # ------------------------------------------------------------ next states

    def successors(self, world: World) -> Transitions:
        for process in world.processes:
            yield from self._steps(world, process)
            if process.awaits_response and self.has_gateways:
                yield from self._gateway_responses(world, process)
        if world.initiator_runs < self.runs:
            yield from self._new_runs(world)
        durable = world.coordinator.durable
        recovered = self._stepped(Journaled(durable, durable), Recovered(1))
        yield "the coordinator crashes and recovers", world._replace(coordinator=recovered)

    def _new_runs(self, world: World) -> Transitions:
        number = world.initiator_runs + 1
        for variant, steps in enumerate(self.order.variants):
            run = Run(f"run{number}", steps)
            started = _with(world._replace(initiator_runs=number), Process(run))
            yield f"{run.name} starts with variant {variant}", started

    def _steps(self, world: World, process: Process) -> Transitions:
        """Take the next step of a run. The first transition is that without a fault."""
        if process.awaits_response:
            return
        run = process.run
        match run.steps:
            case (Call(service), *_):
                yield from self._calls(world, process, service)
                if run.next_call.has_breaker:
                    skipped = _with(world, process._replace(run=run.after_skip()))
                    yield f"a breaker of {run.name} skips {service.name}", skipped
            case (Reserve(work), *_):
                branch = BranchSpec(run.id_of(work), Kind.TCC, ACTIONS[work])
                label = f"{run.name} tries {branch.id}"
                yield from self._requests(world, process, Registered(branch), label)
            case _:
                ends = f"ends {run.call_id}" if run.call_id else "commits"
                label = f"{run.name} {ends} with the calls {list(run.call_ids)}"
                yield from self._requests(world, process, run.last_request(), label)

    def _calls(self, world: World, process: Process, service: Service) -> Transitions:
        run = process.run
        label = f"{run.name} sends {run.next_call_id} to {service.name}"
        if not service.joins:
            answered = Process(run.after_success(is_false=True), process.caller)
            yield f"{label}, which responds without joining", _with(world, answered)
            return
        waiting = _with(world, process._replace(awaits_response=True))
        for count in (1, 2) if world.duplicates < self.duplicates else (1,):
            for variants in combinations_with_replacement(range(len(service.variants)), count):
                sent = waiting._replace(duplicates=world.duplicates + count - 1)
                for letter, variant in zip("ab", variants, strict=False):
                    name = f"{run.name}.{run.calls_made + 1}{letter}"
                    delivery = run.delivery(name, service.variants[variant])
                    sent = _with(sent, Process(delivery, run.name))
                yield f"{label}, which runs the variants {list(variants)}", sent

    def _requests(self, world: World, process: Process, event: Event, label: str) -> Transitions:
        """Send a request to the coordinator, and continue the run with the reply."""
        run = process.run
        try:
            stepped = world._replace(coordinator=self._stepped(world.coordinator, event))
        except CallerError as error:
            self._check_rejection(run, error, label)
            yield f"{label}: {error.reason}", _failed(world, process)
            return
        if isinstance(event, Registered):
            yield label, _with(stepped, process._replace(run=run.after_try(event.branch.id)))
        elif run.call_id:
            yield label, _finished(stepped, process)
        else:
            self._check_commit(run, stepped.coordinator.durable, label)
            yield label, _without(stepped, process)
        yield f"{label}; the reply is lost", stepped

    def _gateway_responses(self, world: World, process: Process) -> Transitions:
        run = process.run
        label = f"a gateway responds to {run.next_call_id} of {run.name}"
        answered = Process(run.after_success(is_false=True), process.caller)
        yield f"{label} with a success", _with(world, answered)
        yield f"{label} with an error", _after_error(world, process)

    # ------------------------------------------------------------ invariants

    def _check_commit(self, run: Run, durable: Transaction, label: str) -> None:
        work = work_of(durable)
        if work != self.order.work:
            raise Violation(f"{self._describe_wrong(work)}, when {label}")
        if durable.state not in (State.CONFIRMING, State.CONFIRMED):
            raise Violation(f"I3: the Confirm is not durable, when {label}")
        self.confirmed_runs.add(run.name)

    def _check_rejection(self, run: Run, error: CallerError, label: str) -> None:
        lacks_evidence = isinstance(error, CallNotJoined | ParticipantMissing | AlreadyConfirmed)
        if lacks_evidence and run.is_complete:
            raise Violation(f"receipts: {label} and fails, although its services have finished")
        if self.must_confirm:
            raise Violation(f"a valid run is rejected, when {label}: {error}")

    def check(self, world: World) -> None:
        """Raise Violation if a confirmed transaction has other work than that of the order."""
        tx = world.coordinator.tx
        if tx.state is State.CONFIRMED and work_of(tx) != self.order.work:
            raise Violation(self._describe_wrong(work_of(tx)))

    def _describe_wrong(self, work: list[str]) -> str:
        return f"{self.order.invariant}: {self.order.work} was confirmed with {work}"

    def closes(self, world: World) -> bool:
        """Whether all runs end without further faults, with a Confirm if that is required."""
        while world.processes:
            steps = (to for each in world.processes for _, to in self._steps(world, each))
            following = next(steps, None)
            if following is None:
                return False
            world = following
        is_required = self.must_confirm and world.initiator_runs > 0
        return not is_required or world.coordinator.tx.state is State.CONFIRMED


# ---------------------------------------------------------------- the coordinator


def _stepped(before: Journaled, event: Event) -> Journaled:
    """Apply an event, and then the OK to each resulting call. Raises CallerError."""
    tx, durable = before
    events = [event]
    while events:
        result = core.step(tx, events.pop(0), NOW, POLICY)
        tx = result.transaction
        if result.record is not None and result.record.forced:
            durable = codec.decode(tx.xid, codec.encode_spec(tx), codec.encode_progress(tx))
        events += [Answered(c.branch_id, c.operation, c.attempt, Ok()) for c in result.calls]
    return Journaled(_normalized(tx), _normalized(durable))


def _normalized(tx: Transaction) -> Transaction:
    """Remove differences without influence on the future, such as the order of the receipts."""
    branches = [replace(branch, attempt=1, try_may_run_until=0) for branch in tx.branches]
    return replace(
        tx,
        branches=tuple(sorted(branches, key=lambda branch: branch.spec.id)),
        ended_calls=tuple(sorted(tx.ended_calls)),
        receipts=tuple(sorted(tx.receipts, key=astuple)),
        # Without any entry, a transaction without branches would count as pruned.
        timeline=tx.timeline[:1],
        recovered=False,
        version=0,
    )


# ---------------------------------------------------------------- the runs


def _with(world: World, process: Process) -> World:
    """Add a process, or replace the process of the same run."""
    processes = (*_without(world, process).processes, process)
    return world._replace(processes=tuple(sorted(processes, key=lambda each: each.run.name)))


def _without(world: World, process: Process) -> World:
    others = (each for each in world.processes if each.run.name != process.run.name)
    return world._replace(processes=tuple(others))


def _waiting_caller(world: World, process: Process) -> Process | None:
    """Return the caller of a run, unless it has ended or has received another response."""
    for each in world.processes:
        is_caller = each.run.name == process.caller and each.awaits_response
        if is_caller and each.run.next_call_id == process.run.call_id:
            return each
    return None


def _finished(world: World, process: Process) -> World:
    """End the run of a joined service, which responds with a success."""
    world = _without(world, process)
    caller = _waiting_caller(world, process)
    if caller is None:
        return world
    return _with(world, Process(caller.run.after_success(is_false=False), caller.caller))


def _failed(world: World, process: Process) -> World:
    """End a run with an error, which is also its response."""
    world = _without(world, process)
    caller = _waiting_caller(world, process)
    return world if caller is None else _after_error(world, caller)


def _after_error(world: World, process: Process) -> World:
    """Continue a run that has received an error response."""
    run = process.run.after_error()
    if run is None:
        return _failed(world, process)
    return _with(world, Process(run, process.caller))

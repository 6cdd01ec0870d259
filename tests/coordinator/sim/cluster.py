"""Several coordinators on one journal, with paused processes and network partitions.

A client sends each request to any coordinator, which forwards it to the holder of the transaction,
as the gRPC services do.
"""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import count
from typing import Any

from msgspec.structs import replace
from trypact_coordinator.core.errors import HeldElsewhere, JournalUnavailable, NotReady
from trypact_coordinator.core.events import Answer
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.ports import (
    AppendResult,
    Health,
    Heartbeat,
    InstanceChanges,
    Member,
    Write,
    WriteStatus,
)
from trypact_coordinator.runtime.cluster.step_down import FlapDamping
from trypact_coordinator.runtime.jobs import Stage
from trypact_coordinator.testing.crashable_coordinator import (
    CoordinatorCrashed,
    CrashableCoordinator,
)

from tests.coordinator.sim.faults import FaultyJournal, Network
from tests.coordinator.sim.process import SETTINGS, Process
from tests.coordinator.sim.simulation import Simulation
from tests.support.shared_store import MemoryCluster

LEASE_MS = 300
CLUSTER_SETTINGS = replace(SETTINGS, lease_ms=LEASE_MS)
# High, because a run contains few takeovers.
_TAKEOVER_REPLY_LOST = 0.3
# A client tries another coordinator after this time.
_CLIENT_TIMEOUT_S = 1.0
# The longest time without a coordinator that drives the transactions of a shard.
WITHOUT_HOLDER_US_MAX = 5_000_000


class Gate:
    """Delays data while it is closed."""

    def __init__(self) -> None:
        self._opened = asyncio.Event()
        self._opened.set()

    @property
    def is_open(self) -> bool:
        return self._opened.is_set()

    def close(self) -> None:
        self._opened.clear()

    def open(self) -> None:
        self._opened.set()

    async def passed(self) -> None:
        """Wait until the gate is open."""
        await self._opened.wait()


class ClusterJournal(FaultyJournal):
    """A journal that several coordinators use. All its statements can be delayed or fail."""

    gate: Gate
    # Closed while batches fail, although heartbeats are written.
    writes: Gate
    # Closed while the table of transactions is locked.
    table: Gate
    cluster: FaultyCluster
    # The time of a commit, and the number of commits that lock the lease meanwhile.
    commit_s = 0.0
    commits = 0

    async def commit_slowly(self) -> None:
        if self.commit_s:
            self.commits += 1
            try:
                await asyncio.sleep(self.commit_s)
            finally:
                self.commits -= 1

    def _apply(self, write: Write) -> WriteStatus:
        is_locked = self.faults.happens(self.faults.append_fails / 4)
        return WriteStatus.LOCKED if is_locked else super()._apply(write)

    async def append(self, batch: Sequence[Write]) -> AppendResult:
        await self.table.passed()
        await self.commit_slowly()
        if not self.writes.is_open:
            await self.check_alive()
            raise JournalUnavailable("permission denied")
        return await super().append(batch)

    async def check_alive(self) -> None:
        """Also waits during a partition from the database."""
        await super().check_alive()
        await self.gate.passed()
        await super().check_alive()


class FaultyCluster(MemoryCluster):
    """Leases and takeovers that are delayed or fail, and whose replies are lost."""

    _journal: ClusterJournal
    # The start of the last heartbeat or read that has found the lease, in virtual microseconds.
    renewed_us = 0
    processes: Sequence[ClusterProcess]

    async def renew(self, health: Health | None = None) -> Sequence[Member]:
        started_us = round(asyncio.get_running_loop().time() * 1e6)
        await self._journal._read()
        await self._journal.commit_slowly()
        members = await super().renew(health)
        await self._reply()
        self.renewed_us = max(self.renewed_us, started_us)
        return members

    async def read_members(self) -> Sequence[Member]:
        started_us = round(asyncio.get_running_loop().time() * 1e6)
        await self._journal.check_alive()
        if self._journal.epoch in self._store.members:
            self.renewed_us = max(self.renewed_us, started_us)
        return await super().read_members()

    async def exchange_instances(self, received: Sequence[Heartbeat]) -> InstanceChanges:
        await self._journal.check_alive()
        return await super().exchange_instances(received)

    async def end_lease(self, member: Member) -> bool:
        await self._journal._read()
        if any(each.journal.commits for each in self.processes if each.epoch == member.epoch):
            return False
        has_ended = await super().end_lease(member)
        await self._reply()
        return has_ended

    async def take_over(self, limit: int) -> Sequence[int]:
        journal = self._journal
        await journal._read()
        if journal.epoch in self._store.members and journal.faults.happens(_TAKEOVER_REPLY_LOST):
            self._store.take_over(journal.epoch, limit)
            raise JournalUnavailable("the reply was lost")
        return await super().take_over(limit)

    async def _reply(self) -> None:
        """Return a reply, or lose it."""
        await self._journal.check_alive()
        faults = self._journal.faults
        if faults.happens(faults.append_reply_lost):
            raise JournalUnavailable("the reply was lost")


class Endpoints(dict[str, Callable[[Call], Awaitable[Answer]]]):
    """The participants of one coordinator. Their health checks fail during a partition."""

    is_reachable: Callable[[str], bool]

    def __contains__(self, site: object) -> bool:
        return self.is_reachable(str(site))


class ClusterProcess(Process):
    """A coordinator process with partitions from the database, participants and clients."""

    journal: ClusterJournal

    def __init__(self, run: ClusterSimulation, name: str) -> None:
        self.database, self.participants, self.clients = Gate(), Gate(), Gate()
        journal = ClusterJournal(run.oracle, run.faults, run.crash_at)
        journal.gate, journal.cluster = self.database, FaultyCluster(journal)
        journal.cluster.processes = run.processes
        # The partitions of a host outlast its processes.
        self.host = host = run.free_host()
        journal.writes, journal.table = run.writes[host], run.table
        self._routes = {site: run.routes[host, site] for site in run.networks}
        networks = Endpoints({site: self._delayed(each) for site, each in run.networks.items()})
        networks.is_reachable = lambda site: (
            self.participants.is_open and self._routes[site].is_open
        )
        self._unreachable = run.unreachable.pop(host, ())
        self._damping = run.damping[host]
        fence_handlers = {site: each.call_fence for site, each in run.networks.items()}
        super().__init__(
            name,
            run.loop,
            journal,
            networks,
            run.rng,
            run.note,
            run.sent,
            run.settings,
            fence_handlers,
            run.policy,
        )

    async def start(self) -> bool:
        """Start the coordinator, and check its readiness as its server does."""
        has_started = await super().start()
        if has_started:
            self.coordinator.readiness.inherit(self._unreachable, self._damping)
            self.coordinator.readiness.start(self._on_readiness)
            stop = self.coordinator.jobs.stop
            self.crashed.add_done_callback(lambda _: self.loop.create_task(stop(Stage.SERVER)))
        return has_started

    async def _on_readiness(self) -> None:
        self.trace(f"{self.name} {self.coordinator.readiness.problem or 'is ready again'}")

    @property
    def is_ready(self) -> bool:
        return self.alive and bool(self.epoch) and not self.coordinator.readiness.problem

    @property
    def has_stepped_down(self) -> bool:
        fatal = self.coordinator.fatal
        return fatal.done() and isinstance(fatal.result(), NotReady)

    async def serve(self, method: str, *arguments: Any, **named: Any) -> Any:
        """Process a request as the gRPC server does."""
        coordinator = self.coordinator
        others = {"run_command": coordinator.operators, "register": coordinator.registration}
        api = others.get(method, coordinator.initiators)
        async with coordinator.readiness.request():
            return await getattr(api, method)(*arguments, **named)

    @property
    def gates(self) -> tuple[Gate, ...]:
        return self.database, self.participants, self.clients

    @property
    def epoch(self) -> int:
        term = self.coordinator.term
        return term.epoch if term is not None else 0

    def _delayed(self, network: Network) -> Callable[[Call], Awaitable[Answer]]:
        async def send(call: Call) -> Answer:
            await self.participants.passed()
            await self._routes[network.site.name].passed()
            answer = await network(call)
            await self.participants.passed()
            return answer

        return send


class HostDamping(FlapDamping):
    """The handovers of one host, on the loop's clock.

    The terms of a real process share a clock, but each simulated term has its own random origin.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__()
        self._now = loop.time

    def on_handover(self, credential: str, now: float) -> None:
        super().on_handover(credential, self._now())

    def is_damped(self, credential: str, now: float) -> bool:
        return super().is_damped(credential, self._now())


class ClientConnection:
    """A client's connection to one coordinator, which forwards requests to the holder.

    It has the methods of `Process` that clients of the simulation use.
    """

    def __init__(self, run: ClusterSimulation, process: ClusterProcess) -> None:
        self._run = run
        self._process = process
        self.name = process.name
        self.coordinator: Any = self
        self.initiators = self.operators = self.registration = self

    async def call(self, request: Awaitable[Any]) -> Any:
        return await request

    def __getattr__(self, method: str) -> Callable[..., Awaitable[Any]]:
        return partial(self._request, method)

    async def _request(self, method: str, *arguments: Any, **named: Any) -> Any:
        async def send(process: ClusterProcess) -> Any:
            await process.clients.passed()
            answer = await process.call(process.serve(method, *arguments, **named))
            await process.clients.passed()
            return answer

        try:
            async with asyncio.timeout(_CLIENT_TIMEOUT_S):
                try:
                    return await send(self._process)
                except HeldElsewhere as held:
                    holder = self._run.holder_at(held.address)
                    if holder is None:
                        raise
                    self._run.note(f"{self.name} forwards {method} to {holder.name}")
                    await self._run.link(self._process, holder).passed()
                    return await send(holder)
        except (TimeoutError, HeldElsewhere, NotReady) as error:
            # The client retries the request, possibly at another coordinator.
            raise CoordinatorCrashed from error


class ClusterSimulation(Simulation):
    """The run of one seed with several coordinators."""

    option = " --cluster"
    settings = CLUSTER_SETTINGS
    coordinators = 3
    processes: list[ClusterProcess]

    def __init__(self, seed: int, jobs: int = 7, fault_rate: float | None = None) -> None:
        super().__init__(seed, jobs, fault_rate)
        # The connections between two coordinators, by their names.
        self._links: dict[frozenset[str], Gate] = defaultdict(Gate)
        # From a host to a participant, and for the batches of a host.
        self.routes: dict[tuple[int, str], Gate] = defaultdict(Gate)
        self.writes: dict[int, Gate] = defaultdict(Gate)
        self.table = Gate()
        # Host -> the participants because of which its last coordinator has stepped down.
        self.unreachable: dict[int, Sequence[str]] = {}
        self.damping: dict[int, FlapDamping] = defaultdict(partial(HostDamping, self.loop))
        # Shard -> the first time without a coordinator that drives its transactions.
        self._without_holder_since: dict[int, int] = {}

    async def start_process(self) -> None:
        self.started += 1
        process = ClusterProcess(self, f"c{self.started}")
        self.processes.append(process)
        process.crashed.add_done_callback(partial(self._on_end, process))
        await process.start()

    async def _supervise(self) -> None:
        while True:
            while len([process for process in self.processes if process.alive]) < self.coordinators:
                await self.start_process()
            await self.faults.pause(self.rng.choice((10_000, 300_000, 1_500_000)))

    def free_host(self) -> int:
        """Return the lowest number of a host without a running coordinator."""
        used = {process.host for process in self.processes if process.alive}
        return next(host for host in count() if host not in used)

    def _on_end(self, process: ClusterProcess, _: object) -> None:
        if process.has_stepped_down:
            self.unreachable[process.host] = process.coordinator.readiness.health().unreachable

    def connect(self, process: ClusterProcess) -> Any:
        return ClientConnection(self, process)

    def holder_at(self, address: str) -> ClusterProcess | None:
        """Return the coordinator that a peer reaches at an address."""
        alive = (process for process in self.processes if process.alive)
        return next((process for process in alive if process.name == address), None)

    def link(self, process: ClusterProcess, other: ClusterProcess) -> Gate:
        """Return the connection between two coordinators."""
        return self._links[frozenset((process.name, other.name))]

    def sent(self, process: CrashableCoordinator, call: Call) -> None:
        """Check that a coordinator without acknowledged heartbeats sends no calls."""
        assert isinstance(process, ClusterProcess)
        if renewed_us := process.journal.cluster.renewed_us:
            waited_us = self.loop.now_us - renewed_us
            message = f"{process.name} sent a call {waited_us} us after its last heartbeat"
            self.oracle.check(waited_us <= 1000 * LEASE_MS, "lease", message)
        super().sent(process, call)

    # ------------------------------------------------------------ faults

    async def _inject_faults(self) -> None:
        partitions = asyncio.ensure_future(self._partition())
        await super()._inject_faults()
        partitions.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await partitions

    async def _partition(self) -> None:
        """Pause processes and partition networks, for shorter and longer times than a lease."""
        while True:
            await self.faults.pause(1_000_000)
            process = self.rng.choice(self.processes)
            links = tuple(self.link(process, other) for other in self.processes)
            single = (*process.gates, process.journal.writes)
            gates = self.rng.choice((process.gates, links, *((gate,) for gate in single)))
            seconds = self.rng.choice((0.1, 0.5, 1.5)) * 2 * self.rng.random()
            peers = "coordinators" if gates is links else f"{len(gates)} networks"
            self.note(f"{process.name}: partition from {peers} for {seconds:.3f} s")
            for gate in gates:
                gate.close()
            self.loop.call_later(seconds, self._end_partition, process, gates)

    def _end_partition(self, process: ClusterProcess, gates: Sequence[Gate]) -> None:
        self.note(f"{process.name}: end of a partition")
        for gate in gates:
            gate.open()

    # ------------------------------------------------------------ invariants

    def _check_bounds(self) -> None:
        super()._check_bounds()
        self._check_single_driver()
        self._check_shard_holders()
        self._check_readiness()

    def _check_readiness(self) -> None:
        """Check that a coordinator without acknowledged heartbeats serves no requests."""
        for process in self.processes:
            # During a shutdown, a server reports NOT_SERVING and no longer checks its readiness.
            is_ready = process.is_ready and not process.coordinator.starter.is_stopping
            # A lone coordinator stays ready until its heartbeat fails.
            is_ready &= process.coordinator.membership.has_others()
            if is_ready and (renewed_us := process.journal.cluster.renewed_us):
                waited_us = self.loop.now_us - renewed_us
                message = f"{process.name} is ready {waited_us} us after its last heartbeat"
                self.oracle.check(waited_us <= 1200 * LEASE_MS, "ready", message)

    def _check_single_driver(self) -> None:
        """Check I7: coordinators with a lease drive only open transactions of their shards."""
        for process in self.processes:
            if not process.alive or process.epoch not in self.store.members:
                continue
            for xid, shard in self.store.shard_of.items():
                active = process.coordinator._driver.peek(xid)
                # A shard is deleted when all its transactions are closed.
                holder = self.store.shards.get(shard, process.epoch)
                drives = active is not None and holder != process.epoch
                self.oracle.check(not drives, "I7", f"{process.name} drives {xid} of {holder}")

    def _check_shard_holders(self) -> None:
        """Check L5: a connected coordinator drives the transactions of each shard."""
        serving = {
            process.epoch
            for process in self.processes
            if process.alive and process.database.is_open and process.epoch in self.store.members
        }
        without_holder = {
            shard for shard, holder in self.store.shards.items() if holder not in serving
        }
        if not serving:
            without_holder.clear()
        now = self.loop.now_us
        self._without_holder_since = {
            s: self._without_holder_since.get(s, now) for s in sorted(without_holder)
        }
        for shard, since in self._without_holder_since.items():
            waited_us = now - since
            self.oracle.check(
                waited_us < WITHOUT_HOLDER_US_MAX,
                "L5",
                f"shard {shard} has no holder for {waited_us} us",
            )

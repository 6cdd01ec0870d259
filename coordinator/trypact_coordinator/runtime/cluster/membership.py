"""Renews this coordinator's lease on the journal, and takes over the work of failed coordinators.

The transactions of a journal are divided into shards. A new transaction belongs to a shard of the
coordinator that starts it, and stays there. A shard moves only when its coordinator has no lease
any more. Without a lease that coordinator writes nothing, so at most one drives a transaction.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from trypact_coordinator.core.errors import JournalError, JournalUnavailable
from trypact_coordinator.logs import Logger
from trypact_coordinator.ports import Cluster, Health, Member, Term
from trypact_coordinator.runtime.cluster.failure_detector import FailureDetector
from trypact_coordinator.runtime.settings import RuntimeSettings

log = Logger(__name__)

# The minimum number of heartbeats in the duration of a lease.
_HEARTBEATS = 6
# A commit without an error may take this many leases, because a busy disk is slow but works.
_SLOW_COMMIT_LEASES = 10
# Replaces the heartbeat of a coordinator after a warning.
_WARNED = -1
# The coordinators follow the journal's clock only as exactly as their queries are fast.
_CLOCK_ERROR_US = 100_000


class Lease:
    """The time until which this coordinator assumes that it has its lease.

    Only the journal decides whether a coordinator may write. This time additionally keeps one from
    sending calls that it decided on before a long pause. It ends less than a lease after the
    journal has last shown the lease.

    A slow commit is no failure. While a heartbeat is slow, a read that finds the lease extends this
    time, for up to ten leases. A longer lease would have the same effect, but would delay every
    takeover. So a coordinator can send calls for up to a lease after its lease has ended. Their
    records are durable, and the fences treat them like other delayed calls.

    Args:
        settings: the duration of a lease.
        elapsed: a monotonic clock in seconds, which also counts while the machine is suspended.
    """

    def __init__(self, settings: RuntimeSettings, elapsed: Callable[[], float]) -> None:
        self.duration_s = settings.lease_ms / 1000
        self.interval_s = min(
            self.duration_s / _HEARTBEATS, settings.renewal_interval_max_ms / 1000
        )
        self.commit_s_max = _SLOW_COMMIT_LEASES * self.duration_s
        self.elapsed = elapsed
        # The coordinator's epoch.
        self.epoch = 0
        # Set when the lease must be renewed before the next heartbeat.
        self.wake = asyncio.Event()
        self._valid_until = 0.0

    def renewed(self, began_at: float) -> None:
        """Extend the time after a statement that began at an instant has found the lease."""
        self._valid_until = max(self._valid_until, began_at + self.duration_s - self.interval_s)

    def is_valid(self) -> bool:
        """Return whether calls may be sent; if not, renew the lease at once."""
        if self.elapsed() < self._valid_until:
            return True
        self.wake.set()
        return False


class Membership:
    """The coordinators that use the journal.

    Args:
        cluster: has the leases and the shards; None if this coordinator is the only member.
        lease: the lease that each heartbeat extends.
        health: returns what each heartbeat saves for the other coordinators.
        takes_shards: whether this coordinator should drive further transactions.
        on_renewed: called after each heartbeat, with all members.
        on_taken_over: called with shards that this coordinator has taken over.
    """

    def __init__(
        self,
        cluster: Cluster | None,
        lease: Lease,
        health: Callable[[], Health],
        takes_shards: Callable[[], bool],
        on_renewed: Callable[[Sequence[Member]], Awaitable[None]],
        on_taken_over: Callable[[Sequence[int]], None],
    ) -> None:
        self._cluster = cluster
        self._lease = lease
        self._health = health
        self._takes_shards = takes_shards
        self._on_renewed = on_renewed
        self._on_taken_over = on_taken_over
        gap_s = 2 * lease.duration_s / _HEARTBEATS
        self._detector = FailureDetector(lease.duration_s, gap_s)
        # As of the last heartbeat.
        self.members: Sequence[Member] = ()
        # See `Health.awaited_registry_time`.
        self.awaited_registry_time = 0
        # The error of the last heartbeat; "" if it succeeded.
        self.renewal_error = ""
        # When the last heartbeat began, and the heartbeats of each epoch that were read since then.
        self._renewing_since = lease.elapsed()
        self._seen: dict[int, set[int]] = {}
        # Set by each heartbeat, with the coordinators that have failed.
        self._observed = asyncio.Event()
        self._failed: Sequence[Member] = ()
        # The result of the last takeover is unknown.
        self._takeover_failed = False
        # Epoch of another coordinator with the address of this one -> its first known heartbeat.
        self._same_address: dict[int, int] = {}

    async def start(self, term: Term, term_id: str, address: str) -> None:
        """Begin with the term of this coordinator, and read the members. Raises JournalError."""
        self._lease.epoch = term.epoch
        if self._cluster is None:
            self.members = (Member(term.epoch, term_id, term.owner, address, 0, len(term.shards)),)
        self._lease.renewed(self._lease.elapsed())
        self.members = await self.read_members()

    async def read_members(self) -> Sequence[Member]:
        """Return the current members, including those that started after the last heartbeat."""
        return await self._cluster.read_members() if self._cluster else self.members

    def heartbeat_age_s(self, member: Member) -> float:
        """Return the seconds since the heartbeat of a coordinator has changed."""
        return self._detector.unchanged_for(member.epoch, self._lease.elapsed())

    def has_same_address(self, member: Member) -> bool:
        """Whether requests that are sent to another coordinator reach this one."""
        epoch = self._lease.epoch
        own = next((each.address for each in self.members if each.epoch == epoch), "")
        return member.epoch != epoch and bool(own) and member.address == own

    def position(self) -> tuple[int, int]:
        """Return the index of this coordinator among those with a lease, and their number."""
        epochs = {self._lease.epoch, *(each.epoch for each in self.members if each.has_lease)}
        return sorted(epochs).index(self._lease.epoch), len(epochs)

    def has_others(self) -> bool:
        """Return whether another coordinator can take over the shards of this one."""
        epoch = self._lease.epoch
        return any(member.has_lease and member.epoch != epoch for member in self.members)

    def running_others(self) -> list[Member]:
        """Return the other coordinators whose heartbeats have changed within half a lease."""
        return [
            member
            for member in self.members
            if member.has_lease
            and member.epoch != self._lease.epoch
            and self.heartbeat_age_s(member) < self._lease.duration_s / 2
        ]

    async def wait_for_registries(self, now: int, timeout_ms: int) -> bool:
        """Return whether the other coordinators load the registrations saved until now in time."""
        loaded_at = now + _CLOCK_ERROR_US
        if self._cluster and loaded_at > self.awaited_registry_time:
            # The next heartbeat makes them load at once, instead of at their next exchange.
            self.awaited_registry_time = loaded_at
            self._lease.wake.set()
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                while any(  # noqa: ASYNC110 - only the journal has the state of other processes
                    member.has_lease
                    and member.epoch != self._lease.epoch
                    and member.health.registry_time < loaded_at
                    for member in await self.read_members()
                ):
                    await asyncio.sleep(self._lease.interval_s / 5)
        except TimeoutError, JournalError:
            return False
        return True

    def take_over_soon(self) -> None:
        """Take over shards without a holder at once, because a request needs one."""
        self._lease.wake.set()

    @property
    def is_renewing(self) -> bool:
        """Whether the heartbeats are at worst slow: the last one has neither failed nor stalled."""
        waited_s = self._lease.elapsed() - self._renewing_since
        return not self.renewal_error and waited_s < self._lease.commit_s_max

    async def renew(self) -> None:
        """Send a heartbeat, and find the coordinators that have failed."""
        self._renewing_since = began_at = self._lease.elapsed()
        self._seen = {}
        if self._cluster:
            try:
                self.members = await self._cluster.renew(self._health())
            except JournalUnavailable as error:
                self.renewal_error = str(error)
                raise
            if self.renewal_error or not self._lease.is_valid():
                self._detector.restart()
            self.renewal_error = ""
            self._failed = self._detector.observe(self.members, self._lease.elapsed())
            self._warn_of_same_address()
        self._lease.renewed(began_at)
        await self._on_renewed(self.members)
        self._observed.set()

    async def read_lease(self) -> None:
        """Extend the lease by a read while a heartbeat is slow, whose commit keeps it from ending.

        The journal is not the cause if another coordinator sends many heartbeats meanwhile.
        """
        lease, began_at = self._lease, self._lease.elapsed()
        if began_at - self._renewing_since < 1.5 * lease.interval_s or not self.is_renewing:
            return
        lease.wake.set()
        members = {each.epoch: each for each in await self.read_members() if each.has_lease}
        for epoch, member in members.items():
            self._seen.setdefault(epoch, set()).add(member.heartbeat)
        if lease.epoch in members and max(map(len, self._seen.values())) < _HEARTBEATS:
            lease.renewed(began_at)

    async def take_over(self) -> None:
        """After a heartbeat, end the leases of failed coordinators, and take over free shards."""
        await self._observed.wait()
        self._observed.clear()
        if (cluster := self._cluster) is None:
            return
        members = self.members
        for member in self._failed:
            if await cluster.end_lease(member):
                log.warning(
                    "coordinator has failed; its transactions are taken over",
                    name=member.name,
                    epoch=member.epoch,
                )
                members = await cluster.read_members()
        free = sum(member.shards for member in members if not member.has_lease)
        limit = free if self._takes_shards() else 0
        if limit or self._takeover_failed:
            self._takeover_failed = True
            shards = await cluster.take_over(limit)
            self._takeover_failed = False
            if shards:
                log.info("shards taken over", shards=len(shards))
                self._on_taken_over(shards)

    def _warn_of_same_address(self) -> None:
        """Log once that another running coordinator has the address of this one.

        An earlier run of this coordinator may still have its lease, but sends no heartbeats.
        """
        for member in filter(self.has_same_address, self.members):
            first = self._same_address.setdefault(member.epoch, member.heartbeat)
            if first not in (_WARNED, member.heartbeat):
                self._same_address[member.epoch] = _WARNED
                log.warning(
                    "another coordinator has the same address, so requests cannot be forwarded",
                    name=member.name,
                    address=member.address,
                    remedy="set --advertise to an address that reaches only this coordinator",
                )

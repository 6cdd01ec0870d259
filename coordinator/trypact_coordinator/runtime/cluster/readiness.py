"""Decides whether this coordinator serves requests, and fails them when it does not.

A coordinator is not ready while its lease is not valid or its records are not written. It is also
not ready while only another coordinator can use the journal; see `StepDownRule`. It ends its term
to hand transactions over, because shards move only from a coordinator without a lease.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence

from trypact_coordinator.core.errors import (
    CoordinatorError,
    HeldElsewhere,
    JournalUnavailable,
    NotReady,
)
from trypact_coordinator.core.transaction import BranchSpec
from trypact_coordinator.logs import Logger
from trypact_coordinator.ports import Health
from trypact_coordinator.runtime.cluster.membership import Lease, Membership
from trypact_coordinator.runtime.cluster.reachability import Reachability
from trypact_coordinator.runtime.cluster.step_down import FlapDamping, StepDownRule
from trypact_coordinator.runtime.jobs import Jobs, Stage
from trypact_coordinator.runtime.stats import RuntimeStats
from trypact_coordinator.runtime.transactions.group_commit import GroupCommit

log = Logger(__name__)

_NO_RESPONSE = "no response; the database may wait for a synchronous standby or for a lock"


class Readiness:
    """Whether this coordinator can do its work.

    Args:
        lease: of this coordinator; its duration is the unit of all delays.
        membership: has the health of the other coordinators.
        writer: shows whether records are written.
        reachability: shows which participants respond.
        credentials_of: returns the names of the credentials of a participant's live instances.
        stats: has the number of written batches.
        read_error: returns why the last search for due transactions failed, or "".
        on_resumed: called with the seconds for which this coordinator was not ready.
        jobs: runs the checks, and receives NotReady to end the term.

    Attributes:
        problem: why this coordinator is not ready; "" while it is.
        lacks_journal: whether it is not ready because of its lease or its writes.
    """

    def __init__(
        self,
        lease: Lease,
        membership: Membership,
        writer: GroupCommit,
        reachability: Reachability,
        credentials_of: Callable[[str], Iterable[str]],
        stats: RuntimeStats,
        read_error: Callable[[], str],
        on_resumed: Callable[[float], None],
        jobs: Jobs,
    ) -> None:
        self._lease = lease
        self._membership = membership
        self._writer = writer
        self.reachability = reachability
        self._credentials_of = credentials_of
        self._stats = stats
        self._read_error = read_error
        self._on_resumed = on_resumed
        self._jobs = jobs
        self._rule = StepDownRule(lease.duration_s, credentials_of)
        self._damping = FlapDamping()
        self.problem = ""
        self.lacks_journal = False
        self._not_ready_since = 0.0
        # Whether the lease was not valid at the last check.
        self._lease_had_expired = False
        # End the requests in progress.
        self._requests: dict[asyncio.Timeout, None] = {}

    def health(self) -> Health:
        """Return what the other coordinators compare with their own health."""
        return Health(
            can_read=not self._read_error(),
            can_write=not self._write_problem(errors_s_max=0),
            batches=self._stats.batch_records.count,
            unreachable=self.reachability.unreachable,
            reached=self.reachability.reached,
            awaited=tuple(name for name in self.reachability.awaited if not self._is_damped(name)),
        )

    def _is_damped(self, participant: str) -> bool:
        now = self._lease.elapsed()
        return all(self._damping.is_damped(each, now) for each in self._credentials_of(participant))

    @property
    def lacks_participants(self) -> bool:
        """Whether another coordinator reaches more participants, and should take over shards."""
        return self._rule.lacks_participants

    def require_reachable(self, branches: Sequence[BranchSpec], *, interactive: bool) -> None:
        """Raise HeldElsewhere if another coordinator should start a new transaction."""
        if not self.reachability.unreachable:
            return
        participants = None if interactive else {branch.participant for branch in branches}
        if better := self._rule.better_for(participants):
            raise HeldElsewhere(better.address, is_new=True)

    @contextlib.asynccontextmanager
    async def request(self) -> AsyncIterator[None]:
        """Run the work on one request or stream, and interrupt it when readiness ends.

        Its transactions continue. Raises JournalUnavailable or NotReady.
        """
        if self.problem:
            raise self._error()
        interruption = asyncio.timeout(None)
        try:
            async with interruption:
                self._requests[interruption] = None
                yield
        except TimeoutError:
            if interruption.expired():
                raise self._error() from None
            raise
        finally:
            self._requests.pop(interruption, None)

    def inherit(self, unreachable: Sequence[str], damping: FlapDamping | None = None) -> None:
        """Begin with the participants that the previous term could not reach.

        `damping` has the handovers of the earlier terms, and receives that of this one.
        """
        self._damping = damping or self._damping
        self.reachability.unreachable = tuple(unreachable)
        self._rule.inherit(unreachable)
        self._compare()

    def start(self, on_change: Callable[[], Awaitable[None]]) -> None:
        """Start the checks, which call `on_change` after each change of `problem`."""

        async def check() -> None:
            if self._check():
                await on_change()

        for step in (check, self._check_participants):
            self._jobs.every(self._lease.interval_s, step, Stage.SERVER, vital=True)

    async def _check_participants(self) -> None:
        others = self._membership.running_others()
        if others or self.reachability.unreachable:
            await self.reachability.check(
                name for other in others for name in other.health.unreachable
            )

    def _compare(self) -> None:
        others = self._membership.running_others()
        self._rule.observe(self.health(), self._lease.epoch, others, self._lease.elapsed())

    def _check(self) -> bool:
        """Update `problem`, and end the term if others can continue; return whether it changed."""
        rule, before = self._rule, self.problem
        self._compare()
        self._update(self._lease_problem() or self._write_problem(self._lease.duration_s))
        if rule.successor and not self._jobs.fatal.done():
            self._hand_over()
        return self.problem != before

    def _hand_over(self) -> None:
        now = self._lease.elapsed()
        for name in sorted(self._rule.blamed):
            self._damping.on_handover(name, now)
            if self._damping.is_damped(name, now):
                log.error(
                    "credential causes too many handovers, and causes no more for up to an hour",
                    credential=name,
                    remedy="repair the network to its participants, or revoke the token",
                )
        self._jobs.fail(NotReady(f"this coordinator {self.problem}, unlike {self._rule.successor}"))

    def _lease_problem(self) -> str:
        # Two checks, so that a process that was paused can renew its lease in between.
        had_expired, self._lease_had_expired = self._lease_had_expired, not self._lease.is_valid()
        if not (had_expired and self._lease_had_expired):
            return ""
        # The clients of a lone coordinator gain nothing from a rejection.
        if self._membership.is_renewing and not self._membership.has_others():
            return ""
        return f"cannot renew its lease ({self._membership.renewal_error or _NO_RESPONSE})"

    def _write_problem(self, errors_s_max: float) -> str:
        seconds, error = self._writer.stalled_for() or (0.0, "")
        if error and seconds >= errors_s_max:
            return f"cannot write to the journal ({error})"
        if seconds >= self._lease.commit_s_max:
            return "cannot write to the journal (no response)"
        return ""

    def _disadvantage(self) -> str:
        """Return why this coordinator leaves all requests to another one; "" if it does not."""
        if self._rule.lacks_journal:
            return f"cannot use the journal ({self._read_error() or 'no response'})"
        if self._rule.successor:
            return f"cannot reach {', '.join(self.reachability.unreachable)}"
        return ""

    def _update(self, journal_problem: str) -> None:
        before, problem = self.problem, journal_problem or self._disadvantage()
        self.problem, self.lacks_journal = problem, bool(journal_problem)
        if problem and not before:
            self._not_ready_since = self._lease.elapsed()
            log.error("coordinator is not ready and rejects requests", why=f"it {problem}")
            requests, self._requests = self._requests, {}
            for request in requests:
                request.reschedule(0)
        elif before and not problem:
            seconds = self._lease.elapsed() - self._not_ready_since
            log.info("coordinator is ready again", after_seconds=round(seconds, 1))
            self._on_resumed(seconds)

    def _error(self) -> CoordinatorError:
        return (JournalUnavailable if self.lacks_journal else NotReady)(
            f"This coordinator {self.problem or 'was not ready'}. The request may have been "
            "applied. Retry it, at another coordinator if there is one."
        )

"""Detects lost history from the fences, which outlast a restart of all processes.

The journal has each branch before its first call, and the decision before the first Confirm, Cancel
or delivery. A fence row without such a record therefore proves a loss. The lost records are younger
than the journal's newest transaction, so this check reads only the rows that have changed since
that transaction began.

Each coordinator stores that time before it accepts a transaction, because a new one would hide the
gap from the next start. It withdraws the time once an earlier coordinator proves to be running,
which would have noticed a restore itself. A lease alone proves nothing, because backups have them.

A server does not check an empty journal, because staging systems begin with one beside copied
fences. An embedded coordinator does, because a deploy may have replaced its file with the
container. It counts only open branches, and none from before the fence has received its id.

The check cannot see a loss that no call has followed; see `cluster.history_check` for such losses.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence

from msgspec.structs import replace

from trypact_coordinator.core.errors import JournalError
from trypact_coordinator.core.events import Unknown
from trypact_coordinator.core.fence_wait import FenceWait
from trypact_coordinator.core.policy import MILLISECOND
from trypact_coordinator.core.reconciliation import missing_record
from trypact_coordinator.core.transaction import (
    NEVER,
    Decision,
    Failure,
    FenceStatus,
    Kind,
    Transaction,
    fence_of,
)
from trypact_coordinator.logs import Logger
from trypact_coordinator.ports import (
    Clock,
    FencePage,
    FenceQuery,
    FenceRow,
    Journal,
    Member,
    Query,
    Term,
    UnreadFence,
    UnreadFences,
)
from trypact_coordinator.runtime.participants.fence_ids import probe
from trypact_coordinator.runtime.reconciliation.comparison import PAGE_SIZE
from trypact_coordinator.runtime.reconciliation.fences import DATABASES_AT_ONCE, Fences
from trypact_coordinator.runtime.settings import RuntimeSettings

log = Logger(__name__)

_FIRST_RETRY_S = 0.25
# This many attempts to read a fence fit into `FenceWait.timeout_us`.
_ATTEMPTS_IN_TIMEOUT = 5
_PENDING = (
    FenceStatus.TRY_PENDING,
    FenceStatus.CONFIRM_PENDING,
    FenceStatus.CANCEL_PENDING,
    FenceStatus.DELIVER_PENDING,
)


class FenceCheck:
    """Reads each fence once after a time without a running coordinator.

    The oldest coordinator reads. The others follow its progress in the journal, and begin to read
    after the heartbeat timeout, because it may not reach every participant.

    Args:
        journal: has the transactions, and the fences that remain to be read.
        fences: of the participants.
        clock: the journal's time.
        settings: the heartbeat timeout and the retention.
        on_progress: called with the state that the core needs.
        on_loss: called with the description of a loss.

    Attributes:
        wake: set when `advance` has work.
    """

    def __init__(
        self,
        journal: Journal,
        fences: Fences,
        clock: Clock,
        settings: RuntimeSettings,
        on_progress: Callable[[FenceWait], None],
        on_loss: Callable[[str], None],
    ) -> None:
        self._journal = journal
        self._fences = fences
        self._clock = clock
        self._settings = settings
        self._timeout_us = settings.heartbeat_timeout_ms * MILLISECOND
        application = settings.application
        self._own_participants = application.participants if application else frozenset()
        self._on_progress = on_progress
        self._on_loss = on_loss
        self.wake = asyncio.Event()
        self._term = Term("", 0, "", 0, 0)
        # The epoch of the oldest coordinator that is known to run, and whether this coordinator is
        # the oldest with a lease.
        self._running_epoch = 0
        self._is_oldest = False
        # The unread fences by their names, as last read from the journal.
        self._unread: dict[str, UnreadFence] = {}
        # The running reads, by the name of the fence. The read of a participant with several
        # databases returns the names of their fences, which are then read in its place.
        self._reads: dict[str, asyncio.Task[Sequence[str]]] = {}
        self._turns: dict[str, asyncio.Semaphore] = defaultdict(
            lambda: asyncio.Semaphore(DATABASES_AT_ONCE)
        )
        # See `FenceWait`.
        self._answered_at: dict[str, int] = {}
        self._being_read: set[str] = set()

    async def start(
        self, term: Term, members: Sequence[Member], participants: Collection[str]
    ) -> None:
        """Store which fences must be read. Raises JournalError."""
        self._term, self._running_epoch = term, term.epoch
        self.on_members(members)
        # Developers and tests use one database with many journals.
        if self._settings.any_fence or self._settings.ignores_fence_ids:
            return
        # A coordinator that has started after this one may have newer transactions already.
        earlier = Query(created_before=term.database_time + 1)
        newest = (await self._journal.find(earlier, "", 1)).transactions

        def begin(stored: UnreadFences) -> UnreadFences:
            if stored.lost_epoch != term.lost_epoch:
                # This is the first start after a recorded loss, which the rows would show again.
                lost_at = term.database_time
                return replace(stored, lost_epoch=term.lost_epoch, lost_at=lost_at, fences={})
            names = participants if newest else self._own_participants
            since = max(newest[0].created_at if newest else 0, stored.lost_at)
            unread = UnreadFence(term.epoch, since or NEVER, includes_open=not since)
            return replace(stored, fences=_with_unread(stored.fences, names, unread))

        await self._change(begin)

    def on_members(self, members: Sequence[Member]) -> None:
        """Process the coordinators that a heartbeat has returned."""
        older = [each for each in members if each.has_lease and each.epoch < self._term.epoch]
        running = [each.epoch for each in older if each.heartbeat > self._term.batch]
        before = self._running_epoch, self._is_oldest
        self._running_epoch, self._is_oldest = min([self._running_epoch, *running]), not older
        if before != (self._running_epoch, self._is_oldest):
            self.wake.set()

    async def advance(self) -> None:
        """Store the finished reads, and begin those that are due. Raises JournalError."""
        if not self._unread:
            return
        finished = {name: task.result() for name, task in self._reads.items() if task.done()}
        await self._change(lambda stored: self._without(finished, stored))
        for name in [name for name in self._reads if name in finished or name not in self._unread]:
            self._reads.pop(name).cancel()
        if self._is_oldest or self._has_timed_out:
            for name, unread in self._unread.items():
                if name not in self._reads:
                    self._reads[name] = asyncio.create_task(self._read(name, unread))
                    self._reads[name].add_done_callback(lambda _: self.wake.set())

    async def close(self) -> None:
        """Stop the reads. The next coordinator repeats them."""
        for task in self._reads.values():
            task.cancel()
        await asyncio.gather(*self._reads.values(), return_exceptions=True)

    @property
    def _has_timed_out(self) -> bool:
        return self._clock.now() - self._term.database_time >= self._timeout_us

    # ------------------------------------------------------------ the stored state

    async def _change(self, change: Callable[[UnreadFences], UnreadFences]) -> None:
        """Apply a change to the state in the journal, and pass the result on to the core."""
        objects = self._journal.objects
        while True:
            stored = next(iter(await objects.all(UnreadFences)), None)
            old = stored or UnreadFences()
            if (new := change(old)) == old or await objects.compare_and_set(stored, new):
                break
        for name in self._unread.keys() - new.fences.keys():
            self._on_answer(name)
        self._unread = new.fences
        self._answered_at = dict.fromkeys(self._unread, NEVER) | self._answered_at
        began_at = self._term.database_time if self._unread else 0
        self._on_progress(
            FenceWait(began_at, self._answered_at, self._being_read, self._timeout_us)
        )

    def _without(self, finished: dict[str, Sequence[str]], stored: UnreadFences) -> UnreadFences:
        """Remove the fences that were read, or were listed while an older coordinator ran."""
        fences = {k: v for k, v in stored.fences.items() if v.epoch <= self._running_epoch}
        for name, replacements in finished.items():
            # An entry that has changed was read by another coordinator, or has an earlier time.
            if name in fences and fences[name] == self._unread[name]:
                fences = _with_unread(fences, replacements, fences.pop(name))
        return replace(stored, fences=fences)

    def _on_answer(self, name: str) -> None:
        self._answered_at[name] = min(self._answered_at[name], self._clock.now())

    # ------------------------------------------------------------ reading a fence

    async def _read(self, name: str, unread: UnreadFence) -> Sequence[str]:
        """Read a fence until that succeeds; return the names of its databases if it has several."""
        participant, _, database = name.partition("/")
        delay_s_max = self._settings.heartbeat_timeout_ms / 1000 / _ATTEMPTS_IN_TIMEOUT
        delay_s, has_warned = _FIRST_RETRY_S, False
        while self._fences.is_registered(participant) or participant in self._own_participants:
            try:
                async with self._turns[participant]:
                    answer = await self._compare(participant, database, unread)
            except JournalError as error:
                answer = Unknown(str(error))
            finally:
                self._being_read.discard(name)
            if not isinstance(answer, Unknown):
                return [fence_of(participant, each) for each in answer]
            if answer.failure is Failure.NO_HANDLER:
                break
            if answer.failure is Failure.INVALID_ANSWER:
                # This counts as an answer, because the participant may never serve Inspect, or a
                # gateway may have answered for it.
                self._on_answer(name)
            if self._has_timed_out and not has_warned:
                has_warned = True
                log.warning(
                    "a fence has not answered since the start; the deadlines of earlier "
                    "transactions wait until one of their fences answers",
                    participant=name,
                    error=answer.error,
                )
            await asyncio.sleep(delay_s)
            delay_s = min(2 * delay_s, delay_s_max)
        return ()

    async def _compare(
        self, participant: str, database: str, unread: UnreadFence
    ) -> Sequence[str] | Unknown:
        """Compare the changed rows with the journal, or return the participant's databases."""
        page = await self._fences.request(probe(participant, database))
        if isinstance(page, Unknown):
            return page
        if page.databases is not None:
            return () if database else [name for name in page.databases if name]
        now, name, settings = self._clock.now(), fence_of(participant, database), self._settings
        # The journal has deleted the outcomes of older rows.
        kept_since = now - (settings.retention_ms + settings.outcome_retention_ms) * MILLISECOND
        # These limits are on the fence's clock. Rows from before an operator has accepted a new
        # fence never count. Cleanup deletes no open branch, so its cutoff does not apply to them.
        open_since = max(kept_since + page.now - now, page.replaced_at)
        all_since = max(open_since, unread.since + page.now - now, page.cleaned_until)
        changed_since = open_since if unread.includes_open else all_since
        query = FenceQuery(participant, changed_since=changed_since, database=database)
        self._being_read.add(name)
        while not isinstance(page := await self._fences.request(query), Unknown):
            rows = _open_or_recent_rows(page, all_since) if unread.includes_open else page.rows
            if found := await self._find_loss(rows):
                self._on_loss(f"the journal has lost history: {name} has {found}")
                # The fence stays unread, because the journal has not recorded the loss yet.
                return Unknown(found)
            if not page.next_cursor:
                return ()
            query = replace(query, cursor=page.next_cursor)
        return page

    async def _find_loss(self, rows: Sequence[FenceRow]) -> str:
        """Describe a row that the journal cannot have caused; "" if there is none."""
        if not rows:
            return ""
        stored = await self._journal.decisions(list(dict.fromkeys(row.xid for row in rows)))
        # Under load, most rows belong to transactions that this term has begun and decided.
        xids = tuple(
            xid
            for xid, each in stored.items()
            if each.status.decision is Decision.UNDECIDED
            or each.created_at < self._term.database_time
        )
        loaded: dict[str, Transaction] = {}
        for first in range(0, len(xids), PAGE_SIZE):
            query = Query(xids=xids[first : first + PAGE_SIZE])
            page = await self._journal.find(query, "", PAGE_SIZE)
            loaded |= {tx.xid: tx for tx in page.transactions}
        for row in rows:
            missing = "" if row.xid in stored else "this transaction"
            if tx := loaded.get(row.xid):
                missing = missing_record(tx, row.branch_id, row.status, self._term.lost_epoch)
            if missing:
                branch = f"the {row.status.name} branch {row.branch_id} of {row.xid}"
                return f"{branch}, but the journal lacks {missing}"
        return ""


def _open_or_recent_rows(page: FencePage, since: int) -> list[FenceRow]:
    """Return the rows that have changed since a time, and the older ones of open branches.

    A branch from before the fence has received its id belongs to the original of a copied database.
    """
    return [
        row
        for row in page.rows
        if row.changed_at >= since or (row.changed_at >= page.identified_at and _is_open(row))
    ]


def _is_open(row: FenceRow) -> bool:
    return row.status in _PENDING or (row.status is FenceStatus.TRIED and row.kind is Kind.TCC)


def _with_unread(
    fences: dict[str, UnreadFence], names: Collection[str], new: UnreadFence
) -> dict[str, UnreadFence]:
    """Add unread fences. One that is still unread keeps the rows of its earlier start too."""
    return fences | {name: _union(fences.get(name, new), new) for name in sorted(names)}


def _union(one: UnreadFence, other: UnreadFence) -> UnreadFence:
    includes_open = one.includes_open or other.includes_open
    return UnreadFence(min(one.epoch, other.epoch), min(one.since, other.since), includes_open)

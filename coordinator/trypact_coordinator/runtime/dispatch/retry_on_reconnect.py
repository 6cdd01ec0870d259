"""Retries branches in back-off when their participant reconnects.

After several failures the back-off is up to a minute, and longer for a stuck branch. A participant
has reconnected when it registers, or responds after many calls have failed. Its branches are then
retried a page at a time, as fast as it answers them. A delay that the participant has requested
with RETRY is not a back-off, and neither is the time until the next poll of a pending operation.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial

from trypact_coordinator.core.errors import CoordinatorError
from trypact_coordinator.core.events import Reconnected
from trypact_coordinator.core.polls import is_in_backoff
from trypact_coordinator.core.transaction import Transaction
from trypact_coordinator.logs import Logger
from trypact_coordinator.ports import Page, Query

# A page waits for room in the queue, but not for ever, because another action may fill it.
_POLL_SECONDS = 0.1
_POLLS_MAX = 100

log = Logger(__name__)

Find = Callable[[Query, str, int], Awaitable[Page]]
RunCommand = Callable[[str, Reconnected], Awaitable[Transaction]]


class RetryOnReconnect:
    """Retries the branches of reconnected participants.

    Args:
        find: returns a page of a journal search.
        run_command: executes an operator's command on a transaction.
        now: returns the journal's time.
        has_room: see `Dispatcher.has_room`.
        page_size: the number of transactions that are retried together.
    """

    def __init__(
        self,
        find: Find,
        run_command: RunCommand,
        now: Callable[[], int],
        has_room: Callable[[str], bool],
        page_size: int,
    ) -> None:
        self._has_room = has_room
        self._page_size = page_size
        self._find = find
        self._run_command = run_command
        self._now = now
        self._tasks: dict[str, asyncio.Task[None]] = {}
        # The participants that have reconnected again during their task.
        self._reconnected: set[str] = set()

    def on_reconnect(self, participant: str) -> None:
        """Retry the branches of a participant, after the running retries if there are any."""
        if participant in self._tasks:
            self._reconnected.add(participant)
            return
        self._reconnected.discard(participant)
        task = asyncio.get_running_loop().create_task(self._retry_all(participant))
        self._tasks[participant] = task
        task.add_done_callback(partial(self._on_finished, participant))

    def _on_finished(self, participant: str, task: asyncio.Task[None]) -> None:
        del self._tasks[participant]
        if participant in self._reconnected and not task.cancelled():
            # The search may have passed branches that went into back-off since.
            self.on_reconnect(participant)

    async def close(self) -> None:
        """Stop all retries."""
        tasks = list(self._tasks.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _retry_all(self, participant: str) -> None:
        command = Reconnected("coordinator", f"{participant} has reconnected", participant)
        query, cursor, retried = Query(participant=participant, open=True, held=True), "", 0
        began_at = self._now()
        try:
            while True:
                page = await self._find(query, cursor, self._page_size)
                # The search takes time, and the outage has not affected a newer transaction.
                affected = (tx for tx in page.transactions if tx.created_at <= began_at)
                xids = [tx.xid for tx in affected if _waits_for(tx, participant)]
                for _ in range(_POLLS_MAX):
                    if not xids or self._has_room(participant):
                        break
                    await asyncio.sleep(_POLL_SECONDS)
                await asyncio.gather(*(self._retry(xid, command) for xid in xids))
                retried += len(xids)
                cursor = page.next_cursor
                if not cursor:
                    break
        except CoordinatorError as error:
            # The other branches are retried after their back-off.
            log.warning("retries after reconnect failed", participant=participant, error=str(error))
        if retried:
            log.info("retried after reconnect", participant=participant, transactions=retried)

    async def _retry(self, xid: str, command: Reconnected) -> None:
        # The transaction may be closed or frozen since the search.
        with contextlib.suppress(CoordinatorError):
            await self._run_command(xid, command)


def _waits_for(transaction: Transaction, participant: str) -> bool:
    """Whether a branch at the participant is in back-off."""
    if transaction.frozen or transaction.paused:
        return False
    return any(
        branch.spec.participant == participant and is_in_backoff(transaction, branch)
        for branch in transaction.branches
    )

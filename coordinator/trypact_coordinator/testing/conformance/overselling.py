"""The case that exhausts a limited stock, and lets two Tries compete for its last item.

An unlocked or stale check before `SET free = free - n` loses no update, so the probe looks right
after the Cancels. This case therefore judges only the answers. Each of its races has three steps:

1. Send Tries in turn until two are refused.
2. Cancel the newest accepted Try.
3. Send the two refused payloads again, in one batch or with overlapping local transactions.

Only refused payloads are sent again, because an accepted payload may have used up a unique key.

Two winners do not yet show a bug, because the cancelled Try may have held as much as both of them
need. So one winner keeps its item, and the next race starts from there. The case fails only if
one Cancel makes room for two Tries in several races in a row, while no lone Try finds room.

The case never needs a waiver, because an action need not have a limit, and `lost-update-in-try`
already reports calls that cannot overlap.
"""

from collections.abc import Awaitable, Callable, Sequence

from trypact_coordinator.core.events import Answer, Ok, Pending, Refused, Unknown
from trypact_coordinator.core.transaction import Operation
from trypact_coordinator.testing.conformance.batches import ATTEMPTS_MAX, NO_BATCH_OVER_HTTP
from trypact_coordinator.testing.conformance.case_run import (
    CANCEL_MUST,
    Branch,
    CaseRun,
    Failed,
    NotApplicable,
    NotChecked,
)
from trypact_coordinator.testing.conformance.overlap import Overlap, known_obstacle

# The largest stock that the case exhausts, in Tries.
STOCK_MAX = 200
_RIVALS = 2
# The consecutive races with two winners that fail the case, and the most races to find them in.
_OVERSOLD_RACES = 3
_RACES_MAX = 9

OVERSOLD_IN_BATCH = (
    "The stock had room for one more Try, but the batch handler accepted two. Its check must see "
    "what the earlier calls of the batch have taken, which a cached entity, a copied value or a "
    "queued write hides. Put the condition into the UPDATE, as in WHERE free >= n, or subtract "
    "each accepted amount from the value that you check."
)
OVERSOLD = (
    "The stock had room for one more Try, but two concurrent Tries succeeded, because the handler "
    "checks the limit without a lock that lasts until the commit. Put the condition into the "
    "UPDATE, as in WHERE free >= n, or read the row with SELECT ... FOR UPDATE."
)
NOT_EXHAUSTED = (
    "the Tries were not refused for lack of stock; if the action has a limit, supply data and a "
    f"payload for which it accepts 60 to {STOCK_MAX} Tries and then refuses"
)
NO_LAST_ITEM = (
    "one Cancel did not make room for exactly one Try; if the action has a limit, supply payloads "
    "that all take the same amount from the same row"
)

_Send = Callable[[Sequence[Branch]], Awaitable[list[Answer]]]


async def overselling(case: CaseRun) -> None:
    """Only one of two concurrent Tries gets the last item of a limited stock."""
    stock = _Stock(case)
    try:
        await _race_in_each_way(case, stock)
    except NotChecked as missing:
        raise NotApplicable(str(missing)) from None
    finally:
        # The report should show the last race, and not up to 200 Cancels.
        trace = case.trace.copy()
        await stock.cancel_all()
        case.trace[:] = trace


async def _race_in_each_way(case: CaseRun, stock: _Stock) -> None:
    obstacle = known_obstacle(case, Operation.TRY)
    if case.can_send_batch(Operation.TRY):
        await _race_in_batch(case, stock)
    if not obstacle:
        await _race_with_overlap(case, stock)
    if case.can_send_batch(Operation.TRY):
        return
    if Operation.TRY in case.findings.description.batch_operations:
        raise NotApplicable(NO_BATCH_OVER_HTTP)
    if obstacle:
        raise obstacle


async def _race_in_batch(case: CaseRun, stock: _Stock) -> None:
    has_shared_commit = False

    async def send(rivals: Sequence[Branch]) -> list[Answer]:
        nonlocal has_shared_commit
        batch = await case.call_together(Operation.TRY, rivals)
        has_shared_commit = batch.has_shared_commit
        return batch.answers

    # The calls run singly after a timeout, but also whenever a correct handler raises its refusal.
    for _ in range(ATTEMPTS_MAX):
        await stock.expect_one_winner(send, OVERSOLD_IN_BATCH)
        if has_shared_commit:
            return


async def _race_with_overlap(case: CaseRun, stock: _Stock) -> None:
    refused, _ = await stock.exhaust()
    overlap = Overlap(case, Operation.TRY, refused)
    while overlap.needs_pair:
        await stock.expect_one_winner(overlap.send, OVERSOLD)
    overlap.require()


class _Stock:
    """The open branches with which the case keeps an action at its limit."""

    def __init__(self, case: CaseRun) -> None:
        self._case = case
        # The branches that still need a Cancel, oldest first.
        self._open: list[Branch] = []

    async def exhaust(self) -> list[Branch]:
        """Send Tries until two in a row are refused, and return these. Raises NotApplicable."""
        refused: list[Branch] = []
        while len(refused) < _RIVALS and len(self._open) <= STOCK_MAX:
            branch = self._new_branch()
            if await self._try_alone(branch):
                refused.clear()
                self._case.trace.clear()
            else:
                refused.append(branch)
        if not (refused and self._open):
            raise NotApplicable(NOT_EXHAUSTED)
        return refused

    async def expect_one_winner(self, send: _Send, message: str) -> None:
        """Require that `send` gets the last item for at most one Try. Raises NotApplicable."""
        oversold_races = 0
        for number in range(_RACES_MAX):
            held = len(self._open)
            refused = await self.exhaust()
            if len(self._open) > held:
                oversold_races = 0
            elif oversold_races == _OVERSOLD_RACES:
                raise Failed(message)
            losers = await self._race(send, refused)
            oversold_races = 0 if losers else oversold_races + 1
            # After a race with two winners, a race with one winner may only have been late.
            if losers and number == 0:
                return
        raise NotApplicable(NO_LAST_ITEM)

    async def cancel_all(self) -> None:
        """Return the whole stock."""
        while self._open:
            self._case.trace.clear()
            await self._cancel_newest()

    async def _race(self, send: _Send, refused: Sequence[Branch]) -> list[Branch]:
        """Offer the last item to two payloads, and return the losers. One payload keeps it."""
        self._case.trace[:] = ["the stock was exhausted, and two sequential Tries were refused"]
        await self._cancel_newest()
        rivals = [each.with_new_xid(f"rival{n}") for n, each in enumerate(refused, 1)]
        self._open += rivals
        losers = []
        for rival, answer in zip(rivals, await send(rivals), strict=True):
            final = await self._final_answer(rival) if isinstance(answer, Pending) else answer
            if not isinstance(final, Ok):
                losers.append(rival)
        await self._cancel_newest()
        # A loser shows something only if it would have succeeded alone.
        for loser in losers:
            await self._cancel_newest()
            if not await self._try_alone(loser.with_new_xid("alone")):
                raise NotApplicable(NO_LAST_ITEM)
        return losers

    def _new_branch(self) -> Branch:
        try:
            return self._case.branch("alone")
        except Exception as error:
            # The user's function may take its keys from a list that suffices for the other cases.
            reason = f"the payload function raised {error!r}, so {NOT_EXHAUSTED}"
            raise NotApplicable(reason) from None

    async def _try_alone(self, branch: Branch) -> bool:
        """Return whether a Try succeeds or is refused. Raises NotApplicable for other answers."""
        self._open.append(branch)
        answer = await self._case.call(Operation.TRY, branch)
        if isinstance(answer, Pending | Unknown):
            answer = await self._final_answer(branch)
        if not isinstance(answer, Ok | Refused):
            raise NotApplicable(NOT_EXHAUSTED)
        if isinstance(answer, Refused):
            await self._cancel_newest()
        return isinstance(answer, Ok)

    async def _final_answer(self, branch: Branch) -> Answer:
        try:
            return await self._case.call_until_final(Operation.TRY, branch)
        except Failed:
            # An action may enforce its limit with an error, such as that of a CHECK constraint.
            raise NotApplicable(NOT_EXHAUSTED) from None

    async def _cancel_newest(self) -> None:
        await self._case.expect_ok(Operation.CANCEL, self._open.pop(), CANCEL_MUST)

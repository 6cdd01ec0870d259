"""Answers the calls of handlers with `shares_commit`, one after another in one local transaction.

A call ends as it would alone. If that is in doubt, its writes are undone, and it runs again in a
transaction of its own. See docs/decisions/0053-functions-can-share-a-commit.md.
"""

import logging
import time
from collections.abc import Sequence
from functools import partial
from typing import Generic, cast

from trypact._database.adapters.guard import savepoint_problem
from trypact._database.after_transaction import has_callbacks
from trypact._database.errors import ErrorClass, driver_message, is_lock_wait
from trypact._database.time_limits import BATCH_MAX_S, TOO_SLOW
from trypact.errors import HandlerAnswer
from trypact.fence._fence import follows_database_error
from trypact.fence._rules import RUN_IN_NEXT_BATCH, RUN_INDIVIDUALLY, Claim, HandlerResult, Rerun
from trypact.fence._sql.claim import SqlRows
from trypact.fence._sql.shared_commit.pauses import Pauses
from trypact.fence._sql.shared_commit.turns import ScopeCache, Turns
from trypact.fence._store import ClaimHandler, HandleT, LocalTransaction, subject_of

logger = logging.getLogger("trypact.fence")

_USES_CALLBACKS = "uses after_transaction"
_HAS_BEGIN_HOOKS = "runs on an engine with a `begin` listener, which each call may need for itself"


def run_in_turn(
    scope: ScopeCache,
    pauses: Pauses,
    transaction: LocalTransaction[HandleT],
    handler: ClaimHandler[HandleT],
    claims: Sequence[Claim],
) -> list[HandlerResult]:
    """Run the handler once for each call. Raises an error that affects the whole transaction."""
    rows = cast("SqlRows[HandleT]", transaction)
    # Such a listener may reset state of the application, such as the tenant that it has selected.
    if rows.transaction.has_begin_hooks:
        for claim in claims:
            pauses.pause(claim.call, _HAS_BEGIN_HOOKS)
        return [RUN_INDIVIDUALLY] * len(claims)
    turns = Turns(rows.transaction, scope.get(rows.transaction))
    return _CallsInTurn(rows, turns, handler, pauses).run(claims)


class _CallsInTurn(Generic[HandleT]):
    """The calls of one local transaction that have no stored answer."""

    def __init__(
        self, rows: SqlRows[HandleT], turns: Turns, handler: ClaimHandler[HandleT], pauses: Pauses
    ) -> None:
        self._rows = rows
        self._turns = turns
        self._handler = handler
        self._pauses = pauses

    def run(self, claims: Sequence[Claim]) -> list[HandlerResult]:
        results: list[HandlerResult] = [RUN_IN_NEXT_BATCH] * len(claims)
        end_at = time.monotonic() + BATCH_MAX_S
        for n, claim in enumerate(claims):
            try:
                results[n] = self._answer(claim)
            except Exception as error:
                if savepoint_problem(error):
                    others = zip(claims, results, strict=True)
                    self._retract([c for c, r in others if c is not claim and not _has_writes(r)])
                raise
            # A callback may release a lock, for which the next handler would wait for ever.
            if has_callbacks() or time.monotonic() >= end_at:
                break
        return results

    def _answer(self, claim: Claim) -> HandlerResult:
        turns = self._turns
        handler = partial(self._handler, [claim])
        result: HandlerResult = RUN_INDIVIDUALLY
        try:
            try:
                (result,) = turns.run(handler, subject_of(claim.call))
            except HandlerAnswer as answer:
                result = RUN_INDIVIDUALLY if follows_database_error(answer) else answer
            if has_callbacks() or not turns.is_independent(has_succeeded=_has_writes(result)):
                result = RUN_INDIVIDUALLY
            if _has_writes(result):
                turns.keep()
        except Exception as error:
            if self._rows.transaction.classify_error(error) is not ErrorClass.NONE:
                if not is_lock_wait(error):
                    self._report_obstacle(claim)
                raise
            # Alone, the call reports its error in the usual way, if it still has one.
            result = RUN_INDIVIDUALLY
        try:
            if not _has_writes(result):
                turns.undo()
            turns.require_same_connection()
        finally:
            self._report_obstacle(claim)
        return result

    def _report_obstacle(self, claim: Claim) -> None:
        if self._turns.obstacle:
            self._pauses.pause(claim.call, self._turns.obstacle)
        elif has_callbacks():
            self._pauses.pause(claim.call, _USES_CALLBACKS)
        elif self._turns.is_slow:
            self._pauses.pause(claim.call, TOO_SLOW)

    def _retract(self, claims: Sequence[Claim]) -> None:
        """Remove the successes that the claim has recorded in advance for calls without writes.

        A handler has ended the transaction behind the library's back. If that was a commit, these
        calls would be taken for duplicates, and succeed without an effect.
        """
        try:
            self._rows.retract(claims)
        except Exception as error:
            xids = ", ".join(claim.call.xid for claim in claims)
            message = (
                "a handler has ended its shared transaction; if it has committed, the calls of %s "
                "count as done without their writes, because their rows were not corrected: %s"
            )
            logger.error(message, xids, driver_message(error))


def _has_writes(result: HandlerResult) -> bool:
    return not isinstance(result, Exception | Rerun)

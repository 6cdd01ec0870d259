"""Closes the fence row of a pivot before an operator decides; `core/pivots.py` has the rules."""

import asyncio
import contextlib

from msgspec.structs import replace

from trypact_coordinator.core.errors import PivotRunning, SkipUnacknowledged
from trypact_coordinator.core.events import (
    ClosePivotCommand,
    DecideCommand,
    Ok,
    PivotLeftOpen,
    Refused,
    Reported,
    SkippedRow,
    Unknown,
)
from trypact_coordinator.core.pivots import unanswered_pivot
from trypact_coordinator.core.transaction import (
    Branch,
    Decision,
    Failure,
    FenceStatus,
    Operation,
    Transaction,
)
from trypact_coordinator.runtime.reconciliation.fences import Fences
from trypact_coordinator.runtime.transactions.driver import Driver
from trypact_coordinator.runtime.transactions.wait_conditions import exists

# Both waits must leave time for the skip within the timeout of a command, 10 s by default.
_INSPECT_TIMEOUT_MS = 2_000
_CALL_WAIT_S = 2
# The decision whose skip leaves a finished row as it is. The other skip would overwrite its answer.
_DECISION_OF_ROW: dict[FenceStatus | None, Decision] = {
    FenceStatus.TRIED: Decision.CONFIRM,
    FenceStatus.REFUSED: Decision.CANCEL,
    FenceStatus.CANCELLED: Decision.CANCEL,
}


class PivotCloser:
    """Sends the requests to the fence of a pivot for an operator's decision.

    Args:
        driver: steps the transactions.
        fences: of their participants.
    """

    def __init__(self, driver: Driver, fences: Fences) -> None:
        self._driver = driver
        self._fences = fences

    async def close_row(self, xid: str, command: DecideCommand) -> SkippedRow | None:
        """Close the row of a pivot, or pass the answer that it has to the core. Safe to retry.

        Returns None if the transaction does not wait for its pivot. Raises SkipUnacknowledged, and
        the errors with which the core rejects the command.
        """
        tx = await self._driver.wait(xid, exists)
        pivot = unanswered_pivot(tx)
        if pivot is None or tx.frozen or tx.is_in_doubt:
            return None
        # The status does not show whether a finished row has an answer or was closed. The answer to
        # a skip shows it, and a skip with the row's own decision changes nothing.
        found = _DECISION_OF_ROW.get(await self._read_status(tx, pivot))
        if found and not (row := await self._skip(tx, pivot, found)).closed:
            return await self._apply_answer(tx, pivot, row)
        closing = ClosePivotCommand(
            command.actor,
            command.reason,
            command.decision,
            command.branch_ids,
            found_closed_for=found,
            audit=command.audit,
        )
        tx = await self._end_calls(xid, closing)
        if (pivot := unanswered_pivot(tx)) is None:
            return None
        row = await self._skip(tx, pivot, command.decision)
        return row if row.closed else await self._apply_answer(tx, pivot, row)

    async def _end_calls(self, xid: str, command: ClosePivotCommand) -> Transaction:
        """Pass the command to the core between two calls, which may follow each other quickly."""
        ends_at = asyncio.get_running_loop().time() + _CALL_WAIT_S
        while True:
            with contextlib.suppress(PivotRunning):
                return await self._driver.request(xid, command)
            try:
                async with asyncio.timeout_at(ends_at):
                    await self._driver.wait(xid, _has_no_call_of_pivot)
            except TimeoutError:
                return await self._driver.request(xid, command)

    async def _read_status(self, tx: Transaction, pivot: Branch) -> FenceStatus | None:
        own = replace(tx, branches=(pivot,))
        reading = await self._fences.read([own], timeout_ms=_INSPECT_TIMEOUT_MS)
        for failed in reading.errors.values():
            name = pivot.spec.participant
            raise SkipUnacknowledged(
                f"{name} has not returned the fence row of the pivot {pivot.spec.id}: "
                f"{failed.error}. Repeat the command when it responds. If it is gone for good, "
                f"first run `trypact participant remove {name} --force`"
            )
        return reading.statuses.get((tx.xid, pivot.spec.id))

    async def _skip(self, tx: Transaction, pivot: Branch, decision: Decision) -> SkippedRow:
        row = await self._fences.skip(tx, pivot, decision)
        if not isinstance(row, Unknown):
            return row
        remedy = "Repeat the command when it responds"
        if row.failure is Failure.NO_HANDLER:
            await self._driver.request(tx.xid, PivotLeftOpen())
            remedy = "The pivot is retried as before"
        raise SkipUnacknowledged(
            f"{pivot.spec.participant} has not acknowledged the skip of the pivot {pivot.spec.id}: "
            f"{row.error}. {remedy}"
        )

    async def _apply_answer(self, tx: Transaction, pivot: Branch, row: SkippedRow) -> SkippedRow:
        """Read the stored result or refusal with a duplicate Try, which decides the transaction."""
        answer = await self._fences.call(tx, pivot, Operation.TRY)
        if not isinstance(answer, Ok | Refused):
            raise SkipUnacknowledged(
                f"the pivot {pivot.spec.id} has an answer, which {pivot.spec.participant} has not "
                "returned. Repeat the command when it responds"
            )
        await self._driver.request(tx.xid, Reported(pivot.spec.id, Operation.TRY, answer))
        return row


def _has_no_call_of_pivot(tx: Transaction) -> bool:
    pivot = unanswered_pivot(tx)
    return pivot is None or not pivot.in_flight

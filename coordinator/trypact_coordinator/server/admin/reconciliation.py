"""The methods of AdminService that compare the journal with the fences, and repair differences."""

# ruff: noqa: N802 - gRPC names the methods

from typing import Any

from trypact._shared.protocol.limits import (
    BRANCHES_MAX,
    DATABASE_BYTES_MAX,
    INSPECT_CURSOR_BYTES_MAX,
    NAME_BYTES_MAX,
    REASON_BYTES_MAX,
    REPLAYS_MAX,
)
from trypact.v1 import admin_pb2

from trypact_coordinator.audit import AuditEntry
from trypact_coordinator.core.errors import InvalidArgument, LimitExceeded
from trypact_coordinator.core.reconciliation import Difference
from trypact_coordinator.core.validation import check_size
from trypact_coordinator.ports import Query
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.runtime.reconciliation.comparison import Comparison
from trypact_coordinator.runtime.reconciliation.repair import Repaired, Step
from trypact_coordinator.server import wire
from trypact_coordinator.server.audit_entry import audit_entry


class ReconciliationMethods:
    """A base class of AdminService."""

    _coordinator: Coordinator

    async def CompareFences(
        self, request: admin_pb2.CompareFencesRequest, context: object
    ) -> admin_pb2.CompareFencesResponse:
        """Return the differences in one page of transactions, or of a fence's rows."""
        comparer, name = self._coordinator.comparer, request.participant
        since = request.since.seconds * 1_000_000 + request.since.nanos // 1_000
        if not 0 <= since <= self._coordinator.clock.now():
            raise InvalidArgument("since", "must not be before 1970 or in the future")
        check_size("cursor", request.cursor, DATABASE_BYTES_MAX + 1 + INSPECT_CURSOR_BYTES_MAX)
        check_size("participant", name, NAME_BYTES_MAX)
        if not request.from_fence:
            began_after = request.began_after_us if request.HasField("began_after_us") else since
            query = Query(participant=name, created_after=began_after)
            found = await comparer.from_journal(query, request.cursor, set(request.skipped), since)
        elif name:
            found = await comparer.from_fence(name, since, request.cursor)
        else:
            raise InvalidArgument("participant", "is required when from_fence is set")
        return admin_pb2.CompareFencesResponse(
            differences=map(_difference, found.differences),
            compared=found.compared,
            unchecked=[
                admin_pb2.UncheckedFence(
                    participant=participant,
                    failure=wire.number(why.failure),
                    error=why.error,
                    is_transient=why.is_transient and participant not in request.skipped,
                )
                for participant, why in found.errors.items()
            ],
            cleaned=found.cleaned,
            removed=found.removed,
            next_cursor=found.next_cursor,
            oldest_at=wire.timestamp(found.oldest_at),
            loss=self._coordinator.history.loss,
            covers_loss=not request.from_fence and await self._covers_loss(found, since),
            retention_ms=self._coordinator.pruner.retention_ms,
        )

    async def _covers_loss(self, page: Comparison, since: int) -> bool:
        history = self._coordinator.history
        if not history.loss:
            return False
        if page.first_epoch is not None and history.precedes_loss(page.first_epoch):
            return True
        older = Query(created_before=since + 1)
        return not (
            page.next_cursor or (await self._coordinator.operators.find(older, "", 1)).transactions
        )

    async def RepairTransaction(
        self, request: admin_pb2.RepairTransactionRequest, context: object
    ) -> admin_pb2.RepairTransactionResponse:
        """Replay one lost operation, or pass the state of the fences to the transaction."""
        repairer, xid = self._coordinator.repairer, wire.xid_of(request.xid)
        if request.branch_id:
            (repaired,) = await repairer.replay([self._step(request, context, request)])
        else:
            if (count := len(request.lost_branches)) > BRANCHES_MAX:
                raise LimitExceeded(
                    "lost_branches", f"must have at most {BRANCHES_MAX} items, got {count}"
                )
            lost = [(b.participant, wire.branch_id_of(b.branch_id)) for b in request.lost_branches]
            entry = self._entry(request, context, "reconcile", xid)
            repaired = await repairer.resolve(xid, lost, entry)
        return _response(repaired)

    async def ReplayOperations(
        self, request: admin_pb2.ReplayOperationsRequest, context: object
    ) -> admin_pb2.ReplayOperationsResponse:
        """Replay a page of lost operations."""
        if not 1 <= (count := len(request.items)) <= REPLAYS_MAX:
            raise InvalidArgument("items", f"must have 1 to {REPLAYS_MAX} entries, got {count}")
        steps = [self._step(request, context, each, each.ignore_result) for each in request.items]
        results = await self._coordinator.repairer.replay(steps)
        return admin_pb2.ReplayOperationsResponse(results=map(_response, results))

    def _step(self, request: Any, context: object, item: Any, ignores_result: bool = False) -> Step:
        xid, branch_id = wire.xid_of(item.xid), wire.branch_id_of(item.branch_id)
        operation = wire.operation_of(item.operation)
        detail = operation.name.capitalize() + (", with any result" if ignores_result else "")
        entry = self._entry(request, context, "replay", xid, branch_id=branch_id, detail=detail)
        return Step(xid, branch_id, operation, entry, ignores_result)

    async def AcceptFence(
        self, request: admin_pb2.AcceptFenceRequest, context: object
    ) -> admin_pb2.AcceptFenceResponse:
        """Replace the id of the fence that a participant's instances must have."""
        name = request.participant
        check_size("participant", name, NAME_BYTES_MAX + DATABASE_BYTES_MAX)
        entry = self._entry(request, context, "accept fence", name)
        await self._coordinator.fence_ids.accept(name, request.fence_id, request.restored, entry)
        return admin_pb2.AcceptFenceResponse()

    async def AcceptLoss(
        self, request: admin_pb2.AcceptLossRequest, context: object
    ) -> admin_pb2.AcceptLossResponse:
        """End the alert for lost history."""
        history = self._coordinator.history
        entry = self._entry(request, context, "accept loss", "", detail=history.loss)
        if history.loss:
            await history.accept_loss(entry)
        return admin_pb2.AcceptLossResponse()

    def _entry(
        self, request: Any, context: object, command: str, target: str, **fields: str
    ) -> AuditEntry:
        if not request.reason.strip():
            raise InvalidArgument("reason", "is required; it is recorded in the audit log")
        check_size("reason", request.reason, REASON_BYTES_MAX)
        actor, reason = request.actor, request.reason
        return audit_entry(
            self._coordinator, context, command, target, actor=actor, reason=reason, **fields
        )


def _response(repaired: Repaired) -> admin_pb2.RepairTransactionResponse:
    return admin_pb2.RepairTransactionResponse(
        outcome=wire.number(repaired.outcome),
        reason=repaired.reason,
        is_transient=repaired.is_transient,
        is_postponed=repaired.is_postponed,
    )


def _difference(found: Difference) -> admin_pb2.Difference:
    return admin_pb2.Difference(
        kind=wire.number(found.kind),
        xid=found.xid,
        branch_id=found.branch.id,
        branch_kind=wire.number(found.branch.kind),
        action=found.branch.action,
        database=found.database,
        state=wire.number(found.state),
        fence=wire.number(found.fence),
        replays=[
            admin_pb2.Replay(operation=wire.number(each.operation), at=wire.timestamp(each.at))
            for each in found.replays
        ],
    )

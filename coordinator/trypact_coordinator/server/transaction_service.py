"""TransactionService: the gRPC service for initiators."""

# ruff: noqa: N802 - gRPC names the methods

from collections.abc import AsyncIterator
from functools import cache

from trypact.v1 import initiator_pb2, initiator_pb2_grpc

from trypact_coordinator.ports import DecisionStatus
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.runtime.tokens import INITIATOR
from trypact_coordinator.server import wire
from trypact_coordinator.server.access import current_caller
from trypact_coordinator.server.execute_stream import ExecuteStream, UnaryMethod


class TransactionService(initiator_pb2_grpc.TransactionServiceServicer):
    """Converts requests and responses, and calls the coordinator."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._streams: set[ExecuteStream] = set()
        self._draining = False

    def drain(self) -> None:
        """Notify all initiators with a stream that the coordinator is shutting down."""
        self._draining = True
        for stream in self._streams:
            stream.drain()

    async def Execute(
        self, request: initiator_pb2.ExecuteRequest, context: object
    ) -> initiator_pb2.ExecuteResponse:
        """Run a one-shot transaction."""
        default_timeout_ms = self._coordinator.policy.default_timeout_ms
        tx = await self._coordinator.execute(*wire.execution_of(request, default_timeout_ms))
        return initiator_pb2.ExecuteResponse(outcome=wire.transaction_outcome(tx))

    async def ExecuteStream(
        self,
        request_iterator: AsyncIterator[initiator_pb2.ExecuteStreamRequest],
        context: object,
    ) -> AsyncIterator[initiator_pb2.ExecuteStreamResponse]:
        """Process requests about many transactions over one stream."""
        unary_methods: dict[str, UnaryMethod] = {
            "begin": self.Begin,
            "try_branch": self.Try,
            "commit": self.Commit,
            "rollback": self.Rollback,
        }
        stream = ExecuteStream(self._coordinator, unary_methods)
        self._streams.add(stream)
        if self._draining:
            stream.drain()
        try:
            async for response in stream.serve(request_iterator):
                yield response
        finally:
            self._streams.discard(stream)

    async def Begin(
        self, request: initiator_pb2.BeginRequest, context: object
    ) -> initiator_pb2.BeginResponse:
        """Start an interactive transaction."""
        default_timeout_ms = self._coordinator.policy.default_timeout_ms
        spec = wire.spec_of(request.begin, (), default_timeout_ms, interactive=True)
        tx = await self._coordinator.begin(spec)
        return initiator_pb2.BeginResponse(outcome=wire.transaction_outcome(tx))

    async def Try(
        self, request: initiator_pb2.TransactionServiceTryRequest, context: object
    ) -> initiator_pb2.TransactionServiceTryResponse:
        """Register a branch and call its Try."""
        xid = wire.xid_of(request.xid)
        spec = None
        if request.HasField("begin"):
            default_timeout_ms = self._coordinator.policy.default_timeout_ms
            spec = wire.spec_of(request.begin, (), default_timeout_ms, interactive=True)
        branch = wire.branch_spec(request.branch, "branch")
        deliveries = wire.branch_specs(request.deliveries, "deliveries")
        tried = await self._coordinator.try_branch(xid, spec, branch, deliveries)
        return initiator_pb2.TransactionServiceTryResponse(branch=wire.branch_outcome(tried))

    async def EndCall(
        self, request: initiator_pb2.EndCallRequest, context: object
    ) -> initiator_pb2.EndCallResponse:
        """Record that a joined service has added all branches of a call."""
        await self._coordinator.end_call(wire.xid_of(request.xid), wire.ended_call_of(request))
        return initiator_pb2.EndCallResponse()

    async def Commit(
        self, request: initiator_pb2.CommitRequest, context: object
    ) -> initiator_pb2.CommitResponse:
        """Decide Confirm."""
        tx = await self._coordinator.commit(
            wire.xid_of(request.xid),
            wire.commit_of(request),
            wire.wait_until_of(request.wait_until),
        )
        return initiator_pb2.CommitResponse(outcome=wire.transaction_outcome(tx))

    async def Rollback(
        self, request: initiator_pb2.RollbackRequest, context: object
    ) -> initiator_pb2.RollbackResponse:
        """Decide Cancel."""
        tx = await self._coordinator.rollback(
            wire.xid_of(request.xid),
            request.reason,
            wire.branch_specs(request.deliveries, "deliveries"),
            wire.wait_until_of(request.wait_until),
        )
        return initiator_pb2.RollbackResponse(outcome=wire.transaction_outcome(tx))

    async def Get(
        self, request: initiator_pb2.GetRequest, context: object
    ) -> initiator_pb2.GetResponse:
        """Return the state of a transaction."""
        tx = await self._coordinator.get(wire.xid_of(request.xid))
        return initiator_pb2.GetResponse(outcome=wire.transaction_outcome(tx))

    async def Wait(
        self, request: initiator_pb2.WaitRequest, context: object
    ) -> initiator_pb2.WaitResponse:
        """Return the state of a transaction when it is decided or settled."""
        xid = wire.xid_of(request.xid)
        tx = await self._coordinator.wait(xid, wire.wait_until_of(request.wait_until))
        return initiator_pb2.WaitResponse(outcome=wire.transaction_outcome(tx))

    async def GetDecision(
        self, request: initiator_pb2.GetDecisionRequest, context: object
    ) -> initiator_pb2.GetDecisionResponse:
        """Return the decision for an xid."""
        if request.cancel_if_unknown:
            current_caller().require(INITIATOR)
        xid = wire.xid_of(request.xid)
        return _decision(await self._coordinator.decision(xid, request.cancel_if_unknown))

    async def GetDecisions(
        self, request: initiator_pb2.GetDecisionsRequest, context: object
    ) -> initiator_pb2.GetDecisionsResponse:
        """Return the decisions for many xids."""
        statuses = await self._coordinator.decisions(list(request.xids))
        return initiator_pb2.GetDecisionsResponse(decisions=map(_decision, statuses))

    async def ReportBranch(
        self, request: initiator_pb2.ReportBranchRequest, context: object
    ) -> initiator_pb2.ReportBranchResponse:
        """Complete a PENDING operation with the participant's answer."""
        xid, branch_id = wire.xid_of(request.xid), wire.branch_id_of(request.branch_id)
        await self._require_participant_of(xid, branch_id)
        # How far this clock is ahead of the caller's.
        ahead_us = self._coordinator.clock.now() - request.now_us if request.now_us else 0
        decision, accepted = await self._coordinator.report(
            xid,
            branch_id,
            wire.operation_of(request.operation),
            wire.reported_answer(request.answer, ahead_us),
        )
        return initiator_pb2.ReportBranchResponse(decision=wire.number(decision), accepted=accepted)

    async def _require_participant_of(self, xid: str, branch_id: str) -> None:
        """Raise NotAllowed unless the caller may act as the participant of a branch."""
        caller = current_caller()
        if caller.token is None:
            return
        for branch in (await self._coordinator.get(xid)).branches:
            if branch.spec.id == branch_id:
                caller.require_participant(branch.spec.participant)


# There are only a few statuses, and a response has up to 1,000.
@cache
def _decision(status: DecisionStatus) -> initiator_pb2.GetDecisionResponse:
    return initiator_pb2.GetDecisionResponse(
        decision=wire.number(status.decision), settled=status.settled, closed=status.closed
    )

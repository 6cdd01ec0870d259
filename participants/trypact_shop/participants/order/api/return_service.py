"""ReturnService: returns of shipped goods."""

import asyncio
from typing import Any

from sqlalchemy import Engine

from trypact_shop.contracts import validation as checks
from trypact_shop.contracts.validation import one_of
from trypact_shop.participants.order.api.changes import OrderChanges
from trypact_shop.participants.order.storage import queries, returns
from trypact_shop.participants.order.storage.returns import Step
from trypact_shop.participants.order.storage.tables import ReturnReason, ReturnState
from trypact_shop.runtime.calls import callers
from trypact_shop.runtime.calls.rpc import threaded
from trypact_shop.runtime.persistence.database import reading
from trypact_shop.v1 import return_pb2, return_pb2_grpc


class ReturnService(return_pb2_grpc.ReturnServiceServicer):
    """Serves proto/trypact_shop/v1/return.proto."""

    def __init__(self, engine: Engine, changes: OrderChanges) -> None:
        self._reading = reading(engine)
        self._changes = changes

    async def ApplyForReturn(
        self, request: return_pb2.ApplyForReturnRequest, context: Any
    ) -> return_pb2.ApplyForReturnResponse:
        """Create a return of a shipped order."""
        return_id = await self._changes.locally(
            returns.apply,
            request.shop_order_id,
            {item.order_id: item.quantity for item in request.items},
            one_of(ReturnReason, "reason", request.reason),
            request.note,
            keeps_goods=request.keeps_goods,
        )
        created = await asyncio.to_thread(self._get, return_id)
        return return_pb2.ApplyForReturnResponse(return_request=created)

    async def ChangeReturn(
        self, request: return_pb2.ChangeReturnRequest, context: Any
    ) -> return_pb2.ChangeReturnResponse:
        """Continue a return with an answer of the buyer, the seller or the platform."""
        expected = request.expected_state
        await self._changes.locally(
            returns.change,
            request.return_id,
            one_of(Step, "step", request.step),
            remark=request.remark,
            express_company=request.parcel.express_company,
            parcel_number=request.parcel.parcel_number,
            is_unsellable=request.is_unsellable,
            expected_state=one_of(ReturnState, "expected_state", expected) if expected else None,
        )
        changed = await asyncio.to_thread(self._get, request.return_id)
        return return_pb2.ChangeReturnResponse(return_request=changed)

    @threaded
    def ListReturns(self, request: return_pb2.ListReturnsRequest) -> return_pb2.ListReturnsResponse:
        """Return the returns of a buyer or an order, or those in some states."""
        checks.whole("buyer_user_id", request.buyer_user_id, 0, checks.ID_MAX)
        checks.whole("order_id", request.order_id, 0, checks.ID_MAX)
        for state in request.states:
            one_of(ReturnState, "states", state)
        with self._reading.connect() as connection:
            found = queries.returns(connection, request, callers.current())
        return return_pb2.ListReturnsResponse(returns=found)

    def _get(self, return_id: int) -> return_pb2.Return:
        with self._reading.connect() as connection:
            row = queries.return_of(connection, return_id)
            return queries.return_messages(connection, [row])[0]

"""The background jobs: report packed orders to the order service, and pack parcels by time."""

import asyncio
import logging
from collections.abc import Sequence

import grpc.aio
from sqlalchemy import Connection, Engine, select
from trypact.outbox import Delivered, PublishResult, Sent

from trypact_shop.clock import now_us
from trypact_shop.contracts.order import ORDER_CHANGED
from trypact_shop.contracts.warehouse import PARCELS_DIFFER
from trypact_shop.participants.warehouse import shipments
from trypact_shop.participants.warehouse.packing import Packer
from trypact_shop.participants.warehouse.tables import State, shipment
from trypact_shop.runtime.messaging.topic_publisher import TopicPublisher
from trypact_shop.runtime.persistence.database import in_thread
from trypact_shop.runtime.process.jobs import logging_errors
from trypact_shop.v1 import order_pb2, order_pb2_grpc

logger = logging.getLogger(__name__)

# How long the relay waits for a flow, in seconds. Then it reports the order again later.
_TIMEOUT_S = 2.0
_PACK_INTERVAL_S = 1.0
# The refusals after which the relay reads the parcels again, and retries the report.
_RETRIED = ("failed", ORDER_CHANGED, PARCELS_DIFFER)


class OrderPublisher(TopicPublisher):
    """Reports the packed parcels of a shop's order, which then leave in the flow "order.ship".

    Args:
        engine: of the warehouse's database.
        orders: the channel to the order service.
    """

    def __init__(self, engine: Engine, orders: grpc.aio.Channel) -> None:
        self._engine = engine
        self._orders = order_pb2_grpc.OrderServiceStub(orders)
        self.topics = {"order.ship": self._ship}

    async def _ship(self, shop_order_id: int) -> PublishResult:
        """Ship the order of a shop."""
        packed = await in_thread(self._engine, _packed, shop_order_id)
        if not packed:
            return Delivered()
        ship = order_pb2.ShipOrderRequest(
            shop_order_id=shop_order_id,
            express_company=shipments.joined(company for company, _ in packed),
            parcel_number=shipments.joined(number for _, number in packed),
        )
        try:
            answer = await self._orders.ShipOrder(ship, timeout=_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                return Sent("order.ship is not decided")
            raise
        if answer.refusal.code in _RETRIED:
            return Sent(answer.refusal.reason)
        if answer.HasField("refusal"):
            # No retry: `warehouse.put_back` or `warehouse.ship` updates the parcels.
            logger.info("order %d is not shipped: %s", shop_order_id, answer.refusal.reason)
        return Delivered()


def _packed(connection: Connection, shop_order_id: int) -> Sequence[tuple[str, str]]:
    """Return the company and the number of each packed parcel that has not left."""
    query = select(shipment.c.express_company, shipment.c.parcel_number).where(
        shipment.c.shop_order_id == shop_order_id,
        shipment.c.state.in_((State.PACKED, State.SHIPPING)),
        # A seller's parcel is SHIPPING before it has a number.
        shipment.c.parcel_number != "",
    )
    rows = connection.execute(query.order_by(shipment.c.shipment_id))
    return [(row.express_company, row.parcel_number) for row in rows]


async def pack_by_time(packer: Packer, after_s: float) -> None:
    """Pack each parcel `after_s` seconds after its pieces were deducted."""
    while True:
        await asyncio.sleep(_PACK_INTERVAL_S)
        with logging_errors("the packing of parcels"):
            await packer.pack_due(now_us() / 1e6 - after_s)

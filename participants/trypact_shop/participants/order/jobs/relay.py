"""Runs the flows that the order participant's outbox requests.

A handler starts no transaction. It writes a message, and the relay passes the message here.
"""

from trypact.outbox import Delivered, PublishResult, Sent

from trypact_shop.flows.flow import Refused
from trypact_shop.participants.order.api.changes import OrderChanges
from trypact_shop.participants.order.storage.queries import shop_order_of
from trypact_shop.runtime.messaging.topic_publisher import TopicPublisher
from trypact_shop.v1 import order_pb2


class FlowPublisher(TopicPublisher):
    """A publisher whose destination is a flow."""

    def __init__(self, changes: OrderChanges) -> None:
        self._changes = changes
        self.topics = {
            "order.cancel": self._cancel,
            "order.ship": self._end_shipment,
            "order.receive": self._receive,
            "order.settle": self._settle,
            "order.settle_timer": changes.start_settle_timer,
            "order.refund": self._refund,
            "order.return_due": changes.start_return_timer,
            "order.cancel_timer": changes.cancel_timer,
        }

    async def _cancel(self, order_id: int, reason: str) -> PublishResult:
        """Run `order.cancel`. The message is delivered once the order is paid or cancelled."""
        order, refused = await self._changes.cancel(order_id, reason)
        # A payment has arrived. If the order does not accept it, the order is still unpaid.
        is_unpaid = order.status == order_pb2.ORDER_STATUS_CREATED
        return _result(refused, retries=is_unpaid)

    async def _end_shipment(self, shop_order_id: int) -> PublishResult:
        """Run `order.ship` after a refund. The message is delivered once the order is not PAID."""
        order, refused = await self._changes.end_shipment(shop_order_id)
        status = shop_order_of(order, shop_order_id).status
        return _result(refused, retries=status == order_pb2.ORDER_STATUS_PAID)

    async def _receive(self, shop_order_id: int) -> PublishResult:
        """Run `order.receive`. The message is delivered once the order is not SHIPPED any more."""
        order, refused = await self._changes.receive(shop_order_id)
        status = shop_order_of(order, shop_order_id).status
        return _result(refused, retries=status == order_pb2.ORDER_STATUS_SHIPPED)

    async def _settle(self, shop_order_id: int) -> PublishResult:
        """Run `order.settle`. An open return requests it again at its end."""
        order, refused = await self._changes.settle(shop_order_id)
        shop = shop_order_of(order, shop_order_id)
        is_received = shop.status == order_pb2.ORDER_STATUS_RECEIVED
        return _result(refused, retries=is_received and not shop.has_open_return)

    async def _refund(self, return_id: int) -> PublishResult:
        """Run `order.refund` for a return."""
        has_ended = await self._changes.refund_return(return_id)
        return Delivered() if has_ended else Sent("the refund is not decided")


def _result(refused: Refused | None, *, retries: bool) -> PublishResult:
    """Return that a flow has ended, or that a refused one is retried later."""
    return Sent(refused.reason) if refused is not None and retries else Delivered()

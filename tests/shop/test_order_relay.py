"""The relay of the order participant, which runs the flows of expired timers."""

import pytest
from trypact.outbox import Delivered, Message, PublishResult, Sent, Unknown
from trypact_shop.contracts.errors import NotAnswering
from trypact_shop.flows.flow import Refused
from trypact_shop.participants.order.api.changes import Changed, OrderChanges
from trypact_shop.participants.order.jobs.relay import FlowPublisher
from trypact_shop.v1 import order_pb2

pytestmark = pytest.mark.long

CREATED = order_pb2.ORDER_STATUS_CREATED
SHIPPED = order_pb2.ORDER_STATUS_SHIPPED
RECEIVED = order_pb2.ORDER_STATUS_RECEIVED
CLOSED = order_pb2.ORDER_STATUS_CLOSED
PAID = order_pb2.ORDER_STATUS_PAID
CANCELLED = order_pb2.ORDER_STATUS_CANCELLED


class Changes(OrderChanges):
    """Changes with a given result."""

    def __init__(
        self,
        status: order_pb2.OrderStatus.ValueType,
        refused: Refused | None,
        *,
        fails: bool = False,
    ) -> None:
        shop = order_pb2.ShopOrder(order_id=1007, status=status)
        self._result = order_pb2.Order(order_id=7, status=status, shops=[shop]), refused
        self._fails = fails

    async def cancel(self, order_id: int, reason: str) -> Changed:
        assert (order_id, reason) == (7, "not paid in time")
        if self._fails:
            raise NotAnswering("no answer")
        return self._result

    async def receive(self, shop_order_id: int) -> Changed:
        assert shop_order_id == 1007
        return self._result


CANCEL = Message("order.cancel", {"order_id": 7, "reason": "not paid in time"})


@pytest.mark.parametrize(
    ("status", "refused", "expected"),
    [
        (CANCELLED, None, Delivered()),
        (PAID, Refused("order", "illegal_cancel"), Delivered()),
        # The payment may still be refused, for example because of its amount.
        (CREATED, Refused("payment", "paid"), Sent("paid")),
    ],
)
async def test_relay_repeats_the_cancellation_while_the_order_is_unpaid(
    status: order_pb2.OrderStatus.ValueType, refused: Refused | None, expected: PublishResult
) -> None:
    assert await FlowPublisher(Changes(status, refused)).publish([CANCEL]) == [expected]


async def test_relay_repeats_the_cancellation_when_its_outcome_is_unknown() -> None:
    publisher = FlowPublisher(Changes(CREATED, None, fails=True))
    assert await publisher.publish([CANCEL]) == [Unknown("no answer")]


@pytest.mark.parametrize(
    ("status", "refused", "expected"),
    [
        (RECEIVED, None, Delivered()),
        (CLOSED, Refused("order", "illegal_receive"), Delivered()),
        (SHIPPED, Refused("order", "failed", "try again later"), Sent("failed: try again later")),
    ],
)
async def test_relay_repeats_the_receipt_while_the_order_is_shipped(
    status: order_pb2.OrderStatus.ValueType, refused: Refused | None, expected: PublishResult
) -> None:
    message = Message("order.receive", {"shop_order_id": 1007})
    assert await FlowPublisher(Changes(status, refused)).publish([message]) == [expected]

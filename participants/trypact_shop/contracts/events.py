"""The events that the order service publishes to a broker; see `order/storage/events.py`."""

from dataclasses import dataclass

CREATED = "order.created"
PAID = "order.paid"
FAILED = "order.failed"
REPRICED = "order.repriced"
CANCELLED = "order.cancelled"
SHIPPED = "order.shipped"
RECEIVED = "order.received"
COMPLETED = "order.completed"
REFUNDED = "order.refunded"
TOPICS = (CREATED, PAID, FAILED, REPRICED, CANCELLED, SHIPPED, RECEIVED, COMPLETED, REFUNDED)
# The topics of each consumer group of the shop.
GROUPS = {"member": (PAID, REFUNDED)}


@dataclass(frozen=True, slots=True)
class Event:
    """The payload of an event."""

    # The payment order.
    order_id: int
    buyer_user_id: int
    # The order of one shop; 0 for the whole purchase.
    shop_order_id: int
    # The refunded amount, or the price after all discounts with the shipping fee.
    amount_cents: int
    # The reason of a failure.
    reason: str = ""

"""The events that the order service publishes to a message broker; see `order/events.py`."""

from dataclasses import dataclass

from trypact_shop.contracts import topics

TOPICS = (
    "order.created",
    "order.paid",
    "order.failed",
    "order.repriced",
    "order.cancelled",
    "order.shipped",
    "order.received",
    "order.completed",
    "order.refunded",
)
# The topics of each consumer group of the shop.
GROUPS = {"member": (topics.ORDER_PAID, topics.ORDER_REFUNDED)}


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

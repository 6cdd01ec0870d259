"""The release of stock whose order is cancelled or missing."""

from dataclasses import dataclass

from trypact import Branch, message, tcc

from trypact_shop.contracts import dispatch, inventory, topics
from trypact_shop.flows.flow import Flow


@dataclass(frozen=True, slots=True)
class Release(Flow):
    """Make the reserved stock of an order available again."""

    name = "inventory.release"

    # False for a missing order. It is not reported as cancelled, because a new order can get its
    # number before the message is delivered.
    is_cancelled: bool = True

    @property
    def key(self) -> str:
        return str(self.order_id)

    def branches(self) -> list[Branch]:
        branches = [tcc(inventory.RELEASE, inventory.OrderStockRequest(self.order_id), id="stock")]
        if self.is_cancelled:
            unlock = dispatch.DispatchRequest(self.order_id)
            branches.append(message(topic=topics.ORDER_CANCELLED, payload=unlock, id="cancelled"))
        return branches

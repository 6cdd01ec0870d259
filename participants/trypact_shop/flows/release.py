"""The release of stock whose order is cancelled or missing."""

from dataclasses import dataclass

from trypact import Branch, message, tcc

from trypact_shop.contracts.dispatch import DispatchRequest
from trypact_shop.contracts.inventory import OrderStockRequest
from trypact_shop.flows.cancel import CANCELLED


@dataclass(frozen=True, slots=True)
class Release:
    """Make the reserved stock of an order available again."""

    order_id: int
    buyer_user_id: int = 0

    @property
    def name(self) -> str:
        """See `Flow`."""
        return "inventory.release"

    @property
    def key(self) -> str:
        """See `Flow`."""
        return str(self.order_id)

    def branches(self) -> list[Branch]:
        """See `Flow`."""
        return [
            tcc("inventory.release", OrderStockRequest(self.order_id), id="stock"),
            message(topic=CANCELLED, payload=DispatchRequest(self.order_id), id="cancelled"),
        ]

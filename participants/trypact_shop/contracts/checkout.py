"""Actions and payloads of the checkout participant."""

from dataclasses import dataclass

from trypact import Action

from trypact_shop.contracts import validation as checks
from trypact_shop.contracts.inventory import Line


@dataclass(frozen=True, slots=True)
class ClearCartRequest:
    """Remove the items of an order from its buyer's cart."""

    order_id: int
    buyer_user_id: int
    lines: list[Line]

    def __post_init__(self) -> None:
        checks.identity("order_id", self.order_id)
        checks.identity("buyer_user_id", self.buyer_user_id)
        checks.whole("lines (how many)", len(self.lines), 1, checks.LINES_MAX)


# For messages.
CLEAR_CART = Action("checkout.clear_cart", request=ClearCartRequest)

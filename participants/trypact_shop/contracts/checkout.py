"""Actions and payloads of the checkout participant."""

from dataclasses import dataclass

from trypact import Action

from trypact_shop.contracts import validation as checks
from trypact_shop.contracts.inventory import Line
from trypact_shop.contracts.validation import Checked, Id


@dataclass(frozen=True, slots=True)
class ClearCartRequest(Checked):
    """Remove the items of an order from its buyer's cart."""

    order_id: Id
    buyer_user_id: Id
    lines: list[Line]

    def _check(self) -> None:
        checks.whole("number of lines", len(self.lines), 1, checks.LINES_MAX)


# For messages.
CLEAR_CART = Action("checkout.clear_cart", request=ClearCartRequest)

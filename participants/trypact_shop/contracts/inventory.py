"""Actions and payloads of the inventory participant."""

from dataclasses import dataclass

from trypact import Action

from trypact_shop.contracts import validation as checks
from trypact_shop.contracts.validation import Checked, Id, Quantity


@dataclass(frozen=True, slots=True)
class Line(Checked):
    """A quantity of one sku."""

    sku_id: Id
    quantity: Quantity


@dataclass(frozen=True, slots=True)
class ReserveRequest(Checked):
    """Freeze these pieces for an order; all of them or none."""

    order_id: Id
    lines: list[Line]
    # The order is paid when it is placed, so Confirm sells the pieces instead of locking them.
    paid: bool = False

    def _check(self) -> None:
        checks.whole("lines (how many)", len(self.lines), 1, checks.LINES_MAX)
        checks.distinct("lines.sku_id", [line.sku_id for line in self.lines])


@dataclass(frozen=True, slots=True)
class OrderStockRequest(Checked):
    """Move the stock that is locked for an order."""

    order_id: Id


@dataclass(frozen=True, slots=True)
class TakeBackRequest(Checked):
    """Take sold pieces of an order back into the stock, or write them off."""

    order_id: Id
    lines: list[Line]

    def _check(self) -> None:
        checks.whole("lines (how many)", len(self.lines), 1, checks.LINES_MAX)
        checks.distinct("lines.sku_id", [line.sku_id for line in self.lines])


# For tcc branches.
RESERVE = Action("inventory.reserve", request=ReserveRequest)
DEDUCT = Action("inventory.deduct", request=OrderStockRequest)
RELEASE = Action("inventory.release", request=OrderStockRequest)
RETURN = Action("inventory.return", request=TakeBackRequest)
WRITE_OFF = Action("inventory.write_off", request=TakeBackRequest)

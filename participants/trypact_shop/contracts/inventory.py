"""Actions and payloads of the inventory participant."""

from collections.abc import Collection
from dataclasses import dataclass, field

from trypact import Action

from trypact_shop.contracts import validation as checks
from trypact_shop.contracts.validation import Checked, Id, Quantity


@dataclass(frozen=True, slots=True)
class Line(Checked):
    """A quantity of one sku."""

    sku_id: Id
    quantity: Quantity


@dataclass(frozen=True, slots=True)
class Place(Checked):
    """A sku in a warehouse. An order has one parcel for the pieces of each place."""

    sku_id: Id
    warehouse_id: Id


def refund_rank(place: Place, shipped: Collection[Place]) -> tuple[bool, int]:
    """Return the sort key of a place from which a refund takes pieces.

    Pieces whose parcel was `shipped` by itself come last, so that a refund before the shipment
    takes only waiting pieces. The inventory and the warehouse both use this order, also for
    returns, so their counts agree even if the messages of refunds overtake each other.
    """
    return place in shipped, place.warehouse_id


@dataclass(frozen=True, slots=True)
class ReserveRequest(Checked):
    """Freeze these pieces for an order; all of them or none."""

    order_id: Id
    lines: list[Line]
    # The order is paid when it is placed, so Confirm sells the pieces instead of locking them.
    paid: bool = False

    def _check(self) -> None:
        checks.whole("number of lines", len(self.lines), 1, checks.LINES_MAX)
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
    # See `refund_rank`.
    shipped: list[Place] = field(default_factory=list)

    def _check(self) -> None:
        checks.whole("number of lines", len(self.lines), 1, checks.LINES_MAX)
        checks.distinct("lines.sku_id", [line.sku_id for line in self.lines])


# For tcc branches.
RESERVE = Action("inventory.reserve", request=ReserveRequest)
DEDUCT = Action("inventory.deduct", request=OrderStockRequest)
RELEASE = Action("inventory.release", request=OrderStockRequest)
RETURN = Action("inventory.return", request=TakeBackRequest)
WRITE_OFF = Action("inventory.write_off", request=TakeBackRequest)

"""Actions and payloads of the inventory participant."""

from dataclasses import dataclass

from trypact import Action

from trypact_shop.contracts import validation as checks


@dataclass(frozen=True, slots=True)
class Line:
    """A quantity of one sku."""

    sku_id: int
    quantity: int

    def __post_init__(self) -> None:
        checks.identity("sku_id", self.sku_id)
        checks.quantity("quantity", self.quantity)


@dataclass(frozen=True, slots=True)
class ReserveRequest:
    """Freeze these pieces for an order; all of them or none."""

    order_id: int
    lines: list[Line]
    # The order is paid when it is placed, so Confirm sells the pieces instead of locking them.
    paid: bool = False

    def __post_init__(self) -> None:
        checks.identity("order_id", self.order_id)
        checks.whole("lines (how many)", len(self.lines), 1, checks.LINES_MAX)
        checks.distinct("lines.sku_id", [line.sku_id for line in self.lines])


@dataclass(frozen=True, slots=True)
class Held:
    """Pieces held for an order in one warehouse."""

    sku_id: int
    warehouse_id: int
    quantity: int


@dataclass(frozen=True, slots=True)
class ReserveResult:
    """The warehouses that the pieces are taken from."""

    held: list[Held]


@dataclass(frozen=True, slots=True)
class OrderStockRequest:
    """Move the stock that is locked for an order."""

    order_id: int

    def __post_init__(self) -> None:
        checks.identity("order_id", self.order_id)


@dataclass(frozen=True, slots=True)
class TakeBackRequest:
    """Take sold pieces of an order back into the stock, or write them off."""

    order_id: int
    lines: list[Line]

    def __post_init__(self) -> None:
        checks.identity("order_id", self.order_id)
        checks.whole("lines (how many)", len(self.lines), 1, checks.LINES_MAX)
        checks.distinct("lines.sku_id", [line.sku_id for line in self.lines])


# For tcc branches.
RESERVE = Action("inventory.reserve", request=ReserveRequest, result=ReserveResult)
DEDUCT = Action("inventory.deduct", request=OrderStockRequest)
RELEASE = Action("inventory.release", request=OrderStockRequest)
RETURN = Action("inventory.return", request=TakeBackRequest)
WRITE_OFF = Action("inventory.write_off", request=TakeBackRequest)

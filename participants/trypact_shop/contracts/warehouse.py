"""Actions and payloads of the warehouse participant."""

from collections import Counter
from dataclasses import dataclass, field

from trypact import Action

from trypact_shop.contracts import validation as checks
from trypact_shop.contracts.inventory import Line, Place
from trypact_shop.contracts.validation import Checked, Id, Text

# The code of a refusal of parcels whose pieces or numbers are not those of the request.
PARCELS_DIFFER = "parcels_differ"


@dataclass(frozen=True, slots=True)
class Parcel(Checked):
    """Pieces of one shop's order that leave one warehouse together."""

    # The dispatch order.
    shipment_id: Id
    order_id: Id
    shop_order_id: Id
    warehouse_id: Id
    packing: Text
    express_company: Text
    lines: list[Line]

    def _check(self) -> None:
        checks.distinct("lines.sku_id", [line.sku_id for line in self.lines])


@dataclass(frozen=True, slots=True)
class ParcelsRequest:
    """Lock, deduct or unlock the pieces of orders. It has all parcels of each order."""

    parcels: list[Parcel]

    def __post_init__(self) -> None:
        checks.distinct("parcels.shipment_id", [parcel.shipment_id for parcel in self.parcels])


@dataclass(frozen=True, slots=True)
class ShipParcelsRequest(Checked):
    """Ship the parcels of a shop's order. `parcels` also has those of the order's other shops."""

    shop_order_id: Id
    parcels: list[Parcel]

    def _check(self) -> None:
        checks.distinct("parcels.shipment_id", [parcel.shipment_id for parcel in self.parcels])


@dataclass(frozen=True, slots=True)
class PutBackRequest(Checked):
    """Take refunded pieces out of the parcels of an order."""

    order_id: Id
    lines: list[Line]
    # See `inventory.refund_rank`.
    shipped: list[Place] = field(default_factory=list)
    # Whether the pieces had left.
    is_return: bool = False

    def _check(self) -> None:
        checks.distinct("lines.sku_id", [line.sku_id for line in self.lines])


@dataclass(frozen=True, slots=True)
class Contents(Checked):
    """The pieces in one parcel of a split order."""

    shipment_id: Id
    warehouse_id: Id
    lines: list[Line]

    def _check(self) -> None:
        checks.whole("number of lines", len(self.lines), 1, checks.LINES_MAX)
        checks.distinct("lines.sku_id", [line.sku_id for line in self.lines])

    @property
    def quantities(self) -> Counter[int]:
        """The number of pieces by sku."""
        return Counter({line.sku_id: line.quantity for line in self.lines})


@dataclass(frozen=True, slots=True)
class OutboundRequest(Checked):
    """Ship one or all waiting parcels of a shop's order; `order_id` is its payment order."""

    order_id: Id
    shop_order_id: Id
    # The number of pieces that are neither refunded nor shipped, in all parcels.
    pieces: int
    # The number of the one parcel, or the numbers of all packed parcels.
    parcel_number: str
    # The one parcel and its carrier; None and empty for all.
    contents: Contents | None = None
    express_company: str = ""


# For messages.
LOCK = Action("warehouse.lock", request=ParcelsRequest)
DEDUCT = Action("warehouse.deduct", request=ParcelsRequest)
UNLOCK = Action("warehouse.unlock", request=ParcelsRequest)
PUT_BACK = Action("warehouse.put_back", request=PutBackRequest)
SHIP = Action("warehouse.ship", request=ShipParcelsRequest)

# For tcc branches.
OUTBOUND = Action("warehouse.outbound", request=OutboundRequest)

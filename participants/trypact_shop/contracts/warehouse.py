"""Actions and payloads of the warehouse participant."""

from dataclasses import dataclass

from trypact import Action

from trypact_shop.contracts import validation as checks
from trypact_shop.contracts.inventory import Line


@dataclass(frozen=True, slots=True)
class Parcel:
    """Pieces of one shop's order that leave one warehouse together."""

    # The dispatch order.
    shipment_id: int
    order_id: int
    shop_order_id: int
    warehouse_id: int
    packing: str
    express_company: str
    lines: list[Line]

    def __post_init__(self) -> None:
        checks.identity("shipment_id", self.shipment_id)
        checks.identity("order_id", self.order_id)
        checks.identity("shop_order_id", self.shop_order_id)
        checks.identity("warehouse_id", self.warehouse_id)
        checks.text("packing", self.packing)
        checks.text("express_company", self.express_company)
        checks.distinct("lines.sku_id", [line.sku_id for line in self.lines])


@dataclass(frozen=True, slots=True)
class ParcelsRequest:
    """Lock, deduct or unlock the pieces of orders. It has all parcels of each order."""

    parcels: list[Parcel]

    def __post_init__(self) -> None:
        checks.distinct("parcels.shipment_id", [parcel.shipment_id for parcel in self.parcels])


@dataclass(frozen=True, slots=True)
class ShipParcelsRequest:
    """Ship the parcels of a shop's order. `parcels` also has those of the order's other shops."""

    shop_order_id: int
    parcels: list[Parcel]

    def __post_init__(self) -> None:
        checks.identity("shop_order_id", self.shop_order_id)
        checks.distinct("parcels.shipment_id", [parcel.shipment_id for parcel in self.parcels])


@dataclass(frozen=True, slots=True)
class PutBackRequest:
    """Take refunded pieces out of the parcels of an order."""

    order_id: int
    lines: list[Line]

    def __post_init__(self) -> None:
        checks.identity("order_id", self.order_id)
        checks.distinct("lines.sku_id", [line.sku_id for line in self.lines])


@dataclass(frozen=True, slots=True)
class OutboundRequest:
    """Ship all parcels of a shop's order; `order_id` is its payment order."""

    order_id: int
    shop_order_id: int
    # The number of pieces that are not refunded.
    pieces: int
    # The numbers of all parcels, as the order records them.
    parcel_number: str

    def __post_init__(self) -> None:
        checks.identity("order_id", self.order_id)
        checks.identity("shop_order_id", self.shop_order_id)


# For messages.
LOCK = Action("warehouse.lock", request=ParcelsRequest)
DEDUCT = Action("warehouse.deduct", request=ParcelsRequest)
UNLOCK = Action("warehouse.unlock", request=ParcelsRequest)
PUT_BACK = Action("warehouse.put_back", request=PutBackRequest)
SHIP = Action("warehouse.ship", request=ShipParcelsRequest)

# For tcc branches.
OUTBOUND = Action("warehouse.outbound", request=OutboundRequest)

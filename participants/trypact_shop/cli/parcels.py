"""Commands of the warehouse: parcels, pack."""

from collections.abc import Iterable
from typing import Any

import click

from trypact_shop.cli.calls import call
from trypact_shop.cli.options import ID, NUMBER, output
from trypact_shop.cli.output import show_json, show_table, word

_STATES = ("locked", "open", "packed", "shipped", "put_back")


@click.command()
@click.argument("order_id", type=ID, required=False)
@click.option("--state", type=click.Choice(_STATES), help="Only parcels in this state.")
@click.option("--limit", type=click.IntRange(1, 200), default=50, help="Maximum number of parcels.")
@output
def parcels(order_id: int | None, state: str | None, limit: int, as_json: bool) -> None:
    """List the parcels of all orders, or of ORDER_ID: a payment order or a shop's order."""
    from trypact_shop.v1 import warehouse_pb2

    wanted = f"SHIPMENT_STATE_{state.upper()}" if state else "SHIPMENT_STATE_UNSPECIFIED"
    request = warehouse_pb2.ListShipmentsRequest(
        order_id=order_id or 0, state=warehouse_pb2.ShipmentState.Value(wanted), page_size=limit
    )
    answer = call("warehouse", "ListShipments", request, "the parcels cannot be listed")
    if as_json:
        show_json(answer)
    else:
        _show(answer.shipments)


@click.command()
@click.argument("parcel_id", type=NUMBER)
@click.option("--carrier", default="", help="The carrier, if not the chosen one.")
@click.option("--number", default="", help="The number of the parcel; a new one by default.")
@output
def pack(parcel_id: int, carrier: str, number: str, as_json: bool) -> None:
    """Pack a parcel; the last one of a shop's order ships the order.

    `trypact shop parcels` prints the id.
    """
    from trypact_shop.v1 import warehouse_pb2

    request = warehouse_pb2.PackShipmentRequest(
        shipment_id=parcel_id, express_company=carrier, parcel_number=number
    )
    answer = call("warehouse", "PackShipment", request, f"parcel {parcel_id} was not packed")
    if as_json:
        show_json(answer)
    else:
        _show([answer.shipment])


def _show(shipments: Iterable[Any]) -> None:
    from trypact_shop.v1 import warehouse_pb2

    rows = [
        (
            parcel.shipment_id,
            parcel.shop_order_id,
            parcel.warehouse_id,
            " ".join(f"{item.sku_id}:{item.quantity - item.put_back}" for item in parcel.items),
            parcel.packing,
            parcel.express_company,
            parcel.parcel_number,
            word(warehouse_pb2.ShipmentState, parcel.state),
        )
        for parcel in shipments
    ]
    columns = ("parcel", "order", "warehouse", "items", "packing", "carrier", "number", "state")
    show_table(columns, rows)

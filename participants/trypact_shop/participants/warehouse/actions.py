"""The warehouse participant's actions: lock, deduct or unlock the pieces of orders, ship parcels.

The messages of an order can arrive in any order, with the same result. The first message records
all parcels of the order, so a refund finds either all or none of them.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import fields
from typing import Any

from sqlalchemy import Connection, Row, select, tuple_
from trypact import Call, Participant, Refuse, RetryLater, batch_handler
from trypact.fence import Fence

from trypact_shop.clock import now_us
from trypact_shop.contracts.warehouse import (
    DEDUCT,
    LOCK,
    OUTBOUND,
    PARCELS_DIFFER,
    PUT_BACK,
    SHIP,
    UNLOCK,
    Contents,
    OutboundRequest,
    Parcel,
    ParcelsRequest,
    PutBackRequest,
    ShipParcelsRequest,
)
from trypact_shop.participants.warehouse import shipments
from trypact_shop.participants.warehouse.tables import State, local_stock, shipment, shipment_item
from trypact_shop.runtime.persistence.bulk_insert import insert_all
from trypact_shop.runtime.persistence.database import BATCH_DELAY_S, BUSY_RETRY_S, branch_of
from trypact_shop.runtime.process.failpoint import failpoint

NAME = "warehouse"
# The columns of a parcel that the request has.
_COLUMNS = [each.name for each in fields(Parcel) if each.name != "lines"]
# Delay in seconds before a call is retried whose parcels are not recorded yet.
UNKNOWN_RETRY_S = 0.5

_ParcelCalls = Sequence[Call[ParcelsRequest] | Call[ShipParcelsRequest]]


def participant(fence: Fence) -> Participant:
    """Return the participant with all its actions."""
    warehouse = Participant(NAME, fence=fence, batch_delay=BATCH_DELAY_S, observer=failpoint())
    warehouse.message(LOCK, handler=lock)
    warehouse.message(DEDUCT, handler=deduct)
    warehouse.message(UNLOCK, handler=unlock)
    warehouse.message(PUT_BACK, handler=put_back)
    warehouse.message(SHIP, handler=ship)
    warehouse.tcc(OUTBOUND, handler=Outbound)
    return warehouse


@batch_handler
def lock(calls: Sequence[Call[ParcelsRequest]], connection: Connection) -> None:
    """Lock the pieces of unpaid orders."""
    _record(connection, calls, State.LOCKED)


@batch_handler
def deduct(calls: Sequence[Call[ParcelsRequest]], connection: Connection) -> None:
    """Deduct the pieces of paid orders, locked or not. Their parcels can be packed then."""
    known = _record(connection, calls, State.OPEN)
    shipments.deduct(connection, known, _by_parcel(calls))


def unlock(call: Call[ParcelsRequest], connection: Connection) -> None:
    """Unlock the pieces of cancelled orders."""
    known = _record(connection, [call], State.PUT_BACK)
    shipments.put_back(connection, known)


def ship(call: Call[ShipParcelsRequest], connection: Connection) -> None:
    """Record that a seller has shipped the pieces of parcels, deducted or not."""
    known = _record(connection, [call], State.OPEN)
    shipments.deduct(connection, known, _by_parcel([call]))
    parcels = shipments.lock(connection, shipment.c.shop_order_id == call.request.shop_order_id)
    _require_decided(parcels)
    present = [parcel for parcel in parcels if parcel.state in (State.OPEN, State.PACKED)]
    shipments.ship(connection, present, call)


def _parcels_of(calls: _ParcelCalls) -> list[Parcel]:
    """Return each parcel once, because several messages can name the same order."""
    parcels: dict[int, Parcel] = {}
    for call in calls:
        for parcel in call.request.parcels:
            parcels.setdefault(parcel.shipment_id, parcel)
    return list(parcels.values())


def _by_parcel(calls: _ParcelCalls) -> dict[int, Call[Any]]:
    """Return the first message that names each parcel, by its `shipment_id`."""
    return {parcel.shipment_id: call for call in reversed(calls) for parcel in call.request.parcels}


def _record(connection: Connection, calls: _ParcelCalls, state: State) -> list[Row[Any]]:
    """Insert the parcels that are not known in this state, and return the known locked ones.

    So a late or duplicate message has no effect: a parcel is locked once, and never again after it
    was deducted or unlocked.
    """
    parcels = _parcels_of(calls)
    numbers = [parcel.shipment_id for parcel in parcels]
    known = shipments.lock(connection, shipment.c.shipment_id.in_(numbers))
    known_numbers = {parcel.shipment_id for parcel in known}
    new = [parcel for parcel in parcels if parcel.shipment_id not in known_numbers]
    values = {"state": state, "deduct_time": now_us() // 1_000_000 if state == State.OPEN else 0}
    messages = _by_parcel(calls)
    rows = [
        {name: getattr(parcel, name) for name in _COLUMNS}
        | values
        | branch_of(messages[parcel.shipment_id])
        for parcel in new
    ]
    insert_all(connection, shipment, rows)
    lines = [(parcel, line) for parcel in new for line in parcel.lines]
    is_put_back = state == State.PUT_BACK
    items = (
        {
            "shipment_id": parcel.shipment_id,
            "sku_id": line.sku_id,
            "quantity": line.quantity,
            "put_back": line.quantity if is_put_back else 0,
        }
        for parcel, line in lines
    )
    insert_all(connection, shipment_item, items)
    if not is_put_back:
        _lock_stock(connection, parcels)
        pieces: Counter[tuple[int, int]] = Counter()
        for parcel, line in lines:
            pieces[line.sku_id, parcel.warehouse_id] += line.quantity
        column = shipments.COLUMNS[state]
        added = {place: {column: quantity} for place, quantity in pieces.items()}
        shipments.change_stock(connection, added)
    return [parcel for parcel in known if parcel.state == State.LOCKED]


def _lock_stock(connection: Connection, parcels: Sequence[Parcel]) -> None:
    """Create and lock the stock of all parcels in one pass.

    New and known parcels change it one after the other, so two batches could otherwise deadlock.
    """
    places = sorted({(line.sku_id, each.warehouse_id) for each in parcels for line in each.lines})
    rows = ({"sku_id": sku, "warehouse_id": warehouse} for sku, warehouse in places)
    insert_all(connection, local_stock, rows, skip_existing=True)
    key = local_stock.c.sku_id, local_stock.c.warehouse_id
    query = select(*key).where(tuple_(*key).in_(places)).order_by(*key)
    connection.execute(query.with_for_update()).all()


def put_back(call: Call[PutBackRequest], connection: Connection) -> None:
    """Take refunded pieces out of the parcels of an order."""
    order_id = call.request.order_id
    parcels = shipments.lock(connection, shipment.c.order_id == order_id)
    if not parcels:
        raise RetryLater(UNKNOWN_RETRY_S, f"the parcels of order {order_id} are not recorded yet")
    _require_decided(parcels)
    shipments.put_back(connection, parcels, call.request)


class Outbound:
    """Try marks one or all waiting parcels; Confirm ships them; Cancel removes the mark."""

    def try_(self, call: Call[OutboundRequest], connection: Connection) -> None:
        """Mark the parcels; refuse if they are not ready, or if they differ from the order."""
        request = call.request
        these = shipment.c.shop_order_id == request.shop_order_id
        waiting = shipments.lock(connection, these & shipments.IS_WAITING)
        _require_decided(waiting)
        # The message of a refund can arrive after this call, or after the report of the parcels.
        pieces = shipments.quantities(connection, waiting).total()
        if request.contents is None:
            _check_packed(request, waiting, pieces)
            leaving = waiting
        elif pieces != request.pieces:
            text = f"the warehouse is still updating the parcels of order {request.shop_order_id}"
            raise Refuse(PARCELS_DIFFER, text)
        else:
            leaving = [_parcel_with(connection, waiting, request.contents)]
        shipments.set_state(connection, leaving, State.SHIPPING)

    def confirm(self, call: Call[OutboundRequest], connection: Connection) -> None:
        """Ship the parcels; their pieces leave the stock."""
        request, parcels = call.request, self._marked(call, connection)
        label = {"express_company": request.express_company, "parcel_number": request.parcel_number}
        shipments.ship(connection, parcels, call, **(label if request.contents else {}))
        shipments.report_if_packed(connection, request.shop_order_id)

    def cancel(self, call: Call[OutboundRequest], connection: Connection) -> None:
        """Remove the mark. A single parcel is open again, because it need not have been packed."""
        state = State.OPEN if call.request.contents else State.PACKED
        shipments.set_state(connection, self._marked(call, connection), state)

    def _marked(self, call: Call[OutboundRequest], connection: Connection) -> Sequence[Row[Any]]:
        shop_order_id = call.request.shop_order_id
        # All parcels are locked, so that `report_if_packed` sees a concurrent packing.
        parcels = shipments.lock(connection, shipment.c.shop_order_id == shop_order_id)
        if not (marked := [parcel for parcel in parcels if parcel.state == State.SHIPPING]):
            raise Refuse("reservation_lost", f"no parcel of order {shop_order_id} is SHIPPING")
        return marked


def _check_packed(request: OutboundRequest, waiting: Sequence[Row[Any]], pieces: int) -> None:
    """Raise Refuse unless all waiting parcels are packed, with the request's pieces and numbers."""
    states = {State(parcel.state) for parcel in waiting}
    if states != {State.PACKED}:
        now = ", ".join(sorted(state.name for state in states)) or "shipped or put back"
        raise Refuse("not_packed", f"the parcels of order {request.shop_order_id} are {now}")
    numbers = shipments.joined(parcel.parcel_number for parcel in waiting)
    if (pieces, numbers) != (request.pieces, request.parcel_number):
        raise Refuse(
            PARCELS_DIFFER,
            f"order {request.shop_order_id} has {pieces} pieces in {numbers}; "
            f"expected {request.pieces} in {request.parcel_number}",
        )


def _parcel_with(
    connection: Connection, waiting: Sequence[Row[Any]], contents: Contents
) -> Row[Any]:
    """Return the waiting parcel with these contents. Raises Refuse if it cannot leave."""
    shipment_id = contents.shipment_id
    parcel = next((each for each in waiting if each.shipment_id == shipment_id), None)
    if parcel is None or parcel.state == State.LOCKED:
        raise Refuse("not_open", f"parcel {shipment_id} is not ready to be shipped")
    found = parcel.warehouse_id, shipments.quantities(connection, [parcel])
    if found != (contents.warehouse_id, contents.quantities):
        raise Refuse(PARCELS_DIFFER, f"the contents of parcel {shipment_id} have changed")
    return parcel


def _require_decided(parcels: Sequence[Row[Any]]) -> None:
    """Raise RetryLater while a transaction of the parcels is undecided."""
    if any(parcel.state == State.SHIPPING for parcel in parcels):
        raise RetryLater(BUSY_RETRY_S, f"parcels of order {parcels[0].order_id} are SHIPPING")

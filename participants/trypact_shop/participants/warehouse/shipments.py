"""Changes of parcels, with the stock of their pieces. Each function needs an open transaction."""

import textwrap
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from sqlalchemy import Column, ColumnElement, Connection, Row, bindparam, select, update
from trypact import Call
from trypact.outbox import Message

from trypact_shop.clock import now_us
from trypact_shop.contracts.errors import NotFound, PreconditionFailed
from trypact_shop.contracts.inventory import Place, refund_rank
from trypact_shop.contracts.validation import TEXT_CHARACTERS_MAX
from trypact_shop.contracts.warehouse import PutBackRequest
from trypact_shop.participants.warehouse.tables import (
    State,
    local_stock,
    outbox,
    shipment,
    shipment_item,
)
from trypact_shop.runtime.persistence.database import branch_of, must_change

# The changes of each row of the stock, by its key: a sku and a warehouse.
StockChanges = Mapping[tuple[int, int], Mapping[Column[int], int]]

# The column of the stock that counts the pieces of a parcel in this state.
COLUMNS = {
    State.LOCKED: local_stock.c.locked,
    State.OPEN: local_stock.c.deducted,
    State.PACKED: local_stock.c.deducted,
    State.SHIPPING: local_stock.c.deducted,
    State.SHIPPED: local_stock.c.shipped,
}

# The condition for parcels that are still in the warehouse.
IS_WAITING = shipment.c.state.not_in((State.SHIPPED, State.PUT_BACK))


def lock(connection: Connection, these: ColumnElement[bool]) -> Sequence[Row[Any]]:
    """Lock and return parcels, in the order of their numbers."""
    query = select(shipment).where(these).order_by(shipment.c.shipment_id)
    return connection.execute(query.with_for_update()).all()


def quantities(connection: Connection, parcels: Sequence[Row[Any]]) -> Counter[int]:
    """Return the number of pieces in parcels, by sku."""
    pieces: Counter[int] = Counter()
    for item in _items(connection, (parcel.shipment_id for parcel in parcels)):
        pieces[item.sku_id] += item.quantity - item.put_back
    return pieces


def joined(texts: Iterable[str]) -> str:
    """Join different texts of parcels, cut to the length that the order service accepts."""
    return textwrap.shorten(
        ", ".join(dict.fromkeys(texts)), TEXT_CHARACTERS_MAX, placeholder=" ..."
    )


def set_state(
    connection: Connection, parcels: Sequence[Row[Any]], state: State, **values: Any
) -> None:
    """Change the state and other columns of locked parcels."""
    these = shipment.c.shipment_id.in_([parcel.shipment_id for parcel in parcels])
    connection.execute(update(shipment).where(these).values(state=state, **values))


def deduct(
    connection: Connection, parcels: Sequence[Row[Any]], calls: Mapping[int, Call[Any]]
) -> None:
    """Deduct the pieces of locked parcels that were paid. They can be packed then.

    `calls` has the message of each parcel, by its `shipment_id`.
    """
    if not parcels:
        return
    statement = update(shipment).where(shipment.c.shipment_id == bindparam("parcel"))
    deducted = {"state": State.OPEN, "deduct_time": now_us() // 1_000_000}
    rows = [
        {"parcel": parcel.shipment_id} | deducted | branch_of(calls[parcel.shipment_id])
        for parcel in parcels
    ]
    connection.execute(statement, rows)
    _move_pieces(connection, parcels, local_stock.c.locked, local_stock.c.deducted)


def ship(
    connection: Connection, parcels: Sequence[Row[Any]], call: Call[Any], **label: str
) -> None:
    """Record that locked parcels have left; `label` has a new carrier and number."""
    set_state(connection, parcels, State.SHIPPED, **branch_of(call), **label)
    _move_pieces(connection, parcels, local_stock.c.deducted, local_stock.c.shipped)


def pack(
    connection: Connection, shipment_id: int, express_company: str = "", parcel_number: str = ""
) -> None:
    """Pack a parcel; request the shipment of its order if it was the last one.

    An empty company or number is replaced by the chosen carrier, and by a generated number. Raises
    NotFound, and PreconditionFailed for a parcel that is locked, put back, or packed with another
    number or company.
    """
    found = connection.scalar(
        select(shipment.c.shop_order_id).where(shipment.c.shipment_id == shipment_id)
    )
    if found is None:
        raise NotFound(f"there is no parcel {shipment_id}")
    # All parcels of the order are locked, so that only one of them is the last one.
    parcels = lock(connection, shipment.c.shop_order_id == found)
    parcel = next(each for each in parcels if each.shipment_id == shipment_id)
    number = parcel_number or parcel.parcel_number or f"W{parcel.warehouse_id}-{shipment_id}"
    if parcel.state != State.OPEN:
        if parcel.state in (State.LOCKED, State.PUT_BACK) or number != parcel.parcel_number:
            raise PreconditionFailed(
                f"parcel {shipment_id} is {State(parcel.state).name}"
                + (f" with the number {parcel.parcel_number}" if parcel.parcel_number else "")
            )
        if express_company not in ("", parcel.express_company):
            raise PreconditionFailed(f"parcel {shipment_id} is packed for {parcel.express_company}")
        return
    company = express_company or parcel.express_company
    set_state(connection, [parcel], State.PACKED, parcel_number=number, express_company=company)
    report_if_packed(connection, found)


def put_back(
    connection: Connection, parcels: Sequence[Row[Any]], refund: PutBackRequest | None = None
) -> None:
    """Take pieces out of locked parcels, and out of the stock.

    Without a `refund`, all pieces are taken. A parcel in the warehouse is put back when it is
    empty, and must be packed again otherwise.
    """
    left = _take(connection, parcels, refund)
    changed = [each for each in parcels if each.shipment_id in left and each.state != State.SHIPPED]
    packed = [each for each in changed if left[each.shipment_id] and each.state == State.PACKED]
    set_state(connection, packed, State.OPEN)
    empty = [each for each in changed if not left[each.shipment_id]]
    set_state(connection, empty, State.PUT_BACK)
    for shop_order_id in sorted({parcel.shop_order_id for parcel in empty}):
        report_if_packed(connection, shop_order_id)


def _take(
    connection: Connection, parcels: Sequence[Row[Any]], refund: PutBackRequest | None
) -> Mapping[int, int]:
    """Take pieces out of parcels and the stock: those of a refund, or all.

    Return how many pieces each changed parcel has left.
    """
    by_id = {parcel.shipment_id: parcel for parcel in parcels}
    missing = Counter({line.sku_id: line.quantity for line in refund.lines}) if refund else None
    shipped = refund.shipped if refund else []
    changes: defaultdict[tuple[int, int], Counter[Column[int]]] = defaultdict(Counter)
    left: Counter[int] = Counter()
    changed: set[int] = set()

    def rank(item: Row[Any]) -> tuple[bool, int]:
        return refund_rank(Place(item.sku_id, by_id[item.shipment_id].warehouse_id), shipped)

    for item in sorted(_items(connection, by_id), key=rank):
        parcel = by_id[item.shipment_id]
        present = item.quantity - item.put_back
        taken = present if missing is None else min(present, missing[item.sku_id])
        left[item.shipment_id] += present - taken
        if taken:
            if missing is not None:
                missing[item.sku_id] -= taken
            changed.add(item.shipment_id)
            changes[item.sku_id, parcel.warehouse_id][COLUMNS[parcel.state]] -= taken
            this = (shipment_item.c.shipment_id == item.shipment_id) & (
                shipment_item.c.sku_id == item.sku_id
            )
            more = {"put_back": shipment_item.c.put_back + taken}
            if refund and refund.is_return:
                more["returned"] = shipment_item.c.returned + taken
            connection.execute(update(shipment_item).where(this).values(more))
    change_stock(connection, changes)
    return {shipment_id: left[shipment_id] for shipment_id in changed}


def _move_pieces(
    connection: Connection, parcels: Sequence[Row[Any]], source: Column[int], target: Column[int]
) -> None:
    """Move the pieces of parcels to another column of the stock."""
    warehouses = {parcel.shipment_id: parcel.warehouse_id for parcel in parcels}
    places: Counter[tuple[int, int]] = Counter()
    for item in _items(connection, warehouses):
        places[item.sku_id, warehouses[item.shipment_id]] += item.quantity - item.put_back
    moved = {place: {source: -quantity, target: quantity} for place, quantity in places.items()}
    change_stock(connection, moved)


def report_if_packed(connection: Connection, shop_order_id: int) -> None:
    """Request the shipment of a shop's order if all its waiting parcels are packed."""
    states = connection.scalars(
        select(shipment.c.state).where(shipment.c.shop_order_id == shop_order_id, IS_WAITING)
    )
    if set(states) == {State.PACKED}:
        request = {"shop_order_id": shop_order_id}
        outbox.add(connection, Message("order.ship", request, key=str(shop_order_id)))


def _items(connection: Connection, shipment_ids: Iterable[int]) -> Sequence[Row[Any]]:
    query = select(shipment_item).where(shipment_item.c.shipment_id.in_(list(shipment_ids)))
    return connection.execute(query).all()


def change_stock(connection: Connection, changes: StockChanges) -> None:
    """Add pieces to columns of the stock."""
    # Sorted, because other transactions lock the same rows.
    for sku_id, warehouse_id in sorted(changes):
        changed = connection.execute(
            update(local_stock)
            .where(local_stock.c.sku_id == sku_id, local_stock.c.warehouse_id == warehouse_id)
            .values(
                {
                    column: column + pieces
                    for column, pieces in changes[sku_id, warehouse_id].items()
                }
            )
        )
        must_change(changed, 1, f"sku {sku_id} in warehouse {warehouse_id}")

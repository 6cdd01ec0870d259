"""The inventory participant's actions.

Each handler runs inside the fence's local transaction, so repeated calls of an operation take
effect once. Rows are always locked in the order (sku, warehouse), to avoid deadlocks.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Any, ClassVar

from sqlalchemy import Connection, Row, bindparam, func, insert, select, text, update
from trypact import Call, Participant, Refuse, RetryLater, batch_handler, statement
from trypact.fence import Fence

from trypact_shop.contracts.inventory import (
    DEDUCT,
    RELEASE,
    RESERVE,
    RETURN,
    WRITE_OFF,
    OrderStockRequest,
    ReserveRequest,
    TakeBackRequest,
)
from trypact_shop.participants.inventory.available_stock import AvailableStock, Part
from trypact_shop.participants.inventory.tables import (
    goods_log,
    stock,
    stock_work_detail,
    stock_work_order,
)
from trypact_shop.runtime.persistence.database import BATCH_DELAY_S, BUSY_RETRY_S, must_change

NAME = "inventory"

# States whose transaction is undecided.
_UNDECIDED = {"reserved", "releasing", "deducting"}

# The movements in the log, with the columns of the stock that their pieces leave and enter. The
# movement "lock" is only logged, because its pieces stay reserved.
_PIECES = bindparam("pieces", type_=stock.c.total.type)
_MOVES = {
    movement: update(stock)
    .where(stock.c.sku_id == bindparam("sku"), stock.c.warehouse_id == bindparam("warehouse"))
    .where(stock.c[source] >= _PIECES)
    .values({source: stock.c[source] - _PIECES, target: stock.c[target] + _PIECES})
    for movement, source, target in (
        ("reserve", "available", "reserved"),
        ("give_back", "reserved", "available"),
        ("release", "reserved", "available"),
        ("deduct", "reserved", "sold"),
        ("return", "sold", "available"),
        ("write_off", "sold", "written_off"),
    )
}

# Built once, since building a statement costs more CPU than executing it.
_DETAIL = stock_work_detail.c
_ORDER_IDS: Any = bindparam("order_ids", expanding=True)
_KNOWN = select(stock_work_order.c.order_id).where(stock_work_order.c.order_id.in_(_ORDER_IDS))
_IN_STATE = _DETAIL.order_id.in_(_ORDER_IDS) & (_DETAIL.state == bindparam("before"))
_PARTS = select(*_DETAIL[Part._fields]).where(_IN_STATE)
_SET_STATE = (
    update(stock_work_detail)
    .where(_IN_STATE)
    .values(state=bindparam("after"), update_time=func.now())
)
_MARK_TAKING = text(
    "UPDATE stock_work_detail SET taking_back = :quantity"
    " WHERE order_id = :order_id AND sku_id = :sku_id AND warehouse_id = :warehouse_id"
)
_END_TAKING = text(
    "UPDATE stock_work_detail SET taken_back = taken_back + taking_back, taking_back = 0,"
    " update_time = CURRENT_TIMESTAMP WHERE order_id = :order_id"
)


def participant(fence: Fence) -> Participant:
    """Return the participant with all its actions."""
    inventory = Participant(NAME, fence=fence, batch_delay=BATCH_DELAY_S)
    inventory.tcc(RESERVE, handler=Reserve)
    inventory.tcc(DEDUCT, handler=Deduct)
    inventory.tcc(RELEASE, handler=Release)
    inventory.tcc(RETURN, handler=Return)
    inventory.tcc(WRITE_OFF, handler=WriteOff)
    return inventory


class Reserve:
    """Try reserves available stock; Confirm locks or sells it; Cancel releases it.

    All orders for a popular sku change the same row, and would wait for each other's commits. Try
    and Confirm are therefore batch handlers, which lock and write that row once for many orders.
    """

    @batch_handler
    def try_(
        self, calls: Sequence[Call[ReserveRequest]], connection: Connection
    ) -> list[Refuse | None]:
        """Reserve the stock of each order; refuse it if a line is not available.

        Each order sees the pieces that the orders before it have left, as if it ran alone.
        """
        orders = [call.request.order_id for call in calls]
        known = set(connection.scalars(_KNOWN, {"order_ids": orders}))
        available = AvailableStock(
            connection, {line.sku_id for call in calls for line in call.request.lines}
        )
        parts: list[Part] = []
        results: list[Refuse | None] = []
        for call in calls:
            order_id = call.request.order_id
            try:
                if order_id in known:
                    raise Refuse("already_reserved", f"order {order_id} has a stock work order")
                parts += available.take(order_id, call.request.lines)
            except Refuse as refusal:
                results.append(refusal)
            else:
                known.add(order_id)
                results.append(None)

        if parts:
            reserved = sorted({part.order_id for part in parts})
            connection.execute(insert(stock_work_order), [{"order_id": each} for each in reserved])
            details = [part._asdict() | {"state": "reserved"} for part in parts]
            connection.execute(insert(stock_work_detail), details)
            _move(connection, parts, "reserve")
        return results

    @batch_handler
    def confirm(self, calls: Sequence[Call[ReserveRequest]], connection: Connection) -> None:
        """Sell the reserved stock of paid orders; lock that of unpaid ones."""
        if paid := [call.request.order_id for call in calls if call.request.paid]:
            _move(connection, _change_state(connection, paid, "reserved", "deducted"), "deduct")
        if unpaid := [call.request.order_id for call in calls if not call.request.paid]:
            _log(connection, _change_state(connection, unpaid, "reserved", "locked"), "lock")

    def cancel(self, call: Call[ReserveRequest], connection: Connection) -> None:
        """Make the reserved stock available again."""
        parts = _change_state(connection, [call.request.order_id], "reserved", "released")
        _move(connection, parts, "give_back")


class _MoveLocked:
    """Moves the locked stock of an order: Try marks it, Confirm moves it, Cancel removes the mark.

    It changes nothing if another transaction has moved the stock already.
    """

    movement: ClassVar[str]
    during: ClassVar[str]
    after: ClassVar[str]

    def try_(self, call: Call[OrderStockRequest], connection: Connection) -> None:
        """Mark the order's stock; refuse if it is in a state that excludes this for good."""
        order_id = call.request.order_id
        states = {row.state for row in _lock(connection, order_id)}
        if not states:
            raise Refuse("nothing_held", f"no stock is held for order {order_id}")
        now = f"the stock of order {order_id} is {', '.join(sorted(states))}"
        if states & _UNDECIDED:
            raise RetryLater(BUSY_RETRY_S, now)
        if states == {"locked"}:
            _change_state(connection, [order_id], "locked", self.during)
        elif states != {self.after}:
            raise Refuse("not_locked", now)

    def confirm(self, call: Call[OrderStockRequest], connection: Connection) -> None:
        """Move the pieces that Try has marked."""
        if parts := self._unmark(connection, call.request.order_id, self.after):
            _move(connection, parts, self.movement)

    def cancel(self, call: Call[OrderStockRequest], connection: Connection) -> None:
        """Remove the mark."""
        self._unmark(connection, call.request.order_id, "locked")

    def _unmark(self, connection: Connection, order_id: int, state: str) -> list[Part]:
        """Give the marked stock a state and return it; nothing if it was moved before the Try."""
        if {row.state for row in _lock(connection, order_id)} == {self.after}:
            return []
        return _change_state(connection, [order_id], self.during, state)


class Deduct(_MoveLocked):
    """On payment: reserved to sold."""

    movement, during, after = "deduct", "deducting", "deducted"


class Release(_MoveLocked):
    """An order cancelled before payment: reserved to available."""

    movement, during, after = "release", "releasing", "released"


class _TakeBack:
    """Takes back sold pieces: Try marks them, Confirm moves them, Cancel removes the mark."""

    movement: ClassVar[str]

    def try_(self, call: Call[TakeBackRequest], connection: Connection) -> None:
        """Mark the pieces; refuse if the order has fewer of them."""
        order_id = call.request.order_id
        rows = _lock(connection, order_id)
        if any(row.taking_back or row.state in _UNDECIDED for row in rows):
            raise RetryLater(BUSY_RETRY_S, f"the stock of order {order_id} is changed")
        for line in call.request.lines:
            missing = line.quantity
            for row in rows:
                if row.sku_id == line.sku_id and row.state == "deducted":
                    taken = min(missing, row.quantity - row.taken_back)
                    part = Part(order_id, row.sku_id, row.warehouse_id, taken)
                    connection.execute(_MARK_TAKING, part._asdict())
                    missing -= taken
            if missing:
                raise Refuse(
                    "not_sold",
                    f"order {order_id} has {line.quantity - missing} sold pieces of sku"
                    f" {line.sku_id}, {line.quantity} were to be taken back",
                )

    def confirm(self, call: Call[TakeBackRequest], connection: Connection) -> None:
        """Move the marked pieces."""
        order_id, lines = call.request.order_id, call.request.lines
        marked = [row for row in _lock(connection, order_id) if row.taking_back]
        parts = [Part(order_id, row.sku_id, row.warehouse_id, row.taking_back) for row in marked]
        if sum(part.quantity for part in parts) != sum(line.quantity for line in lines):
            raise Refuse("reservation_lost", f"no stock of order {order_id} is marked for a refund")
        _move(connection, parts, self.movement)
        connection.execute(_END_TAKING, {"order_id": order_id})

    cancel = statement(
        "UPDATE stock_work_detail SET taking_back = 0, update_time = CURRENT_TIMESTAMP"
        " WHERE order_id = :order_id",
        rows=(1, None),
    )


class Return(_TakeBack):
    """Refunded pieces that are in the warehouse: sold to available."""

    movement = "return"


class WriteOff(_TakeBack):
    """Refunded pieces that are missing, or were lost in transit: sold to written off."""

    movement = "write_off"


def _lock(connection: Connection, order_id: int) -> Sequence[Row[Any]]:
    """Lock and return the rows of an order's stock."""
    query = select(stock_work_detail).where(_DETAIL.order_id == order_id).with_for_update()
    return connection.execute(query.order_by(_DETAIL.sku_id, _DETAIL.warehouse_id)).all()


def _change_state(connection: Connection, orders: list[int], before: str, after: str) -> list[Part]:
    """Change the state of the orders' stock, and return it. Raises Refuse if an order has none."""
    these = {"order_ids": orders, "before": before}
    parts = sorted(Part(*row) for row in connection.execute(_PARTS, these))
    if lost := set(orders) - {part.order_id for part in parts}:
        raise Refuse("reservation_lost", f"no stock of order {min(lost)} is {before}")
    connection.execute(_SET_STATE, these | {"after": after})
    return parts


def _move(connection: Connection, parts: list[Part], movement: str) -> None:
    """Move pieces to another column of the stock, and log the movement."""
    pieces: Counter[tuple[int, int]] = Counter()
    for part in parts:
        pieces[part.sku_id, part.warehouse_id] += part.quantity
    for (sku, warehouse), count in sorted(pieces.items()):
        values = {"sku": sku, "warehouse": warehouse, "pieces": count}
        changed = connection.execute(_MOVES[movement], values)
        must_change(changed, 1, f"sku {sku} in warehouse {warehouse}")
    _log(connection, parts, movement)


def _log(connection: Connection, parts: list[Part], movement: str) -> None:
    rows = [
        {
            "sku_id": part.sku_id,
            "warehouse_id": part.warehouse_id,
            "order_id": part.order_id,
            "goods_number": part.quantity,
            "movement": movement,
        }
        for part in parts
    ]
    connection.execute(insert(goods_log), rows)

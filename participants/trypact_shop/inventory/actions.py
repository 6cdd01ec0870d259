"""The inventory participant's actions.

Each handler runs inside the fence's local transaction, so repeated calls of an operation take
effect once. Rows are always locked in the order (sku, warehouse), to avoid deadlocks. Frequent
actions have batch handlers.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict
from functools import cache
from typing import Any, ClassVar

from sqlalchemy import Column, Connection, Update, bindparam, func, select, update
from trypact import Call, Participant, Refuse, RetryLater, batch_handler
from trypact.fence import Fence

from trypact_shop.contracts.inventory import (
    DEDUCT,
    RELEASE,
    RESERVE,
    RETURN,
    WRITE_OFF,
    Held,
    OrderStockRequest,
    ReserveRequest,
    ReserveResult,
    TakeBackRequest,
)
from trypact_shop.inventory.available_stock import AvailableStock
from trypact_shop.inventory.tables import goods_log, stock, stock_work_detail, stock_work_order
from trypact_shop.runtime.batch_handlers import (
    BATCH_DELAY_S,
    accepted,
    change_all,
    decide_each,
    execute_all,
)
from trypact_shop.runtime.bulk_insert import insert_all
from trypact_shop.runtime.database import BUSY_RETRY_S

# An order and its reserved stock.
Reserved = tuple[int, list[Held]]

NAME = "inventory"

# States whose transaction is undecided.
_UNDECIDED = {"reserved", "releasing", "deducting"}

# Built once, since building a statement costs more CPU than executing it.
_ORDER_IDS: Any = bindparam("order_ids", expanding=True)
_KNOWN = select(stock_work_order.c.order_id).where(stock_work_order.c.order_id.in_(_ORDER_IDS))
_HELD = (
    select(
        stock_work_detail.c.order_id,
        stock_work_detail.c.sku_id,
        stock_work_detail.c.warehouse_id,
        stock_work_detail.c.quantity,
    )
    .where(stock_work_detail.c.order_id.in_(_ORDER_IDS))
    .where(stock_work_detail.c.state == bindparam("held_as"))
    .order_by(
        stock_work_detail.c.order_id, stock_work_detail.c.sku_id, stock_work_detail.c.warehouse_id
    )
)
_SET_STATE = (
    update(stock_work_detail)
    .where(stock_work_detail.c.order_id.in_(_ORDER_IDS))
    .where(stock_work_detail.c.state == bindparam("before"))
    .values(state=bindparam("after"), update_time=func.now())
)

_PLACE = (stock_work_detail.c.sku_id, stock_work_detail.c.warehouse_id)
_MARK_TAKING = (
    update(stock_work_detail)
    .where(
        stock_work_detail.c.order_id == bindparam("order"),
        stock_work_detail.c.sku_id == bindparam("sku"),
        stock_work_detail.c.warehouse_id == bindparam("place"),
    )
    .values(taking_back=bindparam("taken"))
)


@cache
def _move(source: Column[int], target: Column[int]) -> Update:
    moved: Any = bindparam("moved", type_=source.type)
    return (
        update(stock)
        .where(stock.c.sku_id == bindparam("sku"), stock.c.warehouse_id == bindparam("warehouse"))
        .where(source >= moved)
        .values({source: source - moved, target: target + moved})
    )


def participant(fence: Fence) -> Participant:
    """Return the participant with all its actions."""
    inventory = Participant(NAME, fence=fence, batch_delay=BATCH_DELAY_S)
    inventory.tcc(RESERVE)(Reserve)
    inventory.tcc(DEDUCT)(Deduct)
    inventory.tcc(RELEASE)(Release)
    inventory.tcc(RETURN)(Return)
    inventory.tcc(WRITE_OFF)(WriteOff)
    return inventory


class Reserve:
    """Try reserves available stock; Confirm locks or sells it; Cancel releases it."""

    @batch_handler
    def try_(
        self, calls: Sequence[Call[ReserveRequest]], connection: Connection
    ) -> list[ReserveResult | Refuse]:
        """Reserve the stock of each order; refuse it if a line is not available."""
        orders = [call.request.order_id for call in calls]
        known = set(connection.scalars(_KNOWN, {"order_ids": orders}))
        available = AvailableStock(
            connection, {line.sku_id for call in calls for line in call.request.lines}
        )

        def reserve(request: ReserveRequest) -> ReserveResult:
            if request.order_id in known:
                raise Refuse("already_reserved", f"order {request.order_id} has a stock work order")
            held = available.take(request.lines)
            known.add(request.order_id)
            return ReserveResult(held)

        results = decide_each(calls, reserve)
        reserved = [(request.order_id, result.held) for request, result in accepted(calls, results)]
        work_orders = ({"order_id": order_id} for order_id, _ in reserved)
        insert_all(connection, stock_work_order, work_orders)
        insert_all(
            connection,
            stock_work_detail,
            (
                {"order_id": order_id, "state": "reserved", **asdict(part)}
                for order_id, held in reserved
                for part in held
            ),
        )
        _move_all(connection, reserved, stock.c.available, stock.c.reserved)
        _log_all(connection, reserved, "reserve")
        return results

    @batch_handler
    def confirm(
        self, calls: Sequence[Call[ReserveRequest]], connection: Connection
    ) -> list[Refuse | None]:
        """Sell the reserved stock of paid orders; lock that of unpaid ones."""
        results, held = _held_of_each(connection, calls, "reserved")
        paid = {call.request.order_id for call in calls if call.request.paid}
        sold = [(order_id, parts) for order_id, parts in held if order_id in paid]
        locked = [(order_id, parts) for order_id, parts in held if order_id not in paid]
        _move_all(connection, sold, stock.c.reserved, stock.c.sold)
        for orders, movement, state in ((sold, "deduct", "deducted"), (locked, "lock", "locked")):
            _log_all(connection, orders, movement)
            _set_states(connection, [order_id for order_id, _ in orders], "reserved", state)
        return results

    @batch_handler
    def cancel(
        self, calls: Sequence[Call[ReserveRequest]], connection: Connection
    ) -> list[Refuse | None]:
        """Make the reserved stock available again."""
        results, held = _held_of_each(connection, calls, "reserved")
        _move_all(connection, held, stock.c.reserved, stock.c.available)
        _log_all(connection, held, "give_back")
        _set_states(connection, [order_id for order_id, _ in held], "reserved", "released")
        return results


class _MoveHeld:
    """Moves the stock of an order: Try marks it, Confirm moves it, Cancel removes the mark.

    It changes nothing if another transaction has moved the stock already.
    """

    before: ClassVar[str]
    during: ClassVar[str]
    after: ClassVar[str]
    movement: ClassVar[str]
    source: ClassVar[Column[int]]
    target: ClassVar[Column[int]]

    def try_(self, call: Call[OrderStockRequest], connection: Connection) -> None:
        """Mark the order's stock; refuse if it is in a state that excludes this for good."""
        order_id = call.request.order_id
        states = _lock_states(connection, order_id)
        if not states:
            raise Refuse("nothing_held", f"no stock is held for order {order_id}")
        now = f"the stock of order {order_id} is {', '.join(sorted(states))}"
        if states & _UNDECIDED:
            raise RetryLater(BUSY_RETRY_S, now)
        if states == {self.before}:
            _set_states(connection, [order_id], self.before, self.during)
        elif states != {self.after}:
            raise Refuse(f"not_{self.before}", f"{now}")

    def confirm(self, call: Call[OrderStockRequest], connection: Connection) -> None:
        """Move the pieces that Try has marked."""
        order_id = call.request.order_id
        if not (parts := self._marked(connection, order_id)):
            return
        held = [(order_id, parts)]
        _move_all(connection, held, self.source, self.target)
        _log_all(connection, held, self.movement)
        _set_states(connection, [order_id], self.during, self.after)

    def cancel(self, call: Call[OrderStockRequest], connection: Connection) -> None:
        """Remove the mark."""
        order_id = call.request.order_id
        if self._marked(connection, order_id):
            _set_states(connection, [order_id], self.during, self.before)

    def _marked(self, connection: Connection, order_id: int) -> list[Held]:
        """Return the marked stock, or nothing if another transaction had moved it before Try."""
        held = _held_of(connection, [order_id], self.during).get(order_id, [])
        if not held:
            states = _lock_states(connection, order_id)
            if states != {self.after}:
                raise _lost(order_id, self.during)
        return held


class Deduct(_MoveHeld):
    """On payment: reserved to sold."""

    before, during, after, movement = "locked", "deducting", "deducted", "deduct"
    source, target = stock.c.reserved, stock.c.sold


class Release(_MoveHeld):
    """An order cancelled before payment: reserved to available."""

    before, during, after, movement = "locked", "releasing", "released", "release"
    source, target = stock.c.reserved, stock.c.available


class _TakeBack:
    """Takes back sold pieces: Try marks them, Confirm moves them, Cancel removes the mark."""

    movement: ClassVar[str]
    target: ClassVar[Column[int]]

    def try_(self, call: Call[TakeBackRequest], connection: Connection) -> None:
        """Mark the pieces; refuse if the order has fewer of them."""
        order_id = call.request.order_id
        query = select(stock_work_detail).where(stock_work_detail.c.order_id == order_id)
        rows = connection.execute(query.order_by(*_PLACE).with_for_update()).all()
        if any(row.taking_back or row.state in _UNDECIDED for row in rows):
            raise RetryLater(BUSY_RETRY_S, f"the stock of order {order_id} is changed")
        marks = []
        for line in call.request.lines:
            missing = line.quantity
            for row in rows:
                if row.sku_id == line.sku_id and row.state == "deducted":
                    taken = min(missing, row.quantity - row.taken_back)
                    marks.append({"place": row.warehouse_id, "sku": row.sku_id, "taken": taken})
                    missing -= taken
            if missing:
                raise Refuse(
                    "not_sold",
                    f"order {order_id} has {line.quantity - missing} sold pieces of sku"
                    f" {line.sku_id}, {line.quantity} were to be taken back",
                )
        execute_all(connection, _MARK_TAKING, ({"order": order_id, **mark} for mark in marks))

    def confirm(self, call: Call[TakeBackRequest], connection: Connection) -> None:
        """Move the marked pieces."""
        order_id = call.request.order_id
        this = stock_work_detail.c.order_id == order_id
        marked = select(stock_work_detail).where(this, stock_work_detail.c.taking_back > 0)
        rows = connection.execute(marked.order_by(*_PLACE)).all()
        held = [Held(row.sku_id, row.warehouse_id, row.taking_back) for row in rows]
        if sum(part.quantity for part in held) != sum(x.quantity for x in call.request.lines):
            raise _lost(order_id, "marked for a refund")
        _move_all(connection, [(order_id, held)], stock.c.sold, self.target)
        _log_all(connection, [(order_id, held)], self.movement)
        # MySQL assigns in the order of the table's columns, in which `taken_back` comes first.
        taken_back = stock_work_detail.c.taken_back + stock_work_detail.c.taking_back
        self._unmark(connection, order_id, taken_back=taken_back)

    def cancel(self, call: Call[TakeBackRequest], connection: Connection) -> None:
        """Remove the mark."""
        self._unmark(connection, call.request.order_id)

    def _unmark(self, connection: Connection, order_id: int, **values: Any) -> None:
        this = stock_work_detail.c.order_id == order_id
        values |= {"taking_back": 0, "update_time": func.now()}
        connection.execute(update(stock_work_detail).where(this).values(values))


class Return(_TakeBack):
    """Refunded pieces that are in the warehouse: sold to available."""

    movement, target = "return", stock.c.available


class WriteOff(_TakeBack):
    """Refunded pieces that are missing, or were lost in transit: sold to written off."""

    movement, target = "write_off", stock.c.written_off


def _lock_states(connection: Connection, order_id: int) -> set[str]:
    """Lock the stock of an order, and return the states of its parts."""
    query = select(stock_work_detail.c.state).where(stock_work_detail.c.order_id == order_id)
    return set(connection.scalars(query.with_for_update()))


def _held_of(connection: Connection, orders: list[int], state: str) -> dict[int, list[Held]]:
    """Return the stock of the orders, if it is in the given state."""
    rows = connection.execute(_HELD, {"order_ids": orders, "held_as": state})
    held: dict[int, list[Held]] = {}
    for row in rows:
        held.setdefault(row.order_id, []).append(Held(row.sku_id, row.warehouse_id, row.quantity))
    return held


def _held_of_each(
    connection: Connection, calls: Sequence[Call[ReserveRequest]], state: str
) -> tuple[list[Refuse | None], list[Reserved]]:
    """Return an answer for each call, and the stock of the orders that are not refused."""
    found = _held_of(connection, [call.request.order_id for call in calls], state)

    def settle(request: ReserveRequest) -> None:
        if request.order_id not in found:
            raise _lost(request.order_id, state)

    return decide_each(calls, settle), list(found.items())


def _lost(order_id: int, state: str) -> Refuse:
    return Refuse("reservation_lost", f"no stock of order {order_id} is {state}")


def _move_all(
    connection: Connection, held: list[Reserved], source: Column[int], target: Column[int]
) -> None:
    """Update the stock rows in the order (sku, warehouse), to avoid deadlocks."""
    pieces: Counter[tuple[int, int]] = Counter()
    for _, parts in held:
        for part in parts:
            pieces[part.sku_id, part.warehouse_id] += part.quantity
    places = (
        {"sku": sku_id, "warehouse": warehouse_id, "moved": quantity}
        for (sku_id, warehouse_id), quantity in sorted(pieces.items())
    )
    change_all(
        connection,
        _move(source, target),
        places,
        lambda place: "sku {sku} in warehouse {warehouse}".format(**place),
    )


def _set_states(connection: Connection, orders: list[int], before: str, after: str) -> None:
    connection.execute(_SET_STATE, {"order_ids": orders, "before": before, "after": after})


def _log_all(connection: Connection, held: list[Reserved], movement: str) -> None:
    rows = (
        {
            "sku_id": part.sku_id,
            "warehouse_id": part.warehouse_id,
            "order_id": order_id,
            "goods_number": part.quantity,
            "movement": movement,
        }
        for order_id, parts in held
        for part in parts
    )
    insert_all(connection, goods_log, rows)

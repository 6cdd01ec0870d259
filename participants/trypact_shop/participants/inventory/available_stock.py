"""Allocates the available stock of several warehouses to the orders of a batch."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from sqlalchemy import Connection, bindparam, select
from trypact import Refuse

from trypact_shop.contracts.errors import pieces_text
from trypact_shop.contracts.inventory import Line
from trypact_shop.participants.inventory.tables import goods, stock

_AVAILABLE = (
    select(stock.c.sku_id, stock.c.warehouse_id, stock.c.available)
    .where(stock.c.sku_id.in_(bindparam("sku_ids", expanding=True)))
    .order_by(stock.c.sku_id, stock.c.warehouse_id)
    .with_for_update()
)
_NAME = select(goods.c.goods_name).where(goods.c.sku_id == bindparam("sku_id"))


class Part(NamedTuple):
    """Pieces of an order in one warehouse."""

    order_id: int
    sku_id: int
    warehouse_id: int
    quantity: int


class AvailableStock:
    """The available pieces of some goods, locked in the database and counted in memory.

    The caller writes the allocated pieces to the database.
    """

    def __init__(self, connection: Connection, sku_ids: Iterable[int]) -> None:
        self._connection = connection
        # sku -> warehouse -> pieces, both in the order in which they are locked.
        self._pieces: dict[int, dict[int, int]] = {}
        for row in connection.execute(_AVAILABLE, {"sku_ids": sorted(sku_ids)}):
            self._pieces.setdefault(row.sku_id, {})[row.warehouse_id] = row.available

    def allocate(self, order_id: int, lines: Sequence[Line]) -> list[Part]:
        """Allocate all lines of an order, or none. Raises Refuse for the first unavailable line."""
        by_sku = sorted(lines, key=lambda line: line.sku_id)
        held = [part for line in by_sku for part in self._find(order_id, line)]
        for part in held:
            self._pieces[part.sku_id][part.warehouse_id] -= part.quantity
        return held

    def _find(self, order_id: int, line: Line) -> list[Part]:
        """Allocate a line from one warehouse if its stock suffices, else from several."""
        pieces = self._pieces.get(line.sku_id)
        if pieces is None:
            raise Refuse("unknown_goods", f"sku {line.sku_id} is not stocked")
        available = sum(pieces.values())
        if available < line.quantity:
            name = self._connection.scalar(_NAME, {"sku_id": line.sku_id})
            left = f"has only {pieces_text(available)} left" if available else "is sold out"
            raise Refuse("out_of_stock", f"{name} {left}")
        whole = [warehouse for warehouse in pieces if pieces[warehouse] >= line.quantity]
        found, missing = [], line.quantity
        for warehouse in whole[:1] or pieces:
            taken = min(missing, pieces[warehouse])
            if taken > 0:
                found.append(Part(order_id, line.sku_id, warehouse, taken))
                missing -= taken
        return found

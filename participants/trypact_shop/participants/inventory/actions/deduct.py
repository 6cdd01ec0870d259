"""The action `inventory.deduct`: the locked stock of an order is sold when the order is paid."""

from sqlalchemy import Connection, text
from trypact import Call

from trypact_shop.contracts.inventory import OrderStockRequest
from trypact_shop.participants.inventory.held_stock import change_state, has_state, lock_state, move

_SELL = text(
    "UPDATE stock SET reserved = reserved - :pieces, sold = sold + :pieces"
    " WHERE sku_id = :sku AND warehouse_id = :warehouse AND reserved >= :pieces"
)


class Deduct:
    """Try marks the order's stock; Confirm sells it; Cancel removes the mark.

    They change nothing if another transaction has deducted the stock already.
    """

    def try_(self, call: Call[OrderStockRequest], connection: Connection) -> None:
        """Mark the stock; refuse unless it is locked or deducted."""
        order_id = call.request.order_id
        if lock_state(connection, order_id, allowed=("locked", "deducted")) == "locked":
            change_state(connection, [order_id], "locked", "deducting")

    def confirm(self, call: Call[OrderStockRequest], connection: Connection) -> None:
        """Move the marked pieces from `reserved` to `sold`."""
        order_id = call.request.order_id
        if not has_state(connection, order_id, "deducted"):
            parts = change_state(connection, [order_id], "deducting", "deducted")
            move(connection, _SELL, parts, "deduct")

    def cancel(self, call: Call[OrderStockRequest], connection: Connection) -> None:
        """Remove the mark."""
        order_id = call.request.order_id
        if not has_state(connection, order_id, "deducted"):
            change_state(connection, [order_id], "deducting", "locked")

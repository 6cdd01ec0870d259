"""The action `inventory.release`: the locked stock of a cancelled order is available again."""

from sqlalchemy import Connection, text
from trypact import Call

from trypact_shop.contracts.inventory import OrderStockRequest
from trypact_shop.participants.inventory.held_stock import change_state, has_state, lock_state, move

_RELEASE = text(
    "UPDATE stock SET reserved = reserved - :pieces, available = available + :pieces"
    " WHERE sku_id = :sku AND warehouse_id = :warehouse AND reserved >= :pieces"
)


class Release:
    """Try marks the order's stock; Confirm makes it available; Cancel removes the mark.

    They change nothing if another transaction has released the stock already.
    """

    def try_(self, call: Call[OrderStockRequest], connection: Connection) -> None:
        """Mark the stock; refuse unless it is locked or released."""
        order_id = call.request.order_id
        if lock_state(connection, order_id, allowed=("locked", "released")) == "locked":
            change_state(connection, [order_id], "locked", "releasing")

    def confirm(self, call: Call[OrderStockRequest], connection: Connection) -> None:
        """Move the marked pieces from `reserved` to `available`."""
        order_id = call.request.order_id
        if not has_state(connection, order_id, "released"):
            parts = change_state(connection, [order_id], "releasing", "released")
            move(connection, _RELEASE, parts, "release")

    def cancel(self, call: Call[OrderStockRequest], connection: Connection) -> None:
        """Remove the mark."""
        order_id = call.request.order_id
        if not has_state(connection, order_id, "released"):
            change_state(connection, [order_id], "releasing", "locked")

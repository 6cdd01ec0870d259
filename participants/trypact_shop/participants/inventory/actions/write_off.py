"""The action `inventory.write_off`: refunded pieces that are missing, or were lost in transit."""

from sqlalchemy import Connection, text
from trypact import Call, statement

from trypact_shop.contracts.inventory import TakeBackRequest
from trypact_shop.participants.inventory.held_stock import mark_sold, move, take_marked

_WRITE_OFF = text(
    "UPDATE stock SET sold = sold - :pieces, written_off = written_off + :pieces"
    " WHERE sku_id = :sku AND warehouse_id = :warehouse AND sold >= :pieces"
)


class WriteOff:
    """Try marks sold pieces; Confirm writes them off; Cancel removes the mark."""

    def try_(self, call: Call[TakeBackRequest], connection: Connection) -> None:
        """Mark the pieces; refuse if the order has fewer of them."""
        mark_sold(connection, call.request)

    def confirm(self, call: Call[TakeBackRequest], connection: Connection) -> None:
        """Move the marked pieces from `sold` to `written_off`."""
        move(connection, _WRITE_OFF, take_marked(connection, call.request), "write_off")

    cancel = statement(
        "UPDATE stock_work_detail SET taking_back = 0, update_time = CURRENT_TIMESTAMP"
        " WHERE order_id = :order_id",
        rows=(1, None),
    )

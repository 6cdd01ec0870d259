"""The action `order.create`."""

from sqlalchemy import Connection, bindparam, func, insert, select
from trypact import Call, Refuse
from trypact.replays import forbid_replay

from trypact_shop.contracts.order import CreateRequest
from trypact_shop.participants.order.storage import deliveries, snapshots
from trypact_shop.participants.order.storage.deliveries import RULES
from trypact_shop.participants.order.storage.levels import item_rows, order_rows
from trypact_shop.participants.order.storage.marks import ONLY_THIS, THIS, settle, settling
from trypact_shop.participants.order.storage.queries import as_placed
from trypact_shop.participants.order.storage.shards import with_shard
from trypact_shop.participants.order.storage.tables import (
    Status,
    StatusEx,
    Visible,
    blocked_buyer,
    item_order_ex,
    order_submission,
    orders,
)

# The maximum number of pieces in one order.
ORDER_PIECES_MAX = 100

_INIT = {"visible": Visible.INITIAL, "status": Status.CREATED, "status_ex": StatusEx.INIT}
_RESTING = {"visible": Visible.NORMAL, "status_ex": StatusEx.NONE}

# Built once, since building a statement costs more CPU than executing it.
_CONFIRM = {
    status: settling(
        _INIT,
        _RESTING
        | {
            "status": status,
            "pay_time": None if status == Status.CREATED else func.now(),
            "confirm_time": func.now(),
        },
    )
    for status in Status
}
_CANCEL = settling(
    _INIT,
    {
        "status": Status.CANCELLED,
        "status_ex": StatusEx.NONE,
        "cancel_time": func.now(),
        "expire_time": 0,
    },
)
_SUBMITTED = select(order_submission.c.id).where(order_submission.c.order_id == THIS)
_BLOCKED = select(blocked_buyer.c.reason).where(blocked_buyer.c.user_id == bindparam("user"))
_EXISTING = select(orders.c.order_id).where(ONLY_THIS)


class Create:
    """Try inserts a hidden order; Confirm makes it CREATED or PAID; Cancel makes it CANCELLED."""

    def try_(self, call: Call[CreateRequest], connection: Connection) -> None:
        """Insert the order; refuse too many pieces, a blocked buyer or a used order id."""
        request = call.request
        # No query finds an order without its submission, which the initiator has written.
        if call.is_replay and not connection.scalar(_SUBMITTED, {"this": request.order_id}):
            forbid_replay("needs the order's row in order_submission, which the backup lacks")
        if request.quantity > ORDER_PIECES_MAX:
            raise Refuse(
                "order_limit",
                f"{request.quantity} pieces; one order may have {ORDER_PIECES_MAX} at most",
            )
        if (reason := connection.scalar(_BLOCKED, {"user": request.buyer_user_id})) is not None:
            raise Refuse("buyer_blocked", f"user {request.buyer_user_id} ({reason})")
        if connection.scalar(_EXISTING, {"this": request.order_id}) is not None:
            raise Refuse("order_exists", f"there is an order {request.order_id}")

        rows = order_rows(request)
        connection.execute(insert(orders), [with_shard(row | _INIT) for row in rows])
        items = [with_shard(item) for item in item_rows(request, rows)]
        connection.execute(insert(item_order_ex), items)
        snapshots.write(connection, as_placed(request, rows))

    def confirm(self, call: Call[CreateRequest], connection: Connection) -> None:
        """Make the order visible. An order without an open amount is paid."""
        request = call.request
        status = RULES[request.delivery].paid if request.is_paid else Status.CREATED
        settle(connection, "create", request.order_id, call.xid, _CONFIRM[status])
        if request.is_paid:
            deliveries.complete_payment(connection, call)

    def cancel(self, call: Call[CreateRequest], connection: Connection) -> None:
        """Cancel the order, which stays hidden."""
        settle(connection, "create", call.request.order_id, call.xid, _CANCEL)

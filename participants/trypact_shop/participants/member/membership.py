"""Paid memberships: each ordered piece is a month.

An order that extends a membership can be refunded, also in part. The order's own transactions
exclude each other, so a concurrent change of the same order is retried.
"""

from sqlalchemy import Connection, Row, delete, insert, select, update
from trypact import Call, Refuse, RetryLater

from trypact_shop.clock import now_us
from trypact_shop.contracts.business import GoodsRequest
from trypact_shop.participants.member.tables import MembershipState, membership, membership_order
from trypact_shop.runtime.persistence.database import BUSY_RETRY_S

MONTH_S = 30 * 86_400
# The longest time that one order can add, in months.
MONTHS_MAX = 60


class Extend:
    """Try records the months; Confirm adds them to the membership; Cancel deletes the record."""

    def try_(self, call: Call[GoodsRequest], connection: Connection) -> None:
        """Record the months; refuse too many or a duplicate order."""
        request, months = call.request, months_of(call.request)
        if months > MONTHS_MAX:
            text = f"one order can add at most {MONTHS_MAX} months, not {months}"
            raise Refuse("membership_limit", text)
        if _lock(connection, request.order_id) is not None:
            raise Refuse("already_extended", f"order {request.order_id} has extended a membership")
        connection.execute(
            insert(membership_order).values(
                order_id=request.order_id,
                user_id=request.buyer_user_id,
                months=months,
                state=MembershipState.EXTENDING,
            )
        )

    def confirm(self, call: Call[GoodsRequest], connection: Connection) -> None:
        """Add the months to the end of the membership, or to the present if it has ended."""
        request, now = call.request, now_us() // 1_000_000
        _set_state(connection, request.order_id, MembershipState.EXTENDED)
        this = membership.c.user_id == request.buyer_user_id
        until = connection.scalar(select(membership.c.paid_until).where(this).with_for_update())
        extended = max(until or 0, now) + months_of(request) * MONTH_S
        if until is None:
            new = insert(membership).values(user_id=request.buyer_user_id, paid_until=extended)
            connection.execute(new)
        else:
            connection.execute(update(membership).where(this).values(paid_until=extended))

    def cancel(self, call: Call[GoodsRequest], connection: Connection) -> None:
        """Delete the record."""
        this = membership_order.c.order_id == call.request.order_id
        connection.execute(delete(membership_order).where(this))


class Shorten:
    """Try marks the months of a refunded order; Confirm takes them back; Cancel unmarks them."""

    def try_(self, call: Call[GoodsRequest], connection: Connection) -> None:
        """Mark the order; refuse if it has added fewer months."""
        request, months = call.request, months_of(call.request)
        extended = _lock(connection, request.order_id)
        if extended is not None and extended.state != MembershipState.EXTENDED:
            raise RetryLater(BUSY_RETRY_S, f"order {request.order_id} changes a membership")
        if extended is None or extended.months < months:
            left = 0 if extended is None else extended.months
            raise Refuse(
                "not_extended", f"order {request.order_id} has {left} months, not {months}"
            )
        _set_state(connection, request.order_id, MembershipState.SHORTENING)

    def confirm(self, call: Call[GoodsRequest], connection: Connection) -> None:
        """Take the months back."""
        request, months = call.request, months_of(call.request)
        _set_state(connection, request.order_id, MembershipState.EXTENDED, months)
        connection.execute(
            update(membership)
            .where(membership.c.user_id == request.buyer_user_id)
            .values(paid_until=membership.c.paid_until - months * MONTH_S)
        )

    def cancel(self, call: Call[GoodsRequest], connection: Connection) -> None:
        """Remove the mark."""
        _set_state(connection, call.request.order_id, MembershipState.EXTENDED)


def months_of(request: GoodsRequest) -> int:
    """Return the number of months that an order adds."""
    return sum(line.quantity for line in request.lines)


def _lock(connection: Connection, order_id: int) -> Row[tuple[object, ...]] | None:
    this = membership_order.c.order_id == order_id
    return connection.execute(select(membership_order).where(this).with_for_update()).first()


def _set_state(
    connection: Connection, order_id: int, state: MembershipState, taken_back: int = 0
) -> None:
    this = membership_order.c.order_id == order_id
    values = {"state": state, "months": membership_order.c.months - taken_back}
    connection.execute(update(membership_order).where(this).values(values))

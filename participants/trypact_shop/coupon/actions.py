"""The coupon participant's actions: use a coupon and give it back; `Use` has its states."""

from collections.abc import Iterable, Sequence
from typing import Any

from sqlalchemy import Connection, Update, bindparam, func, select, update
from trypact import Call, Participant, Refuse, batch_handler
from trypact.fence import Fence

from trypact_shop.contracts.amounts import yuan
from trypact_shop.contracts.coupon import GIVE_BACK, USE, GiveBackRequest, UseRequest, UseResult
from trypact_shop.coupon.tables import Use, coupon, has_expired
from trypact_shop.runtime.batch_handlers import BATCH_DELAY_S, change_all, decide_each

# A coupon and the order that holds it.
Held = tuple[int, int]
_ORDER: Any = bindparam("for_order", type_=coupon.c.order_id.type)
_LOCK = (
    select(coupon)
    .where(coupon.c.coupon_id.in_(bindparam("coupon_ids", expanding=True)))
    .order_by(coupon.c.coupon_id)
    .with_for_update()
)

NAME = "coupon"


def _changing(before: Use, changes: dict[str, Any]) -> Update:
    """Return an update of a coupon in the state `before`, held by its order unless it is free."""
    this = coupon.c.order_id.is_(None) if before == Use.FREE else coupon.c.order_id == _ORDER
    return (
        update(coupon)
        .where(coupon.c.coupon_id == bindparam("coupon"), coupon.c.is_used == before, this)
        .values(changes)
    )


# Built once, since building a statement costs more CPU than executing it.
_HOLD = _changing(Use.FREE, {"is_used": Use.LOCKED, "order_id": _ORDER})
_USE = _changing(Use.LOCKED, {"is_used": Use.USED, "used_time": func.now()})
_FREE = _changing(Use.LOCKED, {"is_used": Use.FREE, "order_id": None})
_GIVE_BACK = _changing(Use.RETURNING, {"is_used": Use.FREE, "order_id": None, "used_time": None})
_KEEP = _changing(Use.RETURNING, {"is_used": Use.USED})


def participant(fence: Fence) -> Participant:
    """Return the participant with all its actions."""
    coupons = Participant(NAME, fence=fence, batch_delay=BATCH_DELAY_S)
    coupons.tcc(USE)(UseCoupon)
    coupons.tcc(GIVE_BACK)(GiveBack)
    return coupons


class UseCoupon:
    """Try locks the coupon for the order; Confirm uses it; Cancel frees it."""

    @batch_handler
    def try_(
        self, calls: Sequence[Call[UseRequest]], connection: Connection
    ) -> list[UseResult | Refuse]:
        """Lock each coupon; refuse if it cannot be used for the goods."""
        wanted = sorted({call.request.coupon_id for call in calls})
        found = {row.coupon_id: row for row in connection.execute(_LOCK, {"coupon_ids": wanted})}
        locked: dict[int, int] = {}

        def lock(request: UseRequest) -> UseResult:
            row = found.get(request.coupon_id)
            if row is None:
                raise Refuse("unknown_coupon", f"there is no coupon {request.coupon_id}")
            if row.user_id != request.user_id:
                raise Refuse(
                    "foreign_coupon", f"coupon {request.coupon_id} is not user {request.user_id}'s"
                )
            if has_expired(row):
                raise Refuse("coupon_expired", f"coupon {request.coupon_id} has expired")
            # A discount of nothing would waste the coupon.
            least = max(row.least_cents, 1)
            if request.price_cents < least:
                shop = f" of shop {row.shop_id}" if row.shop_id else ""
                raise Refuse(
                    "coupon_minimum",
                    f"coupon {request.coupon_id} needs goods{shop}"
                    f" for {yuan(least)} yuan, the order has {yuan(request.price_cents)}",
                )
            order_id = locked.get(request.coupon_id, row.order_id)
            if order_id is not None:
                verb = "was used for" if row.is_used == Use.USED else "is held for"
                raise Refuse("coupon_used", f"coupon {request.coupon_id} {verb} order {order_id}")
            locked[request.coupon_id] = request.order_id
            return UseResult(row.coupon_price_cents)

        results = decide_each(calls, lock)
        _change(connection, _HOLD, locked.items())
        return results

    @batch_handler
    def confirm(self, calls: Sequence[Call[UseRequest]], connection: Connection) -> None:
        """Mark the coupons as used."""
        _change(connection, _USE, _held(calls))

    @batch_handler
    def cancel(self, calls: Sequence[Call[UseRequest]], connection: Connection) -> None:
        """Unlock the coupons for other orders."""
        _change(connection, _FREE, _held(calls))


class GiveBack:
    """Try marks the used coupon; Confirm gives it back to its owner; Cancel leaves it used."""

    def try_(self, call: Call[GiveBackRequest], connection: Connection) -> None:
        """Mark the coupon, or refuse if this order did not use it."""
        request = call.request
        marked = connection.execute(
            update(coupon)
            .where(coupon.c.coupon_id == request.coupon_id, coupon.c.is_used == Use.USED)
            .where(coupon.c.order_id == request.order_id)
            .values(is_used=Use.RETURNING)
        )
        if marked.rowcount != 1:
            raise Refuse(
                "coupon_not_used",
                f"order {request.order_id} did not use coupon {request.coupon_id}",
            )

    def confirm(self, call: Call[GiveBackRequest], connection: Connection) -> None:
        """Make the coupons free again."""
        _change(connection, _GIVE_BACK, _held([call]))

    def cancel(self, call: Call[GiveBackRequest], connection: Connection) -> None:
        """Restore the state `used`."""
        _change(connection, _KEEP, _held([call]))


def _held(calls: Sequence[Call[UseRequest]] | Sequence[Call[GiveBackRequest]]) -> list[Held]:
    return [(call.request.coupon_id, call.request.order_id) for call in calls]


def _change(connection: Connection, change: Update, held: Iterable[Held]) -> None:
    rows = ({"coupon": coupon_id, "for_order": order_id} for coupon_id, order_id in sorted(held))
    change_all(connection, change, rows, lambda row: f"coupon {row['coupon']}")

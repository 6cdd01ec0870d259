"""CouponService: issues and returns coupons."""

from typing import Any

from sqlalchemy import Row, insert, select

from trypact_shop.contracts import validation as checks
from trypact_shop.contracts.errors import Conflict, NotFound
from trypact_shop.participants.coupon.tables import coupon, has_expired
from trypact_shop.runtime.calls.rpc import from_row, threaded
from trypact_shop.runtime.persistence.database import SqlServicer
from trypact_shop.v1 import coupon_pb2, coupon_pb2_grpc

_STATES = {
    "free": coupon_pb2.COUPON_STATE_FREE,
    "used": coupon_pb2.COUPON_STATE_USED,
    "locked": coupon_pb2.COUPON_STATE_LOCKED,
    "returning": coupon_pb2.COUPON_STATE_LOCKED,
}


class CouponService(SqlServicer, coupon_pb2_grpc.CouponServiceServicer):
    """Serves proto/trypact_shop/v1/coupon.proto."""

    @threaded
    def IssueCoupon(self, request: coupon_pb2.IssueCouponRequest) -> coupon_pb2.IssueCouponResponse:
        """Issue a coupon. A duplicate request changes nothing."""
        checks.identity("coupon_id", request.coupon_id)
        checks.identity("user_id", request.user_id)
        checks.cents("coupon_price_cents", request.coupon_price_cents)
        checks.cents("least_cents", request.least_cents, least=0)
        checks.whole("shop_id", request.shop_id, 0, checks.ID_MAX)
        checks.whole("expire_time_s", request.expire_time_s, 0, checks.ID_MAX)
        issued = {
            "user_id": request.user_id,
            "coupon_price_cents": request.coupon_price_cents,
            "least_cents": request.least_cents,
            "shop_id": request.shop_id,
            "expire_time": request.expire_time_s,
        }
        with self._engine.begin() as connection:
            query = select(coupon).where(coupon.c.coupon_id == request.coupon_id)
            row = connection.execute(query).mappings().first()
            if row is None:
                connection.execute(insert(coupon).values(coupon_id=request.coupon_id, **issued))
            elif issued != {name: row[name] for name in issued}:
                raise Conflict(f"coupon {request.coupon_id} was issued with other content")
        return coupon_pb2.IssueCouponResponse()

    @threaded
    def GetCoupon(self, request: coupon_pb2.GetCouponRequest) -> coupon_pb2.GetCouponResponse:
        """Return one coupon."""
        rows = self._rows(select(coupon).where(coupon.c.coupon_id == request.coupon_id))
        if not rows:
            raise NotFound(f"there is no coupon {request.coupon_id}")
        return coupon_pb2.GetCouponResponse(coupon=_coupon(rows[0]))

    @threaded
    def ListCoupons(self, request: coupon_pb2.ListCouponsRequest) -> coupon_pb2.ListCouponsResponse:
        """Return the coupons of one user or of all users."""
        query = select(coupon).order_by(coupon.c.coupon_id)
        if request.user_id:
            query = query.where(coupon.c.user_id == request.user_id)
        return coupon_pb2.ListCouponsResponse(coupons=map(_coupon, self._rows(query)))


def _coupon(row: Row[Any]) -> coupon_pb2.Coupon:
    state = _STATES[row.state]
    if row.state == "free" and has_expired(row):
        state = coupon_pb2.COUPON_STATE_EXPIRED
    return from_row(coupon_pb2.Coupon, row, state=state, expire_time_s=row.expire_time)

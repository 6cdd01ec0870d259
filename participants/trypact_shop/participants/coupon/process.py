"""The coupon participant as a process."""

from trypact_shop.participants.coupon import actions, queries, tables
from trypact_shop.runtime.persistence.storage import SqlStorage
from trypact_shop.runtime.process.service import Service, plain


def service() -> Service:
    """Return the process."""
    services = plain(queries.CouponService)
    return Service(actions.NAME, SqlStorage(tables.metadata), actions.participant, services)

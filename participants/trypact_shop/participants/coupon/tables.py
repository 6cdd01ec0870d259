"""The coupon participant's tables."""

from typing import Any

from sqlalchemy import BigInteger, CheckConstraint, Column, DateTime, MetaData, Row, String, Table

from trypact_shop.clock import now_us
from trypact_shop.runtime.persistence.database import time_column

metadata = MetaData()

coupon = Table(
    "coupon",
    metadata,
    Column("coupon_id", BigInteger, primary_key=True, autoincrement=False),
    Column("coupon_price_cents", BigInteger, nullable=False),
    # The least price of the goods, and their shop; 0 for all shops.
    Column("least_cents", BigInteger, nullable=False, server_default="0"),
    Column("shop_id", BigInteger, nullable=False, server_default="0"),
    Column("user_id", BigInteger, nullable=False, index=True),
    Column("order_id", BigInteger, index=True),
    # Until its transaction is decided, a coupon is "locked" by an order, or "returning" from it.
    Column("state", String(16), nullable=False, server_default="free"),
    # Seconds since 1970; 0 for a coupon that does not expire.
    Column("expire_time", BigInteger, nullable=False, server_default="0"),
    Column("used_time", DateTime(timezone=True)),
    time_column("add_time"),
    CheckConstraint("coupon_price_cents > 0", name="coupon_price"),
    CheckConstraint("least_cents >= 0", name="coupon_least"),
    CheckConstraint("state IN ('free', 'locked', 'used', 'returning')", name="coupon_state"),
    CheckConstraint("(state = 'free') = (order_id IS NULL)", name="coupon_held_for_an_order"),
    CheckConstraint("(state IN ('free', 'locked')) = (used_time IS NULL)", name="coupon_used_time"),
)


def has_expired(row: Row[Any]) -> bool:
    """Whether a coupon can no longer be used for new orders."""
    return bool(0 < row.expire_time <= now_us() // 1_000_000)

"""The member participant's tables: accounts, addresses, points with their log, memberships."""

from enum import IntEnum

from sqlalchemy import (
    BigInteger,
    Boolean,
    CheckConstraint,
    Column,
    ForeignKey,
    Integer,
    MetaData,
    SmallInteger,
    String,
    Table,
    UniqueConstraint,
    false,
)
from trypact.inbox import Inbox, inbox_table

from trypact_shop.contracts.order import ADDRESS_PARTS
from trypact_shop.runtime.calls.callers import Role
from trypact_shop.runtime.persistence.database import COUNTED, branch_columns, time_column

metadata = MetaData()
# The events of orders that are added to `spending`.
inbox = Inbox("member", table=inbox_table(metadata))

users = Table(
    "users",
    metadata,
    Column("user_id", COUNTED, primary_key=True),
    Column("name", String(64), nullable=False, unique=True),
    # The salt and the scrypt hash, in hexadecimal.
    Column("password", String(255), nullable=False),
    Column("role", String(16), nullable=False, server_default=Role.BUYER),
    time_column("register_time"),
    CheckConstraint("role IN ('buyer', 'seller', 'platform')", name="users_role"),
)

# The shops of each seller.
user_shop = Table(
    "user_shop",
    metadata,
    Column("user_id", ForeignKey("users.user_id"), primary_key=True),
    Column("shop_id", BigInteger, primary_key=True, autoincrement=False),
)

address = Table(
    "address",
    metadata,
    Column("address_id", COUNTED, primary_key=True),
    Column("user_id", ForeignKey("users.user_id"), nullable=False, index=True),
    Column("name", String(64), nullable=False),
    Column("mobile", String(32), nullable=False),
    Column("address", String(255), nullable=False),
    *(Column(part, String(32), nullable=False, server_default="") for part in ADDRESS_PARTS),
    Column("is_default", Boolean, nullable=False, server_default=false()),
)

member = Table(
    "member",
    metadata,
    Column("user_id", BigInteger, primary_key=True, autoincrement=False),
    Column("points", BigInteger, nullable=False, server_default="0"),
    Column("growth", BigInteger, nullable=False, server_default="0"),
    CheckConstraint("points >= 0 AND growth >= 0", name="member_points"),
)

# The paid orders of each buyer, and their amounts less refunds; see `spending.py`.
spending = Table(
    "spending",
    metadata,
    Column("user_id", BigInteger, primary_key=True, autoincrement=False),
    Column("paid_orders", BigInteger, nullable=False, server_default="0"),
    Column("spent_cents", BigInteger, nullable=False, server_default="0"),
)


class MembershipState(IntEnum):
    """The column `state` of an order that extends a membership."""

    EXTENDING = 0
    EXTENDED = 1
    SHORTENING = 2


membership = Table(
    "membership",
    metadata,
    Column("user_id", BigInteger, primary_key=True, autoincrement=False),
    # Seconds since 1970.
    Column("paid_until", BigInteger, nullable=False),
)

# The months of each order that extends a membership, less refunds.
membership_order = Table(
    "membership_order",
    metadata,
    Column("order_id", BigInteger, primary_key=True, autoincrement=False),
    Column("user_id", BigInteger, nullable=False),
    Column("months", Integer, nullable=False),
    Column("state", SmallInteger, nullable=False),
    CheckConstraint("months >= 0", name="membership_order_months"),
)

points_log = Table(
    "points_log",
    metadata,
    Column("id", COUNTED, primary_key=True),
    Column("user_id", BigInteger, nullable=False, index=True),
    Column("order_id", BigInteger, nullable=False),
    Column("points", BigInteger, nullable=False),
    Column("growth", BigInteger, nullable=False),
    time_column("create_time"),
    # 0 for the points that an order earned. The points of a refund are negative, and have the
    # version of the order that was refunded.
    Column("refunded_version", Integer, nullable=False, server_default="0"),
    *branch_columns(),
    UniqueConstraint("order_id", "refunded_version", name="points_log_once"),
)

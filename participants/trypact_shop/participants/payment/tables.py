"""The payment participant's tables."""

from enum import IntEnum

from sqlalchemy import (
    BigInteger,
    CheckConstraint,
    Column,
    DateTime,
    ForeignKey,
    MetaData,
    SmallInteger,
    String,
    Table,
    Text,
    UniqueConstraint,
)
from trypact.outbox import Outbox, outbox_table

from trypact_shop.runtime.persistence.database import COUNTED, time_column

metadata = MetaData()
# Requests the flow `order.pay` for a received payment, and `payment.refund` for a refused one.
outbox = Outbox(table=outbox_table(metadata))
# Requests of pending branches to the gateway. They have a relay of their own, because a flow of
# `outbox` can wait for them.
gateway_request = Outbox(table=outbox_table(metadata, "gateway_request"))


class Status(IntEnum):
    """The column `status` of a payment."""

    OPEN = 0
    # The gateway has the money, and `order.pay` is not decided.
    RECEIVED = 1
    # The order is paid with it.
    ACCEPTED = 2
    REFUNDING = 3
    REFUNDED = 4
    # Closed at the gateway because its order was cancelled.
    CLOSED = 5
    # The order refused the payment, and the gateway its refund. An operator must solve it.
    REFUND_REFUSED = 6


class Party(IntEnum):
    """The column `party` of the ledger."""

    BUYER = 1
    SELLER = 2
    PLATFORM = 3


pay_order = Table(
    "pay_order",
    metadata,
    Column("pay_id", COUNTED, primary_key=True),
    Column("order_id", BigInteger, nullable=False, index=True),
    Column("buyer_user_id", BigInteger, nullable=False),
    # The order's price after discounts.
    Column("cost_cents", BigInteger, nullable=False),
    # "alipay" or "wechat".
    Column("gateway", String(16), nullable=False),
    # The merchant's number of the trade, and the gateway's number once it is paid.
    Column("out_trade_no", String(64), nullable=False, unique=True),
    Column("trade_no", String(64), nullable=False, server_default=""),
    # The requested and the received amount.
    Column("amount_cents", BigInteger, nullable=False),
    Column("paid_cents", BigInteger, nullable=False, server_default="0"),
    # The part of it that a third party has paid, such as a coupon of the gateway.
    Column("discount_cents", BigInteger, nullable=False, server_default="0"),
    Column("status", SmallInteger, nullable=False, server_default="0", index=True),
    Column("reason", String(1024), nullable=False, server_default=""),
    # Seconds since 1970.
    Column("expire_time", BigInteger, nullable=False),
    Column("pay_time", DateTime(timezone=True)),
    time_column("create_time"),
    CheckConstraint("status BETWEEN 0 AND 6", name="pay_order_status"),
    CheckConstraint("amount_cents > 0 AND paid_cents >= 0", name="pay_order_amounts"),
    CheckConstraint("(status IN (0, 5)) = (paid_cents = 0)", name="pay_order_paid"),
)

# Movements of money at the gateway. Rows are only added.
pay_flow = Table(
    "pay_flow",
    metadata,
    Column("id", COUNTED, primary_key=True),
    Column("pay_id", ForeignKey("pay_order.pay_id"), nullable=False),
    # Negative for a refund.
    Column("amount_cents", BigInteger, nullable=False),
    # The number of the refund; empty for a payment.
    Column("out_request_no", String(64), nullable=False, server_default=""),
    time_column("create_time"),
    UniqueConstraint("pay_id", "out_request_no", name="pay_flow_once"),
    CheckConstraint("(amount_cents > 0) = (out_request_no = '')", name="pay_flow_sign"),
)

# Every callback as it was received, the rejected ones included.
pay_log = Table(
    "pay_log",
    metadata,
    Column("id", COUNTED, primary_key=True),
    Column("gateway", String(16), nullable=False),
    # Empty if it reports no payment, or its signature is invalid.
    Column("out_trade_no", String(64), nullable=False, index=True),
    # The body of the request.
    Column("content", Text, nullable=False),
    # Why it was rejected; empty if it was accepted.
    Column("error", String(255), nullable=False, server_default=""),
    time_column("create_time"),
)

refund = Table(
    "refund",
    metadata,
    Column("refund_id", COUNTED, primary_key=True),
    Column("pay_id", ForeignKey("pay_order.pay_id"), nullable=False, index=True),
    Column("amount_cents", BigInteger, nullable=False),
    Column("reason", String(1024), nullable=False),
    # Why the gateway has refused it; empty otherwise. A refusal is final.
    Column("refusal", String(1024), nullable=False, server_default=""),
    Column("refund_time", DateTime(timezone=True)),
    time_column("create_time"),
    CheckConstraint("amount_cents > 0", name="refund_amount"),
)

# The division of the money for each settled order of a shop. Its three rows add up to 0.
ledger = Table(
    "ledger",
    metadata,
    Column("shop_order_id", BigInteger, primary_key=True, autoincrement=False),
    Column("party", SmallInteger, primary_key=True, autoincrement=False),
    # The payment order.
    Column("order_id", BigInteger, nullable=False, index=True),
    # The buyer's user id or the seller's shop id; 0 for the platform.
    Column("account_id", BigInteger, nullable=False),
    # Negative for the buyer.
    Column("amount_cents", BigInteger, nullable=False),
    time_column("create_time"),
    CheckConstraint("party BETWEEN 1 AND 3", name="ledger_party"),
)

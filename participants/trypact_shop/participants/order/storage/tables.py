"""The order participant's tables: orders with their items, refunds and returns; submissions; a log.

`orders` holds the three levels of an order: the payment order, the orders of its shops, and the
orders of their skus.
"""

from enum import IntEnum

from sqlalchemy import (
    BigInteger,
    Boolean,
    CheckConstraint,
    Column,
    DateTime,
    Integer,
    MetaData,
    SmallInteger,
    String,
    Table,
    Text,
    false,
)
from trypact.outbox import Outbox, outbox_table

from trypact_shop.participants.order.storage.shards import divide, shard_column
from trypact_shop.runtime.persistence.database import COUNTED, LONG_BYTES, LONG_TEXT, time_column

metadata = MetaData()
# Its messages request flows of orders; see `relay.py`.
outbox = Outbox(table=outbox_table(metadata))
# Events for other systems; see `events.py`.
order_event = Outbox(table=outbox_table(metadata, "order_event"))


class Status(IntEnum):
    """The column `status`."""

    CREATED = 0
    CANCELLED = 1
    PAID = 2
    SHIPPED = 3
    RECEIVED = 4
    CLOSED = 5
    COMPLETED = 6


class StatusEx(IntEnum):
    """The column `status_ex`: the state while the transaction is undecided."""

    NONE = 0
    INIT = 1
    PAYING = 2
    CANCELLING = 3
    REFUNDING = 4
    SHIPPING = 5
    RECEIVING = 6
    SETTLING = 7
    REPRICING = 8


class Visible(IntEnum):
    """The column `visible`."""

    NORMAL = 0
    DELETED = 1
    DELETED_FOR_EVER = 2
    INITIAL = 99


class Reverse(IntEnum):
    """The column `reverse_status` of a shop's order: the state of its last return."""

    NONE = 0
    OPEN = 1
    REFUNDING = 2
    ENDED = 3
    ENDED_REFUNDED = 4


class RateStatus(IntEnum):
    """The column `rate_status` of level 3, and the status that follows from it and `status`."""

    NOT_RECEIVED = 0
    RATABLE = 1
    # The buyer can add a text once.
    RATED = 2
    CLOSED = 3


class ReturnState(IntEnum):
    """The column `state` of a return; see `returns.py`."""

    APPLIED = 1
    # The buyer has to send the goods back.
    AGREED = 2
    REJECTED = 3
    # The buyer has appealed against the rejection, and the platform decides.
    APPEALED = 4
    SENT_BACK = 5
    REFUNDING = 6
    REFUNDED = 7
    ENDED = 8
    # The goods have arrived, and the platform reviews their return-stock document.
    IN_REVIEW = 9


class ReturnReason(IntEnum):
    """The column `reason` of a return."""

    # The parcel was lost in transit.
    LOST = 1
    # The buyer refused the parcel.
    REFUSED = 2
    DISSATISFIED = 3
    DAMAGED = 4


orders = Table(
    "orders",
    metadata,
    Column("order_id", BigInteger, primary_key=True, autoincrement=False),
    shard_column(),
    # The order of the level above; 0 for level 1.
    Column("parent_order_id", BigInteger, nullable=False),
    # The order of level 1, and the number of orders on the levels below this one.
    Column("payment_order_id", BigInteger, nullable=False, index=True),
    Column("suborder_count", SmallInteger, nullable=False),
    Column("level", SmallInteger, nullable=False),
    Column("type", Integer, nullable=False, server_default="1"),
    Column("visible", SmallInteger, nullable=False),
    Column("status", SmallInteger, nullable=False),
    Column("status_ex", SmallInteger, nullable=False),
    Column("reverse_status", SmallInteger, nullable=False, server_default="0"),
    Column("quantity", Integer, nullable=False),
    Column("buyer_user_id", BigInteger, nullable=False),
    # Of levels 2 and 3, and of level 3.
    Column("seller_shop_id", BigInteger, nullable=False),
    Column("sku_id", BigInteger, nullable=False),
    # The price after the discount of this level, that discount, and the cost after all discounts.
    Column("price_cents", BigInteger, nullable=False),
    Column("promotion_amount_cents", BigInteger, nullable=False),
    Column("cost_cents", BigInteger, nullable=False),
    Column("ship_expense_cents", BigInteger, nullable=False),
    # Of level 1: the amounts paid with coins (a cent each) and from the balance; the open amount.
    Column("coins_paid", BigInteger, nullable=False),
    Column("money_paid_cents", BigInteger, nullable=False),
    Column("pay_amount_cents", BigInteger, nullable=False),
    # The refunded amount of this level, with shipping fees on levels 1 and 2. Level 1 also has the
    # parts that went back as coins and to the balance, level 3 the refunded pieces.
    Column("refunded_cents", BigInteger, nullable=False, server_default="0"),
    Column("refunded_coins", BigInteger, nullable=False, server_default="0"),
    Column("refunded_money_cents", BigInteger, nullable=False, server_default="0"),
    Column("refunded_quantity", Integer, nullable=False, server_default="0"),
    # Of level 3: 0 without a rating.
    Column("rate_status", SmallInteger, nullable=False, server_default="0"),
    # Of level 2: whether the order can be settled as soon as its return has ended.
    Column("is_settle_due", Boolean, nullable=False, server_default=false()),
    # The coupon of a shop is on level 2, one for all shops on level 1.
    Column("coupon_id", BigInteger),
    Column("is_coupon_returned", Boolean, nullable=False, server_default=false()),
    # Of level 1: the business of the order type (JSON; NULL for goods from the stock), and the text
    # that it needs.
    Column("business", Text),
    Column("extra", String(255), nullable=False),
    # Of level 1: the recipient of the parcels (JSON), the buyer's note to the sellers, and the name
    # on the invoice.
    Column("recipient", Text),
    Column("buyer_comment", String(255), nullable=False),
    Column("invoice_title", String(255), nullable=False),
    Column("client_type", SmallInteger, nullable=False),
    # Of level 1: the page or campaign that has led to the order, and the number of its market.
    Column("source", String(255), nullable=False),
    Column("marketplace", SmallInteger, nullable=False),
    # Of level 2: the notes of the seller; tags are separated by commas.
    Column("seller_comment", String(255), nullable=False, server_default=""),
    Column("tags", String(1024), nullable=False, server_default=""),
    Column("external_id", String(128), nullable=False, server_default=""),
    Column("pay_id", BigInteger, nullable=False, server_default="0"),
    Column("pay_time", DateTime(timezone=True)),
    Column("confirm_time", DateTime(timezone=True)),
    # When a timer ends the status, in seconds since 1970, or 0; and the time of the settlement.
    # After the payment, each shop's order has its own times, and level 1 has none.
    Column("expire_time", BigInteger, nullable=False),
    Column("settle_time", DateTime(timezone=True)),
    Column("cancel_time", DateTime(timezone=True)),
    Column("cancel_reason", String(255), nullable=False, server_default=""),
    time_column("create_time"),
    time_column("update_time"),
    Column("version", Integer, nullable=False, server_default="0"),
    CheckConstraint("level BETWEEN 1 AND 3", name="orders_level"),
    CheckConstraint("visible IN (0, 1, 2, 99)", name="orders_visible"),
    CheckConstraint("status BETWEEN 0 AND 6", name="orders_status"),
    CheckConstraint("status_ex BETWEEN 0 AND 8", name="orders_status_ex"),
    CheckConstraint("reverse_status BETWEEN 0 AND 4", name="orders_reverse_status"),
    CheckConstraint("rate_status BETWEEN 0 AND 3", name="orders_rate_status"),
    CheckConstraint("client_type BETWEEN 0 AND 3", name="orders_client_type"),
    CheckConstraint("quantity > 0", name="orders_quantity"),
    CheckConstraint(
        "level > 1 OR price_cents + ship_expense_cents - coins_paid - money_paid_cents"
        " = pay_amount_cents",
        name="orders_sum",
    ),
    CheckConstraint(
        "cost_cents >= 0 AND price_cents >= cost_cents AND promotion_amount_cents >= 0"
        " AND ship_expense_cents >= 0 AND coins_paid >= 0 AND money_paid_cents >= 0"
        " AND pay_amount_cents >= 0",
        name="orders_amounts",
    ),
    CheckConstraint(
        "refunded_cents >= 0 AND refunded_cents <= cost_cents + ship_expense_cents"
        " AND refunded_coins >= 0 AND refunded_coins <= coins_paid"
        " AND refunded_money_cents >= 0 AND refunded_money_cents <= money_paid_cents"
        " AND refunded_quantity >= 0 AND refunded_quantity <= quantity",
        name="orders_refunds",
    ),
)

# The goods of each order of level 3.
item_order_ex = Table(
    "item_order_ex",
    metadata,
    Column("order_id", BigInteger, primary_key=True, autoincrement=False),
    shard_column(),
    Column("title", String(255), nullable=False),
    # The description of the goods, and the names of their picture and their shop, at the purchase.
    Column("attributes", String(255), nullable=False, server_default=""),
    Column("image", String(255), nullable=False, server_default=""),
    Column("shop_name", String(255), nullable=False, server_default=""),
    # The list price and the purchase price of one piece.
    Column("price_cents", BigInteger, nullable=False),
    Column("now_price_cents", BigInteger, nullable=False),
    CheckConstraint("now_price_cents >= 0", name="item_order_ex_amounts"),
)

# The latest shipment or the code of each order of level 2.
order_ship = Table(
    "order_ship",
    metadata,
    Column("order_id", BigInteger, primary_key=True, autoincrement=False),
    shard_column(),
    Column("express_company", String(255), nullable=False),
    Column("parcel_number", String(255), nullable=False),
    Column("code", String(64), nullable=False, server_default=""),
    time_column("ship_time"),
    Column("receive_time", DateTime(timezone=True)),
)

# The pieces of each parcel that has left by itself, by its order of level 2.
order_parcel = Table(
    "order_parcel",
    metadata,
    Column("order_id", BigInteger, primary_key=True, autoincrement=False),
    Column("shipment_id", BigInteger, primary_key=True, autoincrement=False),
    Column("sku_id", BigInteger, primary_key=True, autoincrement=False),
    Column("quantity", Integer, nullable=False),
    Column("warehouse_id", BigInteger, nullable=False),
    Column("express_company", String(255), nullable=False),
    Column("parcel_number", String(255), nullable=False),
)

# Each refund of a payment order, identified by the version of the order that it has refunded.
order_refund = Table(
    "order_refund",
    metadata,
    Column("order_id", BigInteger, primary_key=True, autoincrement=False),
    Column("version", Integer, primary_key=True, autoincrement=False),
    # 0 for a refund before the shipment.
    Column("return_id", BigInteger, nullable=False),
    Column("reason", String(255), nullable=False),
    # The refunded pieces, and how many of them the buyer does not have.
    Column("quantity", Integer, nullable=False),
    Column("taken_back", Integer, nullable=False),
    # The items with their pieces and amounts (JSON).
    Column("items", Text, nullable=False),
    Column("coins", BigInteger, nullable=False),
    Column("money_cents", BigInteger, nullable=False),
    Column("pay_amount_cents", BigInteger, nullable=False),
    time_column("create_time"),
)

# Requests of buyers to return shipped goods, or to get their price back.
order_return = Table(
    "order_return",
    metadata,
    Column("return_id", COUNTED, primary_key=True),
    Column("order_id", BigInteger, nullable=False, index=True),
    Column("shop_order_id", BigInteger, nullable=False, index=True),
    Column("seller_shop_id", BigInteger, nullable=False),
    Column("buyer_user_id", BigInteger, nullable=False, index=True),
    # The orders of level 3 with their pieces (JSON).
    Column("items", Text, nullable=False),
    Column("reason", SmallInteger, nullable=False),
    Column("note", String(255), nullable=False),
    # Whether the buyer gets the money and keeps the goods.
    Column("keeps_goods", Boolean, nullable=False),
    Column("state", SmallInteger, nullable=False),
    # The user or the service that took the last step; the log of orders records it with the refund.
    Column("actor", String(64), nullable=False, server_default=""),
    # A refused refund restores this state.
    Column("state_before_refund", SmallInteger, nullable=False, server_default="0"),
    Column("express_company", String(255), nullable=False, server_default=""),
    Column("parcel_number", String(255), nullable=False, server_default=""),
    Column("version", Integer, nullable=False, server_default="0"),
    time_column("create_time"),
    time_column("update_time"),
    CheckConstraint("state BETWEEN 1 AND 9", name="order_return_state"),
    CheckConstraint("reason BETWEEN 1 AND 4", name="order_return_reason"),
)

# Each change of the state of a return, identified by the version that it has created.
order_return_log = Table(
    "order_return_log",
    metadata,
    Column("return_id", BigInteger, primary_key=True, autoincrement=False),
    Column("version", Integer, primary_key=True, autoincrement=False),
    # 0 for the application, and for the outcome of a refund.
    Column("step", SmallInteger, nullable=False, server_default="0"),
    Column("state", SmallInteger, nullable=False),
    # The text of the answer, or the reason why the refund was refused.
    Column("remark", String(1024), nullable=False, server_default=""),
    time_column("create_time"),
)

# The record that the items of a return have arrived. The stock changes only with the refund.
return_stock_document = Table(
    "return_stock_document",
    metadata,
    Column("document_id", COUNTED, primary_key=True),
    Column("return_id", BigInteger, nullable=False, unique=True),
    # Whether the refund writes the pieces off.
    Column("is_unsellable", Boolean, nullable=False),
)

# The rating of an order of level 3.
rating = Table(
    "rating",
    metadata,
    Column("order_id", BigInteger, primary_key=True, autoincrement=False),
    Column("sku_id", BigInteger, nullable=False, index=True),
    Column("shop_id", BigInteger, nullable=False, index=True),
    Column("stars", SmallInteger, nullable=False),
    Column("text", String(1000), nullable=False),
    # The buyer's later addition, and the seller's answer.
    Column("addition", String(1000), nullable=False, server_default=""),
    Column("answer", String(1000), nullable=False, server_default=""),
    time_column("create_time"),
    CheckConstraint("stars BETWEEN 1 AND 5", name="rating_stars"),
)

# Each payment order as its buyer saw it; see `snapshots.py`.
order_snapshot = Table(
    "order_snapshot",
    metadata,
    Column("order_id", BigInteger, primary_key=True, autoincrement=False),
    # The version of the order: 0 when it was placed.
    Column("version", Integer, primary_key=True, autoincrement=False),
    Column("detail", LONG_BYTES, nullable=False),
    Column("md5", String(32), nullable=False),
    time_column("create_time"),
)

# The changes of orders; see `jobs/periodic.py` for the deletion of old rows.
order_operate_log = Table(
    "order_operate_log",
    metadata,
    Column("id", COUNTED, primary_key=True),
    Column("order_id", BigInteger, nullable=False, index=True),
    Column("operate_type", String(128), nullable=False),
    # The user or the service that caused the change; see `contracts/actors.py`.
    Column("actor", String(64), nullable=False, server_default=""),
    # The global transaction.
    Column("xid", String(128), nullable=False),
    # The states of the order (JSON).
    Column("before", Text, nullable=False),
    Column("after", Text, nullable=False),
    time_column("create_time"),
)

# The last reserved number of each day (YYMMDD); see `order_numbers.py`.
order_number = Table(
    "order_number",
    metadata,
    Column("day", String(6), primary_key=True),
    Column("reserved", Integer, nullable=False),
)

# One row for each request to submit an order, written before its transaction starts. It assigns the
# order id and stores the prices, so that a retried request gives the same transaction.
order_submission = Table(
    "order_submission",
    metadata,
    Column("id", COUNTED, primary_key=True),
    Column("request_id", String(128), nullable=False, unique=True),
    Column("order_id", BigInteger, nullable=False, unique=True),
    Column("buyer_user_id", BigInteger, nullable=False, index=True),
    # The request and the priced order (JSON).
    Column("request", LONG_TEXT, nullable=False),
    Column("priced", LONG_TEXT, nullable=False),
    # The reason of a refusal.
    Column("refused_by", String(128), nullable=False, server_default=""),
    Column("refused_reason", String(1024), nullable=False, server_default=""),
    # Replaces `orders.visible` after the deletion of a refused order, which can lack a row there.
    Column("refused_visible", SmallInteger),
    time_column("create_time"),
)

# The registered order types, except goods from the stock; see `contracts/business.py`.
order_business = Table(
    "order_business",
    metadata,
    Column("type", Integer, primary_key=True, autoincrement=False),
    Column("name", String(64), nullable=False),
    Column("deliver", String(129), nullable=False),
    Column("reserve", String(129), nullable=False),
    Column("release", String(129), nullable=False),
    Column("take_back", String(129), nullable=False),
    Column("is_final", Boolean, nullable=False),
    Column("delivery", SmallInteger, nullable=False),
    Column("extra_name", String(64), nullable=False),
)

blocked_buyer = Table(
    "blocked_buyer",
    metadata,
    Column("user_id", BigInteger, primary_key=True, autoincrement=False),
    Column("reason", String(255), nullable=False),
    time_column("create_time"),
)

# Foreign keys cannot refer to divided tables on MySQL.
for _table in (orders, item_order_ex, order_ship):
    divide(_table)

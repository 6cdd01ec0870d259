"""The inventory participant's tables: shops, goods, stock by warehouse, work orders, a log.

A piece is available, reserved for an order, sold, or written off. A check constraint ensures that
the four add up to the total.
"""

from sqlalchemy import (
    BigInteger,
    CheckConstraint,
    Column,
    ForeignKey,
    Integer,
    MetaData,
    String,
    Table,
)

from trypact_shop.runtime.persistence.database import COUNTED, time_column
from trypact_shop.runtime.persistence.idempotency import request_table

metadata = MetaData()
# The request ids of added stock.
applied_request = request_table(metadata)
PACKING_CHARACTERS_MAX = 32

# Goods of a shop without a row have no shipping fee.
shop = Table(
    "shop",
    metadata,
    Column("shop_id", BigInteger, primary_key=True, autoincrement=False),
    Column("shop_name", String(255), nullable=False),
    # The shipping fee of an order; the price of the goods from which shipping is free, or 0.
    Column("ship_expense_cents", BigInteger, nullable=False),
    Column("free_from_cents", BigInteger, nullable=False),
    # The platform's commission in hundredths of a percent.
    Column("commission_bp", Integer, nullable=False),
    CheckConstraint("ship_expense_cents >= 0 AND free_from_cents >= 0", name="shop_amounts"),
    CheckConstraint("commission_bp BETWEEN 0 AND 10000", name="shop_commission"),
)

goods = Table(
    "goods",
    metadata,
    Column("sku_id", BigInteger, primary_key=True, autoincrement=False),
    Column("shop_id", BigInteger, nullable=False),
    Column("goods_name", String(255), nullable=False),
    # 1: they are in the stock. Orders of other types are delivered by another participant.
    Column("order_type", Integer, nullable=False, server_default="1"),
    Column("list_price_cents", BigInteger, nullable=False),
    Column("price_cents", BigInteger, nullable=False),
    Column("goods_desc", String(255), nullable=False, server_default=""),
    Column("image", String(255), nullable=False, server_default=""),
    # Goods with different packing are in different parcels.
    Column("packing", String(PACKING_CHARACTERS_MAX), nullable=False, server_default="standard"),
    time_column("add_time"),
    CheckConstraint("price_cents >= 0 AND list_price_cents >= price_cents", name="goods_prices"),
)

stock = Table(
    "stock",
    metadata,
    Column("sku_id", ForeignKey("goods.sku_id"), primary_key=True, autoincrement=False),
    Column("warehouse_id", BigInteger, primary_key=True, autoincrement=False),
    Column("available", BigInteger, nullable=False),
    Column("reserved", BigInteger, nullable=False, server_default="0"),
    Column("sold", BigInteger, nullable=False, server_default="0"),
    # Sold pieces that were missing, or lost in transit.
    Column("written_off", BigInteger, nullable=False, server_default="0"),
    Column("total", BigInteger, nullable=False),
    CheckConstraint("available >= 0", name="stock_available"),
    CheckConstraint("reserved >= 0", name="stock_reserved"),
    CheckConstraint("sold >= 0", name="stock_sold"),
    CheckConstraint("written_off >= 0", name="stock_written_off"),
    CheckConstraint("available + reserved + sold + written_off = total", name="stock_conserved"),
)

# Stock work order: one for each order that holds stock.
stock_work_order = Table(
    "stock_work_order",
    metadata,
    Column("order_id", BigInteger, primary_key=True, autoincrement=False),
    time_column("create_time"),
)

# The stock of an order, by sku and warehouse. "reserved": the Try has run, and the transaction is
# not decided; "locked": confirmed. In the states that end in "-ing", the Try of a later transaction
# has run.
stock_work_detail = Table(
    "stock_work_detail",
    metadata,
    Column("order_id", ForeignKey("stock_work_order.order_id"), primary_key=True),
    Column("sku_id", BigInteger, primary_key=True, autoincrement=False),
    Column("warehouse_id", BigInteger, primary_key=True, autoincrement=False),
    Column("quantity", Integer, nullable=False),
    Column("state", String(16), nullable=False),
    # Deducted pieces that refunds have taken back, and those of an undecided refund.
    Column("taken_back", Integer, nullable=False, server_default="0"),
    Column("taking_back", Integer, nullable=False, server_default="0"),
    time_column("update_time"),
    CheckConstraint("quantity > 0", name="stock_work_detail_quantity"),
    CheckConstraint(
        "state IN ('reserved', 'locked', 'released', 'deducted', 'releasing', 'deducting')",
        name="stock_work_detail_state",
    ),
    CheckConstraint(
        "taken_back >= 0 AND taking_back >= 0 AND taken_back + taking_back <= quantity",
        name="stock_work_detail_taken_back",
    ),
)

goods_log = Table(
    "goods_log",
    metadata,
    Column("id", COUNTED, primary_key=True),
    Column("sku_id", BigInteger, nullable=False),
    Column("warehouse_id", BigInteger, nullable=False),
    Column("order_id", BigInteger, nullable=False, index=True),
    Column("goods_number", Integer, nullable=False),
    # reserve, lock, give_back, deduct, release, return, write_off
    Column("movement", String(16), nullable=False),
    time_column("log_time"),
)

"""The dispatch participant's tables: the parcels of each order.

The goods of a shop's order are in one parcel if they are in the same warehouse, packed in the same
way and sent by the same carrier.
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
    UniqueConstraint,
)
from trypact.outbox import Outbox, outbox_table

from trypact_shop.runtime.persistence.database import COUNTED, time_column

metadata = MetaData()
# Its messages request the work for an order; see `jobs.py`.
outbox = Outbox(table=outbox_table(metadata))

# One row for each order that is split. Its key serializes concurrent splits of an order.
split_order = Table(
    "split_order",
    metadata,
    Column("order_id", BigInteger, primary_key=True, autoincrement=False),
)

dispatch_order = Table(
    "dispatch_order",
    metadata,
    Column("dispatch_order_id", COUNTED, primary_key=True),
    Column("order_id", BigInteger, nullable=False, index=True),
    Column("shop_order_id", BigInteger, nullable=False),
    Column("warehouse_id", BigInteger, nullable=False),
    Column("packing", String(32), nullable=False),
    Column("express_company", String(64), nullable=False),
    time_column("create_time"),
    UniqueConstraint(
        "shop_order_id", "warehouse_id", "packing", "express_company", name="dispatch_order_once"
    ),
)

dispatch_item = Table(
    "dispatch_item",
    metadata,
    Column("dispatch_order_id", ForeignKey("dispatch_order.dispatch_order_id"), primary_key=True),
    Column("sku_id", BigInteger, primary_key=True, autoincrement=False),
    Column("quantity", Integer, nullable=False),
    CheckConstraint("quantity > 0", name="dispatch_item_quantity"),
)

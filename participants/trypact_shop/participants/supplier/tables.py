"""The supplier participant's table: the recharges."""

from sqlalchemy import BigInteger, Column, MetaData, String, Table, Text

from trypact_shop.runtime.persistence.database import time_column

metadata = MetaData()

recharge = Table(
    "recharge",
    metadata,
    Column("order_id", BigInteger, primary_key=True, autoincrement=False),
    Column("phone_number", String(15), nullable=False, index=True),
    # The skus with their pieces (JSON).
    Column("lines", Text, nullable=False),
    time_column("create_time"),
)

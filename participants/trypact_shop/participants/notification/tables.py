"""The notification participant's tables: a log of all texts, and the outbox for SMS."""

from sqlalchemy import BigInteger, Column, MetaData, String, Table
from trypact.outbox import Outbox, outbox_table

from trypact_shop.runtime.persistence.database import COUNTED, branch_columns, time_column

metadata = MetaData()
outbox = Outbox(table=outbox_table(metadata))

sent_log = Table(
    "sent_log",
    metadata,
    Column("id", COUNTED, primary_key=True),
    Column("user_id", BigInteger, nullable=False, index=True),
    Column("order_id", BigInteger, nullable=False, index=True),
    Column("text", String(255), nullable=False),
    time_column("create_time"),
    *branch_columns(),
)

"""Idempotency keys of requests that add to an amount, such as deposits.

The key is written in the local transaction of the change. A caller that has received no response
retries its request with the same key, and the amount is added once.
"""

import hashlib

from sqlalchemy import Boolean, Column, Connection, MetaData, String, Table, false, select, update

from trypact_shop.contracts import validation as checks
from trypact_shop.contracts.errors import Conflict
from trypact_shop.runtime.persistence.bulk_insert import insert_all
from trypact_shop.runtime.persistence.database import time_column
from trypact_shop.v1 import balance_pb2, inventory_pb2

Request = balance_pb2.DepositRequest | inventory_pb2.AddStockRequest


def request_table(metadata: MetaData) -> Table:
    """Return the table of a service's request ids."""
    return Table(
        "applied_request",
        metadata,
        Column("request_id", String(checks.REQUEST_ID_CHARACTERS_MAX), primary_key=True),
        # Of the encoded request.
        Column("sha256", String(64), nullable=False),
        # False only within the transaction that inserts the row. The row count of an INSERT that
        # skips existing keys differs between the databases, and that of an UPDATE does not.
        Column("is_applied", Boolean, nullable=False, server_default=false()),
        time_column("create_time"),
    )


def claim_request(connection: Connection, table: Table, request: Request) -> bool:
    """Record a request's id; return False if the request was applied before.

    Waits for a concurrent transaction with the same id. A request without an id is always applied.

    Args:
        connection: of the transaction that applies the request, before its other changes.
        table: from `request_table`.
        request: with the caller's idempotency key as `request_id`.

    Raises Invalid for a malformed id, and Conflict if the id was used with other values.
    """
    if not request.request_id:
        return True
    checks.request_id(request.request_id)
    digest = hashlib.sha256(request.SerializeToString(deterministic=True)).hexdigest()
    row = {"request_id": request.request_id, "sha256": digest}
    insert_all(connection, table, [row], skip_existing=True)
    this = table.c.request_id == request.request_id
    claim = update(table).where(this, ~table.c.is_applied).values(is_applied=True)
    if connection.execute(claim).rowcount:
        return True
    if connection.execute(select(table.c.sha256).where(this)).scalar_one() != digest:
        raise Conflict("this request was already applied, with different values")
    return False

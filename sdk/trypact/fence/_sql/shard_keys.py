"""The column by which Vitess keeps a fence row on the shard of its handler's rows.

All calls of a branch have the same payload and metadata, and therefore the same shard key. So a
Cancel that arrives before its Try locks the row that the Try would insert.

The column is named after its field, so that `require_routable` rejects a fence with another field.
The row with the fence's id has no key.
"""

import json
import re
from collections.abc import Callable
from contextlib import suppress

from sqlalchemy import Column, Index, String, Table

from trypact._call import IncomingCall
from trypact._database.dialects.vitess import plan_of
from trypact._database.errors import UnsupportedDatabase
from trypact._database.queries import Result

PREFIX = "shard_by_"
_LENGTH_MAX = 255
# Any text that the column can store. A branch must get the same key from each version of Python, so
# this uses no property of Unicode.
_KEY = re.compile(rf"[^\ud800-\udfff]{{1,{_LENGTH_MAX}}}")


def add_shard_column(table: Table, field: str) -> None:
    """Add the column for the value of a field. Raises ValueError."""
    # MySQL allows 64 characters in the name of a column.
    if not re.fullmatch(r"\w{1,55}", field, re.ASCII):
        raise ValueError(f"shard_by must have 1 to 55 letters, digits or _, got {field!r}")
    column = Column(PREFIX + field, String(_LENGTH_MAX))
    table.append_column(column)
    Index(f"{table.name}_shard", column)


def shard_column(table: Table) -> str:
    """Return the name of a table's column for shard keys; "" if it has none."""
    return next((each.name for each in table.columns if each.name.startswith(PREFIX)), "")


def shard_key(call: IncomingCall, column: str) -> str:
    """Return the column's field from the payload, or else from the metadata, or else the xid."""
    field, in_payload = column.removeprefix(PREFIX), None
    with suppress(ValueError, TypeError, KeyError, RecursionError):
        in_payload = json.loads(call.payload)[field]
    for value in (in_payload, call.metadata.get(field)):
        key = str(value) if isinstance(value, str | int) else ""
        if _KEY.fullmatch(key):
            return key
    return call.xid


def require_routable(
    name: str, column: str, send: Callable[[str], Result], *, on_all_shards: bool
) -> None:
    """Raise UnsupportedDatabase if Vitess could send a call to another shard than its row.

    Vitess moves all rows without a key to one shard, so the check needs no other one. But if the
    vindex was replaced without a move, they are anywhere, and only `on_all_shards` finds them.
    """
    select = f"SELECT 1 FROM {name} WHERE"  # noqa: S608
    at_key = f"{column} = '0'" if column else "xid = '0' AND branch_id = '0'"
    variant = plan_of(f"{select} {at_key}", send).get("Variant")
    if variant == "Scatter":
        raise UnsupportedDatabase(
            f"the primary vindex of the table {name} must be on its column {column or 'xid'}; "
            "correct the VSchema or the fence's `shard_by`"
        )
    # Vitess selects a shard for IS NULL, but not for its synonym.
    is_null = "<=> NULL" if on_all_shards else "IS NULL"
    without_key = f"{select} {column} {is_null} AND xid <> '' LIMIT 1"
    if column and variant != "Unsharded" and send(without_key).rows:
        raise UnsupportedDatabase(
            f"the table {name} has rows from before `shard_by`, which their calls would miss on "
            "several shards; keep it in an unsharded keyspace until cleanup has deleted them"
        )

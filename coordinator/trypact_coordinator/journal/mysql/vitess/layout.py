"""Checks that Vitess divides the journal's tables as its commits require."""

import re

from msgspec import json

from trypact_coordinator.core.errors import JournalUnavailable
from trypact_coordinator.journal.clustered.database import Connection
from trypact_coordinator.journal.mysql.vitess.database import QUERIES
from trypact_coordinator.journal.schema import migrations

# The xids of a coordinator's marks, the rows that show a shard's lost commits; see `writer`.
# Vitess's `xxhash` puts one into each sixteenth of a keyspace.
MARKS = list(map(str, (0, 1, 2, 3, 6, 7, 8, 9, 10, 11, 14, 16, 18, 22, 33, 48)))

_CREATE_TABLE = re.compile(r"(?s)CREATE TABLE IF NOT EXISTS (\w+) \((.*?)\{table_options\}")
_SCHEMA = "".join(each.sql for each in migrations("mysql")) + QUERIES["create_marks"]
# For each table of the journal, whether it has the column `xid`.
TABLES = {name: "\n    xid " in columns for name, columns in _CREATE_TABLE.findall(_SCHEMA)}
_GUIDE = "see docs/how-to/capacity-planning.md#sharding-the-journal-with-vitess"


async def require_layout(connection: Connection) -> None:
    """Raise JournalUnavailable unless each record is on one shard, and each shard has a mark."""
    routes = {table: await _keyspace_of(connection, table) for table in TABLES}
    for table, has_xid in TABLES.items():
        keyspace, is_sharded = routes[table]
        leader = "transactions" if has_xid else "coordinators"
        if routes[table] != routes[leader]:
            problem = f"must be in the keyspace of {leader}, which is {routes[leader][0]}"
        elif is_sharded and not has_xid:
            problem = "must be in an unsharded keyspace"
        elif is_sharded and await _vindexes(connection, keyspace, table) != [("xid", "xxhash")]:
            problem = "must have only one vindex, of the type xxhash on the column xid"
        else:
            continue
        raise JournalUnavailable(f"the journal's table {keyspace}.{table} {problem}; {_GUIDE}")
    with_marks = await connection.run_named("shards_with_marks", xids=MARKS)
    every = await connection.run_named("all_shards")
    if unmarked := {row[1:3] for row in every} - {row[1:3] for row in with_marks}:
        raise JournalUnavailable(
            f"the journal's shard {'/'.join(min(unmarked))} is too small: each shard must contain "
            f"one of the 16 equal parts of its keyspace; {_GUIDE}"
        )


async def _keyspace_of(connection: Connection, table: str) -> tuple[str, bool]:
    """Return the keyspace to which a table is routed, and whether it is sharded."""
    ((plan,),) = await connection.run(QUERIES["route"].format(table=table).encode())
    keyspace = json.decode(plan)["Keyspace"]
    return keyspace["Name"], keyspace["Sharded"]


async def _vindexes(connection: Connection, keyspace: str, table: str) -> list[tuple[str, str]]:
    """Return the columns and the type of each vindex of a table."""
    query = QUERIES["vindexes"].format(keyspace=keyspace, table=table)
    return [(row[0], row[2]) for row in await connection.run(query.encode())]

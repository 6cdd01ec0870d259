"""The keyspaces of a journal, and the commands of the manual that move it to shards."""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Any

import pymysql
from trypact_coordinator.journal import maintenance
from trypact_coordinator.journal.mysql.vitess.layout import TABLES

from tests.support.servers.vitess import (
    ONE_SHARD,
    TWO_SHARDS,
    Shard,
    VitessCluster,
    sharded_by_hash,
)
from tests.support.waiting import wait_until

FOUR_SHARDS = ("-40", "40-80", "80-c0", "c0-")
SHARDED_TABLES = [table for table, has_xid in TABLES.items() if has_xid]
VSCHEMA = sharded_by_hash(**dict.fromkeys(SHARDED_TABLES, "xid"))
_TARGET = "--target-keyspace=history"
_poll = partial(wait_until, seconds_max=180, period_s=1, ignoring=(RuntimeError, pymysql.Error))


class Keyspaces:
    """`journal` is unsharded, and `history` receives the tables with an xid.

    Attributes:
        leases: the only shard of `journal`.
        shards: those that have the transactions.
    """

    def __init__(self, cluster: VitessCluster) -> None:
        self.cluster = cluster
        self.url = cluster.url("journal").replace("mysql:", "vitess:")
        self.shards = cluster.add_shards("journal", ONE_SHARD, semi_sync=True)
        (self.leases,) = self.shards
        cluster.wait_for(self.leases)
        asyncio.run(maintenance.migrate(self.url))

    def move_to_two_shards(self, *, semi_sync: bool = True) -> None:
        shards = self.cluster.add_shards("history", TWO_SHARDS, semi_sync=semi_sync)
        self.cluster.set_vschema("history", VSCHEMA)
        self.cluster.wait_for(*shards)
        move = partial(self.cluster.control, "MoveTables", "--workflow=move", _TARGET)
        move("create", "--source-keyspace=journal", f"--tables={','.join(SHARDED_TABLES)}")
        _poll(lambda: move("SwitchTraffic"))
        move("complete", "--keep-routing-rules")
        self.shards = shards

    def reshard(self, names: Sequence[str] = FOUR_SHARDS) -> None:
        shards = self.cluster.add_shards("history", names, semi_sync=True)
        split = partial(self.cluster.control, "Reshard", "--workflow=split", _TARGET)
        sources = ",".join(shard.name for shard in self.shards)
        split("create", f"--source-shards={sources}", f"--target-shards={','.join(names)}")
        _poll(lambda: split("SwitchTraffic"))
        split("complete")
        for shard in self.shards:
            self.cluster.remove_shard(shard)
        self.shards = shards

    def sql(self, *statements: str) -> list[tuple[Any, ...]]:
        """Run statements through vtgate, and return the rows of the last one."""
        return self.cluster.execute("journal", *statements)

    def stored_xids(self) -> list[list[str]]:
        """Return the xids of the transactions and outcomes on each shard."""
        query = "SELECT xid FROM transactions UNION ALL SELECT xid FROM outcomes"
        return [[xid for (xid,) in on_server(shard, query)] for shard in self.shards]


def on_server(shard: Shard, *statements: str) -> list[tuple[Any, ...]]:
    """Run statements on a shard's primary without Vitess, and return the rows of the last one."""
    with shard.primary.mysql.connect() as connection, connection.cursor() as cursor:
        connection.autocommit(True)
        for statement in (f"USE vt_{shard.keyspace}", *statements):
            cursor.execute(statement)
        return list(cursor.fetchall())

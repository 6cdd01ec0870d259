"""A temporary Vitess for tests: etcd, vtctld, one vtgate, and a MySQL server for each tablet.

Everything listens on 127.0.0.1. All settings of Vitess are its defaults, except for addresses and
accounts, so it commits the shards of a transaction one by one.
"""

import itertools
import json
import shutil
import subprocess
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pymysql

from tests.support.servers.mysql import MySqlServer
from tests.support.servers.process import (
    ServerProcess,
    command_prefix,
    data_folder,
    free_address,
    free_port,
    give_to_server,
)
from tests.support.servers.programs import require
from tests.support.waiting import wait_until

ONE_SHARD = ("0",)
TWO_SHARDS = ("-80", "80-")
# A tablet creates about twenty tables of its own before it serves queries.
_SECONDS_MAX = 180
_CELL = "a"
_LOOPBACK = ("--bind-address=127.0.0.1", "--grpc-bind-address=127.0.0.1")
_ACCOUNTS = ("app", "appdebug", "allprivs", "dba", "filtered", "repl")
# The settings of Vitess's config/mycnf on which its tablets rely.
_MYSQL_SETTINGS = {
    "gtid-mode": "ON",
    "enforce-gtid-consistency": "ON",
    "skip-replica-start": "ON",
    "relay-log-recovery": "ON",
    "plugin-load": "semisync_source.so;semisync_replica.so",
    "rpl-semi-sync-source-timeout": "1000000000",
    # A killed server must keep its commits.
    "innodb-flush-log-at-trx-commit": "2",
}
_poll = partial(
    wait_until, seconds_max=_SECONDS_MAX, period_s=0.25, ignoring=(RuntimeError, pymysql.Error)
)


@dataclass(frozen=True)
class Tablet:
    """A MySQL server, and the vttablet in front of it."""

    alias: str
    mysql: MySqlServer
    process: ServerProcess


@dataclass(frozen=True)
class Shard:
    """A range of a keyspace. Its replica, if it has one, is semisynchronous."""

    keyspace: str
    name: str
    primary: Tablet
    replica: Tablet | None

    @property
    def target(self) -> str:
        """The name of the database with which vtgate sends each statement to this shard."""
        return f"{self.keyspace}:{self.name}"


def sharded_by_hash(**columns: str) -> dict[str, Any]:
    """Return the VSchema that divides each named table by the hash of one column."""
    tables = {
        table: {"column_vindexes": [{"column": column, "name": "xxhash"}]}
        for table, column in columns.items()
    }
    return {"sharded": True, "vindexes": {"xxhash": {"type": "xxhash"}}, "tables": tables}


class VitessCluster:
    """A cluster that starts without keyspaces.

    Start its servers only from a thread that outlives them, because they end with that thread.

    Args:
        gate_options: further options of vtgate.
    """

    def __init__(self, gate_options: Sequence[str] = ()) -> None:
        self._programs = {path.name: path for path in require("vitess")}
        self._folder = data_folder("vitess")
        # Vitess does not run as root.
        self._as_user = command_prefix(user=give_to_server(self._folder, "nobody"))
        self._processes: list[ServerProcess] = []
        self._servers: list[MySqlServer] = []
        self._numbers = itertools.count(101)
        self._etcd, self._control_port, self.port = free_address(), free_port(), free_port()
        try:
            self._start_etcd()
            self._start("vtctld", "--service-map=grpc-vtctld", grpc_port=self._control_port)
            cell = ("AddCellInfo", f"--root=/{_CELL}", f"--server-address={self._etcd}", _CELL)
            _poll(lambda: self.control(*cell))
            self.gate = self._start(
                "vtgate",
                *(f"--cell={_CELL}", f"--cells-to-watch={_CELL}", "--tablet-types-to-wait=PRIMARY"),
                *(f"--mysql-server-port={self.port}", "--mysql-server-bind-address=127.0.0.1"),
                "--mysql-auth-server-impl=none",
                # By default, vtgate finds the tablets that start after it only once a minute.
                "--tablet-refresh-interval=1s",
                *gate_options,
            )
        except BaseException:
            self.remove()
            raise

    def add_shards(self, keyspace: str, names: Sequence[str], *, semi_sync: bool) -> list[Shard]:
        """Start shards, and their keyspace if it is new. Each gets a replica for `semi_sync`.

        A new keyspace serves queries once `wait_for` returns, and needs a VSchema if it is sharded.
        """
        policy = f"--durability-policy={'semi_sync' if semi_sync else 'none'}"
        self.control("CreateKeyspace", "--force", policy, keyspace)
        start = partial(self._start_tablet, keyspace)
        shards = [Shard(keyspace, n, start(n), start(n) if semi_sync else None) for n in names]
        for shard in shards:
            self._appoint_primary(shard)
        return shards

    def wait_for(self, *shards: Shard) -> None:
        """Wait until vtgate can begin a transaction on each shard."""
        for shard in shards:
            _poll(partial(self.execute, shard.target, "BEGIN", "SELECT @@server_id"))

    def restart(self, shard: Shard) -> None:
        """Start the killed MySQL server of a primary, and repair the shard as VTOrc would.

        The server is read-only until its tablet has restored the prepared transactions.
        """
        semi_sync = "ON" if shard.replica else "OFF"
        shard.primary.mysql.start(
            {"super-read-only": "ON", "rpl-semi-sync-source-enabled": semi_sync}
        )
        self._appoint_primary(shard)
        self.wait_for(shard)

    def fail_over(self, shard: Shard) -> Shard:
        """Kill a primary for good, promote its replica as VTOrc would, and return the new shard."""
        assert shard.replica
        # The new primary commits only if a further replica acknowledges.
        spare = self._start_tablet(shard.keyspace, shard.name)
        ((executed,),) = shard.primary.mysql.execute("SELECT @@gtid_executed")
        has_caught_up = f"SELECT 1 WHERE gtid_subset('{executed}', @@gtid_executed)"
        _poll(partial(spare.mysql.execute, has_caught_up))
        shard.primary.mysql.kill()
        shard.primary.process.kill()
        primary, name = f"--new-primary={shard.replica.alias}", f"{shard.keyspace}/{shard.name}"
        _poll(lambda: self.control("EmergencyReparentShard", primary, name))
        self.wait_for(shard)
        return Shard(shard.keyspace, shard.name, shard.replica, spare)

    def remove_shard(self, shard: Shard) -> None:
        """Stop the servers of a shard that a resharding has replaced."""
        for tablet in filter(None, (shard.primary, shard.replica)):
            tablet.process.kill()
            tablet.mysql.kill()

    def set_vschema(self, keyspace: str, vschema: Mapping[str, Any]) -> None:
        """Replace the VSchema of a keyspace. vtgate reads it a moment later."""
        self.control("ApplyVSchema", f"--vschema={json.dumps(vschema)}", keyspace)

    def control(self, *arguments: str) -> str:
        """Run a command of vtctldclient, and return its output. Raises RuntimeError."""
        server = f"--server=127.0.0.1:{self._control_port}"
        command = [self._programs["vtctldclient"], server, *arguments]
        done = subprocess.run(command, capture_output=True, text=True, timeout=_SECONDS_MAX)
        if done.returncode:
            raise RuntimeError(f"{arguments[0]} has failed:\n{done.stdout}{done.stderr}")
        return done.stdout or "done"

    def url(self, keyspace: str) -> str:
        """Return the URL of a keyspace, without the name of a driver."""
        return f"mysql://app@127.0.0.1:{self.port}/{keyspace}"

    def execute(self, keyspace: str, *statements: str) -> list[tuple[Any, ...]]:
        """Run statements in a new session of vtgate, and return the rows of the last one."""
        connection = pymysql.connect(
            host="127.0.0.1", port=self.port, user="app", database=keyspace, autocommit=True
        )
        with connection, connection.cursor() as cursor:
            for statement in statements:
                cursor.execute(statement)
            return list(cursor.fetchall())

    def remove(self) -> None:
        """Stop all servers and delete their data."""
        for process in self._processes:
            process.kill()
        for server in self._servers:
            server.remove()
        shutil.rmtree(self._folder, ignore_errors=True)

    def _start_etcd(self) -> None:
        client, peer = f"http://{self._etcd}", f"http://{free_address()}"
        etcd = ServerProcess(
            [
                *(self._programs["etcd"], f"--data-dir={self._folder}/etcd", "--unsafe-no-fsync"),
                *(f"--listen-client-urls={client}", f"--advertise-client-urls={client}"),
                *(f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"),
                f"--initial-cluster=default={peer}",
            ]
        )
        self._processes.append(etcd)
        etcd.wait_for("ready to serve client requests")

    def _start(self, program: str, *options: str, grpc_port: int = 0) -> ServerProcess:
        command = [
            *(*self._as_user, self._programs[program], *_LOOPBACK),
            *(f"--port={free_port()}", f"--grpc-port={grpc_port or free_port()}"),
            *("--topo-implementation=etcd2", "--topo-global-root=/global"),
            f"--topo-global-server-address={self._etcd}",
            *options,
        ]
        # A tablet searches VTROOT for hooks, by default beside its program.
        process = ServerProcess(command, dict.fromkeys(("VTROOT", "VTDATAROOT"), str(self._folder)))
        self._processes.append(process)
        return process

    def _start_tablet(self, keyspace: str, shard: str) -> Tablet:
        number = next(self._numbers)
        # All servers begin with a copy of one data folder, but replication needs different ids.
        files = {"auto.cnf": f"[auto]\nserver-uuid={uuid.uuid7()}\n"}
        mysql = MySqlServer({**_MYSQL_SETTINGS, "server-id": str(number)}, files=files)
        self._servers.append(mysql)
        with mysql.connect() as connection:
            connection.query("SET sql_log_bin = 0")
            connection.query("CREATE USER vitess")
            connection.query("GRANT ALL ON *.* TO vitess WITH GRANT OPTION")
        # Vitess prepares a transaction only on a connection over a socket.
        socket = Path(str(mysql.execute("SELECT @@socket")[0][0]))
        socket.parent.chmod(0o755)
        alias = f"{_CELL}-{number}"
        process = self._start(
            "vttablet",
            *(f"--tablet-path={alias}", "--tablet-hostname=127.0.0.1", f"--db-socket={socket}"),
            *(f"--init-keyspace={keyspace}", f"--init-shard={shard}", "--init-tablet-type=replica"),
            *(f"--db-{account}-user=vitess" for account in _ACCOUNTS),
            "--service-map=grpc-queryservice,grpc-tabletmanager,grpc-updatestream",
            "--health-check-interval=1s",
        )
        return Tablet(alias, mysql, process)

    def _appoint_primary(self, shard: Shard) -> None:
        for tablet in filter(None, (shard.primary, shard.replica)):
            _poll(partial(self.control, "PingTablet", tablet.alias))
        primary, name = f"--new-primary={shard.primary.alias}", f"{shard.keyspace}/{shard.name}"
        _poll(lambda: self.control("PlannedReparentShard", primary, name))

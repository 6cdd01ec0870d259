"""Temporary MongoDB deployments: a standalone server, a replica set and a sharded cluster.

They need the binaries that tools/servers.sh installs. A server listens on 127.0.0.1 and ends with
the process that started it.
"""

import itertools
import shutil
from functools import partial
from pathlib import Path
from typing import Any

from pymongo import MongoClient
from pymongo.errors import PyMongoError

from tests.support.servers.process import ServerProcess, data_folder, start_on_port
from tests.support.servers.programs import require
from tests.support.waiting import wait_until

_READY = "Waiting for connections"
_numbers = itertools.count()
wait_for_mongodb = partial(wait_until, seconds_max=90, ignoring=(PyMongoError,))


class MongoServer:
    """A `mongod` with its own data folder; without options, a standalone server."""

    def __init__(self, *options: str) -> None:
        self._folder = data_folder("mongodb")
        self._options = options
        self.port = 0
        self.start()

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    def start(self) -> None:
        """Start the server, on its previous port if it had one."""
        self.process: ServerProcess
        self.process, self.port = start_on_port(self._command, _READY, self.port)

    def _command(self, port: int) -> list[str | Path]:
        return [
            *(require("mongodb")[0], "--port", str(port), "--dbpath", self._folder),
            *("--quiet", "--nounixsocket", "--wiredTigerCacheSizeGB", "0.25"),
            *("--setParameter", "diagnosticDataCollectionEnabled=false"),
            *("--setParameter", "enableTestCommands=1", *self._options),
        ]

    def command(self, *arguments: Any, **fields: Any) -> dict[str, Any]:
        """Return the reply to an administrative command."""
        with MongoClient[dict[str, Any]](self.address, directConnection=True) as client:
            return client.admin.command(*arguments, **fields)

    def remove(self) -> None:
        """Kill the server and delete its data."""
        self.process.kill()
        shutil.rmtree(self._folder, ignore_errors=True)


class _Router(MongoServer):
    def _command(self, port: int) -> list[str | Path]:
        program = require("mongodb")[1]
        return [program, "--port", str(port), "--quiet", "--nounixsocket", *self._options]


class ReplicaSet:
    """A replica set that has elected its primary; `options` are those of each member."""

    def __init__(self, members: int = 1, *options: str) -> None:
        self.name = f"set{next(_numbers)}"
        self.servers = [MongoServer("--replSet", self.name, *options) for _ in range(members)]
        self.hosts = ",".join(server.address for server in self.servers)
        hosts = [{"_id": n, "host": server.address} for n, server in enumerate(self.servers)]
        self.servers[0].command("replSetInitiate", {"_id": self.name, "members": hosts})
        self.primary()

    def url(self, database: str) -> str:
        return f"mongodb://{self.hosts}/{database}?replicaSet={self.name}"

    def primary(self) -> MongoServer:
        """Wait until a running member accepts writes, and return it."""

        def writable() -> list[MongoServer]:
            running = (server for server in self.servers if not server.process.has_ended)
            return [server for server in running if server.command("hello")["isWritablePrimary"]]

        (primary,) = wait_for_mongodb(writable)
        return primary

    def remove(self) -> None:
        for server in self.servers:
            server.remove()


class ShardedCluster:
    """A router and two shards, of which the first has `members` members."""

    def __init__(self, members: int = 1, *options: str) -> None:
        self._config = ReplicaSet(1, "--configsvr")
        self.shards = [ReplicaSet(count, "--shardsvr", *options) for count in (members, 1)]
        self.router = _Router("--configdb", f"{self._config.name}/{self._config.hosts}")
        for shard in self.shards:
            self.router.command("addShard", f"{shard.name}/{shard.hosts}")

    def url(self, database: str) -> str:
        return f"mongodb://{self.router.address}/{database}"

    def shard(self, collection: str) -> None:
        """Divide the documents of an empty "database.collection" between the shards."""
        self.router.command("shardCollection", collection, key={"_id": "hashed"})

    def remove(self) -> None:
        for part in (self.router, *self.shards, self._config):
            part.remove()

"""A temporary Galera cluster for tests: two MariaDB nodes that both accept writes.

Locks apply to one node only. When transactions on both nodes change the same row, the second COMMIT
fails.
"""

import os
import signal
from pathlib import Path

from tests.servers.mysql import MariaDbServer
from tests.servers.process import free_port
from tests.servers.programs import require

# The state file of a node that has left the group. It avoids a full state transfer at the start.
_STATE = "# GALERA saved state\nversion: 2.1\nuuid: {uuid}\nseqno: {seqno}\nsafe_to_bootstrap: 0\n"


class GaleraCluster:
    """Two nodes. `urls` are the URLs of the same empty database on each node."""

    def __init__(self) -> None:
        (provider,) = require("galera")
        port = free_port()
        self._first = MariaDbServer(_settings(provider, "gcomm://", port))
        status = dict(self._first.execute("SHOW STATUS LIKE 'wsrep_%'"))
        state = _STATE.format(
            uuid=status["wsrep_cluster_state_uuid"], seqno=status["wsrep_last_committed"]
        )
        self._second = MariaDbServer(
            _settings(provider, f"gcomm://127.0.0.1:{port}", free_port()),
            ready="Synchronized with group",
            files={"grastate.dat": state},
        )
        url = self._first.create_database()
        self.urls = (url, url.replace(f":{self._first.port}/", f":{self._second.port}/"))

    def freeze_first_node(self) -> None:
        """Stop the first node's process without closing a connection; the second one continues."""
        self._second.execute("SET GLOBAL wsrep_provider_options = 'pc.weight=3'")
        # This write passes both nodes after the new weight.
        self._first.create_database()
        os.kill(self._first.pid, signal.SIGSTOP)

    def remove(self) -> None:
        """Stop both nodes and delete their data."""
        self._second.remove()
        self._first.remove()


def _settings(provider: Path, cluster: str, port: int) -> dict[str, str]:
    options = {
        "gmcast.listen_addr": f"tcp://127.0.0.1:{port}",
        "ist.recv_addr": f"127.0.0.1:{free_port()}",
        "gcache.size": "8M",
    }
    return {
        "wsrep-on": "1",
        "wsrep-provider": str(provider),
        "wsrep-cluster-address": cluster,
        # Only a name: clients use the port of the server.
        "wsrep-node-incoming-address": f"127.0.0.1:{port}",
        "wsrep-node-address": "127.0.0.1",
        "wsrep-provider-options": ";".join(f"{name}={value}" for name, value in options.items()),
        # Reads see all earlier commits of both nodes.
        "wsrep-sync-wait": "7",
        "binlog-format": "ROW",
        "innodb-autoinc-lock-mode": "2",
    }

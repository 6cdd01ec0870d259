"""A temporary seekdb, which is OceanBase's engine for a single node. Starting it needs root.

The server has telemetry. That is turned off, and the server runs in a network namespace without a
route. A relay on 127.0.0.1 enters the namespace for each connection.
"""

import pymysql

from tests.support.servers.mysql import BaseServer
from tests.support.servers.process import ServerProcess, free_port
from tests.support.servers.programs import require
from tests.support.waiting import SECONDS_MAX, wait_until

_PORT = 2881
# The server needs an interface with a MAC address. Both ends of the pair stay in the namespace.
_NETWORK = (
    "ip link set lo up && ip link add name eth0 type veth && ip address add 192.0.2.1/32 dev eth0"
    ' && ip link set eth0 up && exec "$@"'
)
_PARAMETERS = (
    "memory_budget=2G",
    "log_disk_size=2G",
    "datafile_maxsize=4G",
    "enable_early_lock_release=False",
)


class OceanBaseServer(BaseServer):
    """The server and its relay. The user root has no password."""

    def __init__(self) -> None:
        super().__init__("oceanbase")
        self.start()

    def start(self) -> None:
        """Start the server on its data, and the relay on the same port as before."""
        server, socat, ip = require("oceanbase")
        command = ["unshare", "--net", "sh", "-c", _NETWORK, "sh", str(server), "--nodaemon"]
        command += [f"--port={_PORT}", f"--base-dir={self._folder}", "--log-level=ERROR"]
        command += [f"--parameter={each}" for each in _PARAMETERS]
        environment = {
            "TELEMETRY_ENABLED": "false",
            "LD_LIBRARY_PATH": str(server.parent),
            "PATH": f"{ip.parent}:/usr/bin:/bin",
        }
        self._process = ServerProcess(command, environment)
        self._process.wait_for("Starting seekdb")
        enter = self._folder / "enter.sh"
        enter.write_text(
            f"exec nsenter --net --target {self.pid} {socat} -t0 - TCP:127.0.0.1:{_PORT},nodelay"
        )
        self.port = self.port or free_port()
        listen = f"TCP-LISTEN:{self.port},bind=127.0.0.1,fork,reuseaddr,nodelay,backlog=128"
        self._relay = ServerProcess([socat, listen, f"EXEC:sh {enter},nofork"])
        # The server prints no line when it is ready, and first replays its log.
        wait_until(
            lambda: self.execute("SHOW DATABASES"),
            seconds_max=4 * SECONDS_MAX,
            period_s=0.25,
            ignoring=(pymysql.Error,),
        )

    def kill(self) -> None:
        super().kill()
        self._relay.kill()

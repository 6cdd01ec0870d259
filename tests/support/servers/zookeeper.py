"""A temporary ZooKeeper server, for tests.

It needs Java and Debian's `libzookeeper-java`, which has the server but no system service. The
server listens on 127.0.0.1 and ends with the process that started it.
"""

import shutil
import tempfile
from pathlib import Path

from tests.support.servers.process import ServerProcess, start_on_port
from tests.support.servers.programs import require

_SMALL_JVM = ("-Xmx128m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-XX:-UsePerfData")
_SETTINGS = """\
dataDir={folder}
clientPortAddress=127.0.0.1
clientPort={port}
admin.enableServer=false
# The default reserves 64 MiB for each log. The unit is KiB.
preAllocSize=256
"""
# The last line of the start. The server accepts connections earlier, but closes them.
_READY = "Using checkIntervalMs"


class ZooKeeperServer:
    """A standalone server with its own data folder."""

    def __init__(self) -> None:
        self._java, *self._jars = require("zookeeper")
        self._folder = Path(tempfile.mkdtemp(prefix="trypact-zookeeper-"))
        self._process: ServerProcess | None = None
        self.port = 0
        self.start()

    @property
    def url(self) -> str:
        """The server's address as a registry of Dubbo."""
        return f"zookeeper://127.0.0.1:{self.port}"

    def start(self) -> None:
        """Start the server, on its previous port if it had one."""
        self._process, self.port = start_on_port(self._command, _READY, self.port)

    def _command(self, port: int) -> list[str | Path]:
        settings = self._folder / "zoo.cfg"
        settings.write_text(_SETTINGS.format(folder=self._folder, port=port))
        class_path = ":".join(map(str, self._jars))
        main = "org.apache.zookeeper.server.ZooKeeperServerMain"
        return [self._java, *_SMALL_JVM, "-cp", class_path, main, settings]

    def kill(self) -> None:
        """Kill the server, as in a crash."""
        if self._process is not None:
            self._process.kill()
            self._process = None

    def remove(self) -> None:
        """Stop the server and delete its data."""
        self.kill()
        shutil.rmtree(self._folder, ignore_errors=True)

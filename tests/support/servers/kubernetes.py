"""A Kubernetes of one node, with a real kubelet, containerd, kube-proxy and CoreDNS.

The node runs as an unprivileged user in namespaces of its own, and writes only to a temporary
folder. It enforces no NetworkPolicy and no limit of resources. Starting it needs root.
"""

import ctypes
import json
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from tests.support.servers.podman import SECONDS_MAX, wait_for_containers
from tests.support.servers.process import ServerProcess, command_prefix
from tests.support.servers.programs import require

# The node's addresses in the network of the pods. PostgreSQL listens on both.
ADDRESS = "10.244.0.1"
IPV6_ADDRESS = "fd00:244::1"
_HERE = Path(__file__).parent


class Node:
    """Starts the node. Commands run in its network, but see the files of the machine."""

    def __init__(self) -> None:
        programs, helm, postgres = (
            require(name)[0].parent for name in ("kubernetes", "helm", "postgres")
        )
        self.folder = Path(tempfile.mkdtemp(prefix="trypact-node-"))
        self._environment = {
            "PATH": f"{self.folder}/programs/bin:{programs}:{helm}:{postgres}:/usr/sbin:/usr/bin",
            "HOME": str(self.folder),
            "KUBECONFIG": str(self.folder / "config"),
        }
        (self.folder / "cni").mkdir()
        self.select_addresses(is_ipv6=False)
        script = shutil.copy(_HERE / "kubernetes.sh", self.folder)
        # With -I, the modules of this folder do not hide those of Python.
        unprivileged = (sys.executable, "-I", _HERE / "unprivileged.py", programs.parent)
        self._holder = ServerProcess(
            [*unprivileged, "bash", script], self._environment, self.folder
        )
        self.pid = self._holder.pid

    def wait_until_ready(self) -> None:
        """Wait until the node accepts pods. Raises RuntimeError."""
        holder = self._holder
        wait_for_containers(lambda: holder.has_ended or "the node is ready" in holder.output)
        if holder.has_ended:
            raise RuntimeError(f"the node has not started:\n{holder.output}")

    def load_images(self, archive: Path) -> None:
        """Import an archive of images. Each pod needs the image `pause`."""
        self._containerd("images", "import", archive)

    def select_addresses(self, *, is_ipv6: bool) -> None:
        """Select the family of the address that new pods get."""
        subnet, default = ("fd00:244::/64", "::/0") if is_ipv6 else ("10.244.0.0/24", "0.0.0.0/0")
        addresses = {"type": "host-local", "subnet": subnet, "routes": [{"dst": default}]}
        bridge = {"type": "bridge", "isGateway": True, "hairpinMode": True, "ipam": addresses}
        network = {"cniVersion": "0.4.0", "name": "pods", "plugins": [bridge]}
        (self.folder / "cni/pods.conflist").write_text(json.dumps(network))

    def attempt(self, *command: str | Path, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run a command, and return its result."""
        return subprocess.run(
            [*command_prefix(), "nsenter", f"--target={self.pid}", "--net", *command],
            input=stdin,
            env=self._environment,
            cwd=self.folder,
            capture_output=True,
            text=True,
            timeout=SECONDS_MAX,
        )

    def run(self, *command: str | Path, stdin: str = "") -> str:
        """Run a command, and return its output. Raises RuntimeError."""
        result = self.attempt(*command, stdin=stdin)
        if result.returncode:
            raise RuntimeError(f"{command} failed:\n{result.stdout}{result.stderr}")
        return result.stdout

    def kubectl(self, *arguments: str | Path, stdin: str = "") -> str:
        """Run kubectl, and return its output. Raises RuntimeError."""
        return self.run("kubectl", *arguments, stdin=stdin)

    def get(self, *what: str) -> Any:
        """Return an object of the current namespace, or a list of them."""
        found = json.loads(self.kubectl("get", *what, "--output=json"))
        return found.get("items", found)

    def sql(self, database: str, statements: str) -> list[str]:
        """Run statements in the node's PostgreSQL, and return the rows."""
        url = f"postgresql://postgres@127.0.0.1/{database}"
        return self.run("psql", "-qAt", "-vON_ERROR_STOP=1", url, stdin=statements).splitlines()

    def signal(self, pod: str, name: str) -> None:
        """Send a signal, such as "KILL", to the first process of a pod."""
        (status,) = self.get("pod", pod)["status"]["containerStatuses"]
        container = status["containerID"].removeprefix("containerd://")
        self._containerd("task", "kill", f"--signal={name}", container)

    def enter_network(self) -> None:
        """Move the calling thread into the node's network."""
        with Path(f"/proc/{self.pid}/ns/net").open() as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
                raise OSError(ctypes.get_errno(), "cannot enter the network of the node")

    def remove(self) -> None:
        """End all processes of the node, and delete its files."""
        self._holder.kill()

        def delete() -> bool:
            shutil.rmtree(self.folder)
            return True

        # A process may still write while the kernel ends the namespaces.
        wait_for_containers(delete, ignoring=(OSError,))

    def _containerd(self, *arguments: str | Path) -> None:
        socket = f"/proc/{self.pid}/root/run/containerd/containerd.sock"
        self.run("ctr", f"--address={socket}", "--namespace=k8s.io", *arguments)

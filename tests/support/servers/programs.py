"""Finds the servers and other programs that some tests need beside Python.

`python -m tests.support.servers.programs` prints the Debian packages of the missing programs, and
with `--soak` also of those that only `make soak` needs.
"""

import os
import shutil
import sys
from functools import cache
from pathlib import Path
from typing import NamedTuple

_PATH = f"{os.environ.get('PATH', '')}:/usr/sbin"
_POSTGRES_VERSIONS = sorted(map(str, Path("/usr/lib/postgresql").glob("*/bin")), reverse=True)
# Programs without a Debian package, shared by all checkouts; tools/servers.sh installs them.
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "trypact"
_FROM_CONDA = "install micromamba, and run tools/servers.sh"
# Names a running server; see tests/support/servers/rocketmq.py.
ROCKETMQ_VARIABLE = "TRYPACT_TEST_ROCKETMQ"


class Program(NamedTuple):
    """The files of a program, its Debian packages, and the folders to search."""

    files: tuple[str, ...]
    packages: str
    path: str = _PATH
    is_for_soak: bool = False
    # How to install a program that has no Debian package.
    advice: str = ""


# The key is also the marker of the tests that need the program.
PROGRAMS = {
    "postgres": Program(("initdb",), "postgresql", ":".join([_PATH, *_POSTGRES_VERSIONS])),
    "pgbouncer": Program(("pgbouncer",), "pgbouncer"),
    "patroni": Program(("patroni", "etcd"), "patroni python3-etcd etcd-server", is_for_soak=True),
    "mariadb": Program(("mariadbd", "mariadb-install-db"), "mariadb-server"),
    # Not from PATH, because MariaDB installs a `mysqld` too.
    "mysql": Program(("mysqld",), "", f"{CACHE}/mysql/bin", advice=_FROM_CONDA),
    "galera": Program(("libgalera_smm.so",), "galera-4", "/usr/lib/galera:/usr/lib64/galera"),
    "oceanbase": Program(
        ("seekdb", "socat", "ip"),
        "socat iproute2",
        f"{CACHE}/seekdb/pylibseekdb:{_PATH}",
        is_for_soak=True,
        advice="run tools/servers.sh --soak as root",
    ),
    "vitess": Program(
        ("vtgate", "vttablet", "vtctld", "vtctldclient", "etcd"),
        "",
        f"{CACHE}/vitess/bin:{CACHE}/etcd/bin",
        is_for_soak=True,
        advice="install Go 1.27 and micromamba, and run tools/servers.sh --soak",
    ),
    "stripe_mock": Program(
        ("stripe-mock",),
        "",
        f"{CACHE}/stripe-mock/bin",
        is_for_soak=True,
        advice="install Go, and run tools/servers.sh --soak",
    ),
    "redis": Program(("redis-server",), "redis-server"),
    "mongodb": Program(("mongod", "mongos"), "", f"{CACHE}/mongodb/bin", advice=_FROM_CONDA),
    "nats": Program(("nats-server",), "nats-server"),
    # Debian has version 3, whose queues drop no message by default.
    "rabbitmq": Program(
        ("rabbitmq-server", "epmd"), "", f"{CACHE}/rabbitmq/bin", advice=_FROM_CONDA
    ),
    "kafka": Program(
        ("java", "kafka_2.13-4.4.0.jar"),
        "",
        f"{CACHE}/kafka:{_PATH}",
        advice="install Java 25 and Maven 3.10, and run tools/servers.sh",
    ),
    # Without the last jar, the server has no log, and so no line that shows its start.
    "zookeeper": Program(
        ("java", "zookeeper.jar", "slf4j-simple.jar"),
        "libzookeeper-java",
        f"{_PATH}:/usr/share/java",
        advice="install Java 25",
    ),
    # Builds the library for Java, and fetches the jars of Kafka. Debian's versions are too old.
    "maven": Program(("mvn", "javac"), "", advice="install Java 25 and Maven 3.10"),
    "chromium": Program(("chromium",), "chromium"),
    # Debian's Node and Go are too old for the libraries.
    "node": Program(("node", "npm"), "", advice="install Node 26, and run tools/servers.sh"),
    # The race detector needs a C compiler.
    "go": Program(
        ("go", "gcc"), "gcc libc6-dev", f"{_PATH}:/usr/local/go/bin", advice="install Go 1.27"
    ),
    "go_linters": Program(
        ("staticcheck", "revive"),
        "",
        f"{CACHE}/go-linters/bin",
        advice="install Go, and run tools/servers.sh",
    ),
    "nginx": Program(("nginx",), "nginx-light"),
    "promtool": Program(("promtool",), "prometheus", f"{Path(sys.executable).parent}:{_PATH}"),
    "systemd": Program(("systemd-analyze",), "systemd"),
    "curl": Program(("curl",), "curl"),
    "sqlite3": Program(("sqlite3",), "sqlite3"),
    "helm": Program(("helm",), "", f"{CACHE}/helm/bin", advice=_FROM_CONDA),
    "actionlint": Program(("actionlint",), "", f"{CACHE}/actionlint/bin", advice=_FROM_CONDA),
    "kubernetes": Program(
        ("kubelet", "coredns", "containerd", "runc", "nft", "host-local"),
        "containerd runc nftables containernetworking-plugins",
        f"{CACHE}/kubernetes/bin:/usr/lib/cni:{_PATH}",
        is_for_soak=True,
        advice=f"{_FROM_CONDA} --soak",
    ),
    # The last two files belong to the stand-ins for the base images.
    "podman": Program(
        ("podman", "buildah", "docker-compose", "debian_version", "shop.txt"),
        "podman buildah crun netavark aardvark-dns iptables iproute2 mmdebstrap",
        f"{CACHE}/compose/bin:{CACHE}/debian/etc:{CACHE}/wheels:{_PATH}",
        is_for_soak=True,
        advice=f"{_FROM_CONDA} --soak as root",
    ),
}

# The markers of the running test; None outside of a test, for example in a benchmark.
markers_of_test: set[str] | None = None


class MarkerMissing(Exception):
    """A test needs something that it has not declared, so it would run in the wrong tier."""


def check_marker(name: str) -> None:
    """Raise MarkerMissing if the running test lacks a marker."""
    if markers_of_test is not None and name not in markers_of_test:
        raise MarkerMissing(f"the test needs `@pytest.mark.{name}`; see tests/tiers.py")


@cache
def find(name: str) -> tuple[Path, ...]:
    """Return the paths of a program's files, or none if one of them is missing."""
    program = PROGRAMS[name]
    found = [shutil.which(file, os.R_OK, program.path) for file in program.files]
    return tuple(map(Path, found)) if all(found) else ()


def require(name: str) -> tuple[Path, ...]:
    """Return the paths of a program's files. Raises MarkerMissing and FileNotFoundError."""
    check_marker(name)
    if not (found := find(name)):
        raise FileNotFoundError(f"{name} is not installed; {install_command([name])}")
    return found


def install_command(names: list[str]) -> str:
    """Return the advice on how to install programs."""
    packages = " ".join(filter(None, (PROGRAMS[name].packages for name in names)))
    debian = [f"on Debian or Ubuntu: sudo apt-get install {packages}"] if packages else []
    others = [f"with {name}: {PROGRAMS[name].advice}" for name in names if PROGRAMS[name].advice]
    return "; ".join(debian + others)


if __name__ == "__main__":
    needed = [name for name in PROGRAMS if "--soak" in sys.argv or not PROGRAMS[name].is_for_soak]
    print(*filter(None, (PROGRAMS[name].packages for name in needed if not find(name))))

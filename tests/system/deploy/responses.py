"""Reads the responses of coordinators that run in containers."""

import re

from tests.support.servers.kubernetes import Node
from tests.support.servers.podman import Podman


def status(network: Podman | Node, url: str, token: str = "", *options: str) -> int:
    """Return the status of a response."""
    header = ("--header", f"authorization: Bearer {token}") if token else ()
    quiet = ("--silent", "--show-error", "--output", "/dev/null", "--write-out", "%{http_code}")
    return int(network.run("curl", *quiet, *header, *options, url))


def ready_coordinators(table: str) -> set[str]:
    """Return the names in the output of `trypact cluster` that are ready and reach all others."""
    return set(re.findall(r"^(\S+) .* - +ready$", table, re.MULTILINE))

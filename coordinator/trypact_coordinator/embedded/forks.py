"""Takes the coordinator's locks and sockets away from the children that an application forks.

A child, such as a process of `multiprocessing`, inherits each descriptor, and can outlive a worker
that is killed. It would then keep the journal locked, and the kernel would keep passing connections
to a listener that nothing serves. gRPC does not show its descriptors, so the child searches them.
"""

import os
import socket
import stat
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple


class Held(NamedTuple):
    """The resources of one coordinator that must end with its process."""

    # Lock files, and the paths of Unix sockets.
    paths: Collection[Path]
    # The loopback sockets with such a port are a listener and the connections to it.
    ports: Collection[int]


_holders: list[Callable[[], Held]] = []


@contextmanager
def kept_from_children(holder: Callable[[], Held]) -> Iterator[None]:
    """Let each child that is forked during the block release the resources of a coordinator."""
    _register_hook()
    _holders.append(holder)
    try:
        yield
    finally:
        # In a forked child, the list was emptied at the fork and no longer has this holder.
        with suppress(ValueError):
            _holders.remove(holder)


@cache
def _register_hook() -> None:
    os.register_at_fork(after_in_child=_release_all)


def _release_all() -> None:
    while _holders:
        _release(_holders.pop()())


def _release(held: Held) -> None:
    files = set()
    for path in held.paths:
        with suppress(OSError):
            status = path.stat()
            files.add((status.st_dev, status.st_ino))
    with Path(os.devnull).open("rb") as nothing:
        for entry in Path("/dev/fd").iterdir():
            descriptor = int(entry.name)
            # One entry is the descriptor that has listed the folder, and is closed by now.
            with suppress(OSError):
                status = os.fstat(descriptor)
                is_socket = stat.S_ISSOCK(status.st_mode)
                if (status.st_dev, status.st_ino) in files or (
                    is_socket and _is_held_socket(descriptor, held)
                ):
                    # The descriptor is replaced instead of closed, because the child could reuse
                    # its number, and the object that owns it may still close it.
                    os.dup2(nothing.fileno(), descriptor, inheritable=False)


def _is_held_socket(descriptor: int, held: Held) -> bool:
    # A blocking socket is not gRPC's. It must not be wrapped below, because with a default timeout
    # Python would make it non-blocking, also for the parent.
    if os.get_blocking(descriptor):
        return False
    opened = socket.socket(fileno=descriptor)
    try:
        family, kind, address = opened.family, opened.type, opened.getsockname()
    finally:
        opened.detach()
    if family == socket.AF_UNIX:
        return Path(os.fsdecode(address)) in held.paths
    is_tcp = family in (socket.AF_INET, socket.AF_INET6) and kind == socket.SOCK_STREAM
    if not (is_tcp and address[1] in held.ports):
        return False
    host = ip_address(address[0])
    return host.is_loopback or host.is_unspecified

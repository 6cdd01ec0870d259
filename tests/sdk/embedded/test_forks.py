"""A forked child loses the coordinator's descriptors, and keeps those of the application."""

import os
import socket
import stat
from contextlib import ExitStack
from pathlib import Path

import pytest
from trypact_coordinator.embedded.forks import Held, kept_from_children

pytestmark = pytest.mark.processes


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_child_releases_only_the_held_locks_listeners_and_connections(runtime_folder: Path) -> None:
    with ExitStack() as stack:

        def opened(name: str) -> dict[str, int]:
            file = stack.enter_context((runtime_folder / f"{name}.lock").open("w"))
            listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            client = stack.enter_context(socket.create_connection(listener.getsockname()))
            accepted = stack.enter_context(listener.accept()[0])
            unix = stack.enter_context(socket.socket(socket.AF_UNIX))
            unix.bind(f"{runtime_folder}/{name}.sock")
            ports[name] = listener.getsockname()[1]
            for each in (listener, client, accepted, unix):
                each.setblocking(False)
            all_ = {"lock": file, "port": listener, "accepted": accepted, "unix": unix}
            return {f"{name} {kind}": each.fileno() for kind, each in all_.items()}

        ports: dict[str, int] = {}
        descriptors = opened("held") | opened("other")
        held = Held([runtime_folder / "held.lock", runtime_folder / "held.sock"], [ports["held"]])

        def released() -> set[str]:
            return {k for k, each in descriptors.items() if stat.S_ISCHR(os.fstat(each).st_mode)}

        with kept_from_children(lambda: held):
            if not (child := os.fork()):
                try:
                    (runtime_folder / "released").write_text(",".join(sorted(released())))
                finally:
                    os._exit(0)  # noqa: TID251
        os.waitpid(child, 0)

        assert released() == set()
    in_child = (runtime_folder / "released").read_text()
    assert in_child == "held accepted,held lock,held port,held unix"

"""Stops and starts the services of `trypact shop up` at the request of the storefront."""

import json
import socket
import threading
from collections.abc import Mapping

import click

from trypact_shop.demo.processes import Child
from trypact_shop.storefront.control import CONTROL_VARIABLE, SERVICES


def launch_with_control(
    pages: Child, children: Mapping[str, Child], environment: dict[str, str]
) -> None:
    """Start the web pages with a connection through which they stop and start services."""
    own, inherited = socket.socketpair()
    # The kernel kills a service when the thread that started it ends. So the inherited end stays
    # open here too, which keeps the thread running if the pages end.
    fd = inherited.detach()
    pages.launch(environment | {CONTROL_VARIABLE: str(fd)}, [fd])
    threading.Thread(target=_serve, args=(own, children, environment), daemon=True).start()


def _serve(
    connection: socket.socket, children: Mapping[str, Child], environment: Mapping[str, str]
) -> None:
    with connection.makefile() as requests:
        for line in requests:
            action, _, name = line.strip().partition(" ")
            if name in SERVICES and action == "stop":
                children[name].is_stopped_by_user = True
                children[name].kill()
            elif name in SERVICES and action == "start" and children[name].returncode is not None:
                children[name].is_stopped_by_user = False
                try:
                    children[name].launch(environment)
                except OSError as error:
                    click.echo(f"{name} was not started: {error}", err=True)
            states = {name: _state(children[name]) for name in SERVICES}
            connection.sendall(f"{json.dumps(states)}\n".encode())


def _state(child: Child) -> str:
    if child.returncode is not None:
        return "stopped"
    return "running" if child.endpoint else "starting"

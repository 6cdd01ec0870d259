"""`trypact console`: serve the web console in this process."""

import asyncio
import os
import socket

import click

from trypact_coordinator.cli.connection import (
    check_server,
    server_option,
)
from trypact_coordinator.cli.tx.actions import user_name
from trypact_coordinator.console.server import serve
from trypact_coordinator.server.listen_address import bind_socket, bracketed
from trypact_coordinator.server.supervisor import check_console_address, with_watchdog
from trypact_coordinator.settings import check_public_url

DEFAULT_LISTEN = "127.0.0.1:7090"
_NICENESS = 10


@click.command()
@server_option
@click.option(
    "--listen",
    default=DEFAULT_LISTEN,
    metavar="HOST:PORT",
    help=f"Address of the console, on this machine. [default {DEFAULT_LISTEN}]",
)
@click.option(
    "--actor",
    default=user_name,
    metavar="NAME",
    help="The name that timelines show for commands from this console. [default $USER]",
)
@click.option(
    "--public-url",
    envvar="TRYPACT_PUBLIC_URL",
    default="",
    metavar="URL",
    help="URL of a reverse proxy in front of the console. [TRYPACT_PUBLIC_URL]",
)
@click.option("--listen-fd", type=int, hidden=True, help="A listening socket from the parent.")
def console(server: str, listen: str, actor: str, public_url: str, listen_fd: int | None) -> None:
    """Serve the web console of a coordinator.

    `trypact dev` and `trypact serve --console-listen` start it too. It has no TLS, so it listens on
    loopback addresses only.
    """
    check_server(server)
    try:
        public_url = public_url and check_public_url(public_url)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--public-url") from None
    if listen_fd is None:
        host, port = check_console_address(listen)
        listening = bind_socket(host, port)
        port = listening.getsockname()[1]
        click.echo(f"console at http://{bracketed(host)}:{port}", err=True)
    else:
        listening = socket.socket(fileno=listen_fd)
    # The coordinator on this machine has priority over the rendering of pages.
    os.nice(_NICENESS)
    is_child = listen_fd is not None
    serving = serve(listening, server, actor, public_url, until_eof=is_child)
    asyncio.run(with_watchdog(serving, is_child=is_child))

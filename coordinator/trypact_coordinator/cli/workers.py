"""`trypact serve --workers N`: runs several coordinators as child processes."""

import os
from collections.abc import Mapping
from pathlib import Path

import click
from trypact._shared.protocol.admin_socket import socket_path

from trypact_coordinator.bootstrap import configure_logging, run
from trypact_coordinator.server import supervisor
from trypact_coordinator.server.listen_address import bracketed, split_address
from trypact_coordinator.settings import OFF, Settings, variable_of


def run_workers(settings: Settings, config: Path | None, flags: Mapping[str, object]) -> int:
    """Run several coordinators; return the exit code of one that cannot start, or 0.

    The workers inherit the flags as environment variables, because all users can read a command
    line, and URLs may contain passwords.
    """
    os.environ.update({variable_of(name): str(value) for name, value in flags.items() if value})
    command = ["serve", f"--config={config}"] if config else ["serve"]
    configure_logging(settings.log_level)
    reserved, address = supervisor.reserve_address(
        settings.listen, is_shared=settings.checks_listeners
    )
    arguments = [
        [*command, *_options_of(settings, address, number)]
        for number in range(1, settings.workers + 1)
    ]
    grace_s = settings.shutdown_grace_ms / 1000

    def ready() -> None:
        click.echo(f"listening on {address}", err=True)

    with reserved:
        try:
            supervising = supervisor.run_workers(arguments, grace_s, ready)
            run(supervisor.with_watchdog(supervising, is_child=False))
        except supervisor.WorkerFailed as failed:
            return failed.exit_code
    return 0


def _options_of(settings: Settings, shared_listen: str, number: int) -> list[str]:
    """Return the options of a worker, which override those of its parent.

    Args:
        settings: of the parent.
        shared_listen: the address of `listen`, with its port.
        number: from 1. The first worker also has the web console and the Unix socket.
    """
    options = {
        "workers": "1",
        "shared-listen": shared_listen,
        "listen": _with_port(settings.listen, number),
        "admin-socket": OFF,
    }
    if settings.owner:
        options["owner"] = f"{settings.owner}-{number}"
    if settings.advertise:
        options["advertise"] = _with_port(settings.advertise, number)
    if settings.http_listen != OFF:
        options["http-listen"] = _with_port(settings.http_listen, number - 1)
    if number == 1:
        path = socket_path(settings.admin_socket, split_address(shared_listen)[1])
        options["admin-socket"] = str(path or OFF)
    else:
        options["console-listen"] = OFF
    checks = ["--checks-listeners"] if settings.checks_listeners else []
    return [*(f"--{key}={value}" for key, value in options.items()), *checks]


def _with_port(address: str, added: int) -> str:
    """Return an address with a higher port. Port 0 is unchanged, and selects a free port."""
    host, port = split_address(address)
    return f"{bracketed(host)}:{port and port + added}"

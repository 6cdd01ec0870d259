"""`python -m trypact_shop.runtime.serve NAME...`: runs one participant or several.

Each has its own database, credentials and port, on which it serves its actions, its queries and
the health service. A shared process needs less memory and starts faster, but a crash stops all its
participants, and an attacker who controls the process has the rights of all of them.
"""

import asyncio
import logging
import os
import signal
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from importlib import import_module
from pathlib import Path
from typing import Any

import click
import trypact
from sqlalchemy.exc import SQLAlchemyError
from trypact.contrib.services import using_token_file

from trypact_shop.credentials import configured_folder, token_path
from trypact_shop.credentials.keys import load_keys
from trypact_shop.runtime.calls.interceptor import intercepted
from trypact_shop.runtime.process.endpoints import (
    DATABASE_VARIABLE,
    ENDPOINTS,
    database_variable,
    endpoint_of,
)
from trypact_shop.runtime.process.options import (
    coordinator_option,
    data_option,
    listen_option,
    run_program,
)
from trypact_shop.runtime.process.service import Service

logger = logging.getLogger("trypact_shop")


@click.command()
@click.argument("names", nargs=-1, required=True, type=click.Choice(list(ENDPOINTS)))
@listen_option()
@click.option(
    "--advertise",
    envvar="TRYPACT_SHOP_ADVERTISE",
    help="Address that the coordinator calls, if it differs from --listen: dns:///inventory:7000.",
)
@click.option(
    "--database",
    envvar=DATABASE_VARIABLE,
    help="URL of its database (Redis for checkout). By default an embedded one in --data.",
)
@data_option
@coordinator_option
@click.option(
    "--instance",
    envvar="TRYPACT_SHOP_INSTANCE",
    help="Instance name, unique within the participant. By default NAME-1.",
)
def serve(names: Sequence[str], **options: Any) -> None:
    """Run the participants NAMES of the shop in one process.

    TRYPACT_SHOP_ORDER and so on set their addresses, and TRYPACT_SHOP_DATABASE_ORDER and so on
    their databases. --listen, --advertise, --database and TRYPACT_TOKEN_FILE are for a single
    participant; several read their tokens from the folder TRYPACT_SHOP_CREDENTIALS.
    """
    names = list(dict.fromkeys(names))
    for option in ("listen", "advertise", "database"):
        if len(names) > 1 and options[option] is not None:
            raise click.UsageError(
                f"--{option} and TRYPACT_SHOP_{option.upper()} are for a single participant;"
                " for several, set TRYPACT_SHOP_ORDER, TRYPACT_SHOP_DATABASE_ORDER and so on"
            )
    services = [
        import_module(f"trypact_shop.participants.{name}.process").service() for name in names
    ]
    try:
        run_program(_serve(services, options), _loop_factory())
    except SQLAlchemyError as error:
        raise click.ClickException(f"the database cannot be used: {error}") from None
    except trypact.errors.EndpointTaken as error:
        raise click.ClickException(str(error)) from None


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    """Return uvloop's factory; None where it is not installed."""
    try:
        import uvloop  # noqa: PLC0415 (optional)
    except ImportError:
        return None
    return uvloop.new_event_loop


async def _serve(services: Sequence[Service], options: dict[str, Any]) -> None:
    """Serve the participants until SIGTERM or SIGINT."""
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    async with AsyncExitStack() as stack:
        servers = []
        for service in services:
            if len(services) > 1:
                stack.enter_context(using_token_file(token_path(configured_folder(), service.name)))
            servers.append(await stack.enter_async_context(_opened(service, **options)))
        announcing = asyncio.create_task(_announce(servers))
        await stop.wait()
        announcing.cancel()


@asynccontextmanager
async def _opened(
    service: Service,
    listen: str | None,
    advertise: str | None,
    database: str | None,
    data: Path,
    coordinator: str,
    instance: str | None,
) -> AsyncIterator[trypact.ParticipantServer]:
    """Open a participant's database and resources, and serve it."""
    if database is None:
        database = os.environ.get(database_variable(service.name)) or _embedded(service, data)
    keys = load_keys(service.name)
    with service.storage.open(database) as (connected, fence):
        participant = service.participant(fence)
        async with (
            service.services(connected, coordinator) as servicers,
            participant.serve(
                listen or endpoint_of(service.name),
                coordinator=coordinator,
                instance=instance or f"{service.name}-1",
                advertise=advertise,
                services=intercepted(servicers, keys, service.storage.error),
            ) as server,
        ):
            yield server
            logger.info("%s stops", service.name)


def _embedded(service: Service, folder: Path) -> str:
    """Return the URL of a service's embedded database, and create its folder."""
    folder.mkdir(0o700, parents=True, exist_ok=True)
    return service.storage.embedded(folder, service.name)


async def _announce(servers: Sequence[trypact.ParticipantServer]) -> None:
    """Print the endpoints once all participants are registered."""
    for server in servers:
        await server.wait_registered()
    endpoints = " ".join(server.endpoint for server in servers)
    click.echo(f"listening on {endpoints}", err=True)


if __name__ == "__main__":
    serve(prog_name="python -m trypact_shop.runtime.serve")

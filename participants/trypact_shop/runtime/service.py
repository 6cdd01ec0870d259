"""Runs one participant as a process: the same flags and environment variables for all of them.

    python -m trypact_shop.inventory --listen 127.0.0.1:7011 --database sqlite:///inventory.db

The actions, the participant's own query service and the health service share one port.
"""

import asyncio
import logging
import signal
import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
import grpc.aio
import trypact
from sqlalchemy import Engine
from sqlalchemy.exc import SQLAlchemyError
from trypact.fence import Fence
from trypact.participant.server import AddServices, ParticipantServer

from trypact_shop.contracts.errors import Invalid
from trypact_shop.credentials.keys import load_keys
from trypact_shop.runtime.endpoints import DATABASE_VARIABLE, ENDPOINTS
from trypact_shop.runtime.failpoint import armed_by_environment
from trypact_shop.runtime.interceptor import intercepted
from trypact_shop.runtime.options import coordinator_option, data_option
from trypact_shop.runtime.storage import Storage

logger = logging.getLogger(__name__)

# Opens the resources of a participant's own services, given its database and the coordinator's
# address; yields the function that adds the services to a server.
Services = Callable[[Any, str], AbstractAsyncContextManager[AddServices]]


@dataclass(frozen=True)
class Service:
    """The configuration of a participant process."""

    name: str
    storage: Storage
    participant: Callable[[Fence], trypact.Participant]
    services: Services


def plain(add: Callable[[Engine, grpc.aio.Server], None]) -> Services:
    """Return services that need the database only."""

    @asynccontextmanager
    async def opened(engine: Engine, coordinator: str) -> AsyncIterator[AddServices]:
        yield lambda server: add(engine, server)

    return opened


def run(service: Service) -> None:
    """Run the process of a participant, from its command line to its end."""

    @click.command(help=f"Run the shop's {service.name} participant.")
    @click.option(
        "--listen",
        envvar="TRYPACT_SHOP_LISTEN",
        default=ENDPOINTS[service.name],
        show_default=True,
        help="Address to serve on, HOST:PORT; port 0 takes a free one.",
    )
    @click.option(
        "--advertise",
        envvar="TRYPACT_SHOP_ADVERTISE",
        help="Where the coordinator reaches it, if that is not --listen: dns:///inventory:7000.",
    )
    @click.option(
        "--database",
        envvar=DATABASE_VARIABLE,
        help=f"Its own database: {service.storage.urls}. By default an embedded one in --data.",
    )
    @data_option
    @coordinator_option
    @click.option(
        "--instance",
        envvar="TRYPACT_SHOP_INSTANCE",
        default=f"{service.name}-1",
        show_default=True,
        help="Names this process among those of the participant.",
    )
    def command(
        listen: str,
        advertise: str | None,
        database: str | None,
        data: Path,
        coordinator: str,
        instance: str,
    ) -> None:
        url = embedded(service, data) if database is None else database
        run_to_end(_serve(service, listen, advertise, url, coordinator, instance))

    command(prog_name=f"python -m trypact_shop.{service.name}")


def embedded(service: Service, folder: Path) -> str:
    """Return the URL of a service's embedded database, and create its folder."""
    folder.mkdir(0o700, parents=True, exist_ok=True)
    return service.storage.embedded(folder, service.name)


def run_to_end(serving: Coroutine[Any, Any, None]) -> None:
    """Run services to their end; report errors to the command line."""
    logging.basicConfig(
        stream=sys.stderr, level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s"
    )
    try:
        with asyncio.Runner(loop_factory=_loop_factory()) as runner:
            runner.run(serving)
    except Invalid as error:
        raise click.UsageError(str(error)) from None
    except SQLAlchemyError as error:
        raise click.ClickException(f"the database cannot be used: {error}") from None
    except trypact.errors.EndpointTaken as error:
        raise click.ClickException(str(error)) from None


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    """Return uvloop's factory; None where it is not installed."""
    try:
        import uvloop
    except ImportError:
        return None
    return uvloop.new_event_loop


async def _serve(
    service: Service,
    listen: str,
    advertise: str | None,
    database: str,
    coordinator: str,
    instance: str,
) -> None:
    stop = stop_signal()
    async with opened(service, listen, advertise, database, coordinator, instance) as server:
        await serve_until(stop, [server])


def stop_signal() -> asyncio.Event:
    """Return an event that SIGTERM and SIGINT set."""
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    return stop


@asynccontextmanager
async def opened(
    service: Service,
    listen: str,
    advertise: str | None,
    database: str,
    coordinator: str,
    instance: str,
) -> AsyncIterator[ParticipantServer]:
    """Open a participant's database and resources, and serve it."""
    keys = load_keys(service.name)
    with service.storage.open(database) as (connected, fence):
        participant = service.participant(armed_by_environment(fence))
        async with (
            service.services(connected, coordinator) as add_services,
            participant.serve(
                listen,
                coordinator=coordinator,
                instance=instance,
                advertise=advertise,
                services=intercepted(add_services, keys, service.storage.error),
            ) as server,
        ):
            yield server
            logger.info("%s stops", service.name)


async def serve_until(stop: asyncio.Event, servers: Sequence[ParticipantServer]) -> None:
    """Print the endpoints once all participants are registered; return after `stop`."""
    announcing = asyncio.create_task(_announce(servers))
    await stop.wait()
    announcing.cancel()


async def _announce(servers: Sequence[ParticipantServer]) -> None:
    for server in servers:
        await server.wait_registered()
    endpoints = " ".join(server.endpoint for server in servers)
    click.echo(f"listening on {endpoints}", err=True)

"""The outbox relays that `trypact dev` runs on the coordinator's event loop.

This is the only module of the coordinator that uses the SDK beyond its shared package. The relays
are imported at their first use, because they need SQLAlchemy, which a coordinator may lack.
"""

import asyncio
import logging
from collections.abc import Coroutine, Sequence
from contextlib import AsyncExitStack
from typing import Any

import click
from trypact._shared.optional_imports import requires_extra
from trypact.errors import TrypactError
lazy from trypact._database.errors import UnsupportedDatabase
lazy from trypact.outbox._message_cli import engine_of
lazy from trypact.outbox._outbox import Outbox
lazy from trypact.outbox._relay_service import RelayService
lazy from trypact.outbox._test_relay import ExclusiveRelay

_EXTRAS = "mysql,psycopg"


class RelayError(Exception):
    """The relay of a test cannot use its database."""


class DevRelays:
    """The relays of `trypact dev --relay`, one for each database.

    Raises:
        UsageError: a URL is invalid.
        ModuleNotFoundError: SQLAlchemy is not installed.
    """

    def __init__(self, databases: Sequence[str]) -> None:
        with requires_extra("trypact dev --relay", _EXTRAS):
            self._engines = [engine_of(url, "--relay") for url in dict.fromkeys(databases)]
        self._running: dict[RelayService, asyncio.Task[None]] = {}

    def start(self, coordinator: str) -> list[str]:
        """Start the relays unless they run already, and return their names."""
        if not self._running:
            logging.getLogger("trypact").setLevel(logging.WARNING)
            services = [RelayService(engine, Outbox(), coordinator) for engine in self._engines]
            self._running = {service: asyncio.create_task(_run(service)) for service in services}
        return [service.name for service in self._running]

    async def stop_after(self, serving: Coroutine[Any, Any, None]) -> None:
        """Await the coordinator, and then stop the relays."""
        try:
            await serving
        finally:
            for service in self._running:
                service.stop()
            await asyncio.gather(*self._running.values())
            for engine in self._engines:
                engine.dispose()


async def _run(service: RelayService) -> None:
    """Run a relay, and print at once if its database is unsupported.

    The error would otherwise stay unnoticed, because the task is awaited only when the coordinator
    stops.
    """
    try:
        await service.run()
    except UnsupportedDatabase as error:
        click.echo(f"the relay of {service.name} has not started: {error}", err=True)


class RelaysOfTests:
    """The relays that a test adds to `trypact dev --for-test`, at most one for each database."""

    def __init__(self) -> None:
        self._by_url: dict[str, ExclusiveRelay] = {}
        self._stack = AsyncExitStack()

    async def add(self, url: str, coordinator: str) -> None:
        """Start the relay of a database unless it runs already.

        Raises:
            UsageError: the URL is invalid.
            ModuleNotFoundError: SQLAlchemy is not installed.
            RelayError: the relay cannot use the database.
        """
        if url in self._by_url:
            return
        with requires_extra("a relay", _EXTRAS):
            relay = ExclusiveRelay(engine_of(url, "database"), coordinator)
        try:
            self._by_url[url] = await self._stack.enter_async_context(relay)
        except TrypactError as error:
            raise RelayError(str(error)) from error

    async def flush(self) -> bool:
        """Flush each relay, and return whether any has made progress. Raises RelayError."""
        try:
            results = [await relay.flush() for relay in self._by_url.values()]
        except TrypactError as error:
            raise RelayError(str(error)) from error
        return any(results)

    async def close(self) -> None:
        """Stop the relays."""
        await self._stack.aclose()

"""The relays of `trypact dev --relay`, which run on the coordinator's event loop."""

import asyncio
import logging
from collections.abc import Coroutine, Sequence
from typing import Any

from trypact._shared.optional_imports import requires_extra

with requires_extra("trypact dev --relay", "mysql,psycopg"):
    import click
    from trypact.outbox._message_cli import engine_of
    from trypact.outbox._outbox import Outbox
from trypact._database.errors import UnsupportedDatabase
from trypact.outbox._relay_service import RelayService


class DevRelays:
    """One relay for each database. Raises UsageError for an invalid URL."""

    def __init__(self, databases: Sequence[str]) -> None:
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
    """Report a refusal at once, because the task is awaited only when the coordinator stops."""
    try:
        await service.run()
    except UnsupportedDatabase as error:
        click.echo(f"the relay of {service.name} has not started: {error}", err=True)

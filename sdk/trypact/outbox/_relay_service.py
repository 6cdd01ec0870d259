"""The relay of commands and of web workers, which also reports its backlog."""

import asyncio
import logging
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import NamedTuple

from sqlalchemy import Connection, Engine
lazy from prometheus_client.core import GaugeMetricFamily

from trypact._client.async_client import Client
from trypact._database.errors import driver_message
from trypact._diagnostics.outage_log import OutageLog
from trypact._drivers.sqlalchemy.local_database import LocalDatabase
from trypact._shared.protocol.limits import RELAY_REPORT_INTERVAL_MS
from trypact.errors import TrypactError
from trypact.outbox._branches import EventPublisher
from trypact.outbox._outbox import Outbox
from trypact.outbox._relay import Relay, RelayConfig

logger = logging.getLogger("trypact.outbox")

NAME_BYTES_MAX = 200
# No commit can notify this process, so it polls often. The keys of a relay that is killed wait for
# twice the `publish_timeout`.
CONFIG = RelayConfig(poll_interval=0.1, publish_timeout=5, retry_initial=0.5, retry_max=10)
# Shorter than `publish_timeout`, so that an outage is reported with its cause.
_REQUEST_TIMEOUT_S = 4.0
# Figures older than this are outdated, because the database or the event loop hangs.
_FIGURES_AGE_MAX_S = 60.0


class _Figures(NamedTuple):
    """The state of an outbox."""

    read_at: float
    open_messages: int
    oldest_age_s: float
    dead_messages: int
    skipped_events: int
    rejected_events: int
    skipped_in_last_hour: Mapping[str, int]


class RelayService:
    """Relays the events of one outbox, and reports its figures to Prometheus and the coordinator.

    Args:
        engine: the engine of the outbox's database.
        outbox: the outbox.
        coordinator: the coordinators' addresses.
        name: the outbox's name, which is the same in all of its relays; by default, the database's
            address.
        config: the relay's intervals.

    Raises InvalidRequest for an invalid address.
    """

    def __init__(
        self,
        engine: Engine,
        outbox: Outbox,
        coordinator: str,
        name: str = "",
        *,
        config: RelayConfig = CONFIG,
    ) -> None:
        self.name = name or _address(engine, outbox)
        self._engine = engine
        self._outbox = outbox
        self._client = Client(coordinator, request_timeout=_REQUEST_TIMEOUT_S)
        self._relay = Relay(engine, outbox, EventPublisher(self._client), config=config)
        self._figures: _Figures | None = None

    def stop(self) -> None:
        """Make `run` return once the calls in flight have ended."""
        self._relay.stop()

    async def run(self) -> None:
        """Relay until `stop` is called. Errors are logged and retried; see `Relay.run`."""
        async with self._client:
            reporting = asyncio.create_task(self._report())
            try:
                await self._relay.run()
            finally:
                reporting.cancel()
                with suppress(asyncio.CancelledError):
                    await reporting

    def collect(self) -> Iterator[GaugeMetricFamily]:
        """Yield the gauges of the latest figures, so that a scrape sends no query."""

        def gauge(name: str, about: str, value: float) -> GaugeMetricFamily:
            family = GaugeMetricFamily(f"trypact_{name}", about, labels=["trypact_name"])
            family.add_metric([self.name], value)
            return family

        figures = self._figures
        if figures and time.monotonic() - figures.read_at > _FIGURES_AGE_MAX_S:
            figures = None
        yield gauge("relay_up", "1 while the relay can read its outbox.", figures is not None)
        if figures is None:
            return
        yield gauge("outbox_open_messages", "Undelivered messages.", figures.open_messages)
        yield gauge(
            "outbox_oldest_message_age_seconds",
            "Age of the oldest undelivered message that is neither dead nor blocked.",
            figures.oldest_age_s,
        )
        yield gauge(
            "outbox_dead_messages",
            "Messages that an operator must resend or skip.",
            figures.dead_messages,
        )
        skipped = GaugeMetricFamily(
            "trypact_outbox_skipped_events",
            "Events of the last hour whose topic had no subscriber.",
            labels=["trypact_name", "topic"],
        )
        for topic, count in figures.skipped_in_last_hour.items():
            skipped.add_metric([self.name, topic], count)
        yield skipped
        purge_lag = GaugeMetricFamily(
            "trypact_purge_lag_seconds",
            "How long messages may have been kept after their retention.",
            labels=["trypact_cleaner"],
        )
        purge_lag.add_metric(["relay"], self._relay.purge_lag)
        yield purge_lag

    async def _report(self) -> None:
        database, outage_log = LocalDatabase(self._engine), OutageLog(logger)
        while True:
            try:
                self._figures = figures = await database.run(self._read)
            except Exception as error:
                self._figures = None
                outage_log.warn(f"the outbox of {self.name} cannot be read", driver_message(error))
            else:
                try:
                    await self._send(figures)
                except TrypactError as error:
                    # Only this request reveals a wrong address or token while the relay is idle.
                    outage_log.warn("the coordinator has not accepted a report", str(error))
            await asyncio.sleep(RELAY_REPORT_INTERVAL_MS / 1_000)

    def _read(self, connection: Connection) -> _Figures:
        outbox, events = self._outbox, self._outbox.events
        return _Figures(
            time.monotonic(),
            events.count_open(connection),
            outbox.oldest_age(connection),
            outbox.count_dead(connection),
            events.count_skipped(connection),
            events.count_rejected(connection),
            outbox.count_skipped(connection),
        )

    async def _send(self, figures: _Figures) -> None:
        await self._client._report_relay(  # noqa: SLF001 (own class)
            self.name,
            open_messages=figures.open_messages,
            oldest_age_s=figures.oldest_age_s,
            dead_messages=figures.dead_messages,
            skipped_events=figures.skipped_events,
            rejected_events=figures.rejected_events,
        )


def _address(engine: Engine, outbox: Outbox) -> str:
    """Return the address of an outbox without a user or a password, such as "db:5432/orders"."""
    url, table = engine.url, outbox.table.name
    server = ",".join(url.normalized_query.get("host", [url.host or ""]))
    server += f":{url.port}" if url.port else ""
    parts = (server, url.database, "" if table == "trypact_outbox" else table)
    return "/".join(filter(None, parts)).encode()[-NAME_BYTES_MAX:].decode(errors="ignore") or table

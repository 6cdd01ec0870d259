"""The databases of the shop's participants, opened once for many runs."""

import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any

from sqlalchemy import Engine, delete, event
from trypact import Participant
from trypact._concurrency.clock import now_us
from trypact.fence import SqlAlchemyFence
from trypact.outbox import Outbox
from trypact_shop.participants.order.storage.tables import order_event
from trypact_shop.runtime.process.endpoints import ENDPOINTS
from trypact_shop.runtime.process.service import Service

from tests.support.shop.portability import check_portability

# `checkout` needs a Redis server; see test_checkout_token.py.
PARTICIPANTS = tuple(name for name in ENDPOINTS if name != "checkout")


class Database:
    """A participant's database."""

    def __init__(self, service: Service, engine: Engine, fence: SqlAlchemyFence) -> None:
        self.service, self.engine, self.fence = service, engine, fence
        storage: Any = service.storage
        self._tables = [fence.table, *reversed(storage.tables.sorted_tables)]
        is_sqlite = engine.dialect.name == "sqlite"
        self.portability_errors = check_portability(engine, self._tables) if is_sqlite else []
        tables = "storage.tables" if service.name == "order" else "tables"
        module = import_module(f"trypact_shop.participants.{service.name}.{tables}")
        # Events are published only if there is a broker.
        self.outboxes = [
            value
            for value in vars(module).values()
            if isinstance(value, Outbox) and value is not order_event
        ]

    def clear(self) -> None:
        """Delete all rows."""
        self.portability_errors.clear()
        with self.engine.begin() as connection:
            for table in self._tables:
                connection.execute(delete(table))


@contextmanager
def open_databases(folder: Path, **urls: str) -> Iterator[dict[str, Database]]:
    """Open the databases of all participants: those without a URL in the folder."""
    with ExitStack() as stack:
        opened = {}
        for name in PARTICIPANTS:
            service = import_module(f"trypact_shop.participants.{name}.process").service()
            url = urls.get(name, f"sqlite:///{folder / name}.db")
            engine, fence = stack.enter_context(service.storage.open(url))
            if name not in urls:
                event.listen(engine, "connect", _never_sync)
                event.listen(engine, "connect", _use_virtual_time)
            engine.dispose()
            opened[name] = Database(service, engine, fence)
        yield opened


def participants_of(databases: Mapping[str, Database]) -> list[Participant]:
    """Delete all rows of the databases, and return new participants."""
    for database in databases.values():
        database.clear()
    return [each.service.participant(each.fence) for each in databases.values()]


def _use_virtual_time(connection: Any, record: Any) -> None:
    """Take the timestamps of rows from `now_us`, since jobs compare them with that clock."""

    def now() -> str:
        return time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(now_us() / 1e6))

    connection.create_function("current_timestamp", 0, now)


def _never_sync(connection: Any, record: Any) -> None:
    """Write without a flush to the disk: no run outlives the process."""
    connection.execute("PRAGMA synchronous = OFF")

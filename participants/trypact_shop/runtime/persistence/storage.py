"""The database of a service, with the fence in which its handlers run.

The services import only their own kind of storage, so that a process loads one database driver.
"""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, Protocol

from sqlalchemy import Engine, MetaData
from sqlalchemy.exc import SQLAlchemyError
from trypact.fence import Fence, SqlAlchemyFence
lazy from trypact.inbox import Inbox
lazy from trypact.outbox import Outbox

from trypact_shop.runtime.persistence.database import open_database


class Storage(Protocol):
    """Opens a service's database."""

    # The base class of the driver's errors.
    error: ClassVar[type[Exception]]

    def embedded(self, folder: Path, name: str) -> str:
        """Return the URL of the embedded database of the service `name`."""
        ...

    def open(self, url: str) -> AbstractContextManager[tuple[Any, Fence]]:
        """Open the database; provide it for the service's queries, and the fence.

        Raises Invalid for an unsupported URL.
        """
        ...


@dataclass(frozen=True)
class SqlStorage:
    """SQLite, PostgreSQL, MySQL or MariaDB, with the given tables."""

    error: ClassVar[type[Exception]] = SQLAlchemyError

    tables: MetaData
    # The outboxes and inboxes with a table in `tables`. Unlike MetaData, they can upgrade an
    # existing table.
    boxes: Sequence[Outbox | Inbox] = ()

    def embedded(self, folder: Path, name: str) -> str:
        return f"sqlite:///{folder / name}.db"

    @contextmanager
    def open(self, url: str) -> Iterator[tuple[Engine, Fence]]:
        """Provide an engine. Raises SQLAlchemyError if the database cannot be reached."""
        engine = open_database(url, self.tables)
        fence = SqlAlchemyFence(engine)
        fence.create_tables()
        with engine.begin() as connection:
            for box in self.boxes:
                box.create_tables(connection)
        yield engine, fence
        engine.dispose()

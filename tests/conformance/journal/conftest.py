"""Fixtures that run each test with the memory, SQLite and PostgreSQL journals."""

from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
from trypact_coordinator.journal import open_journal
from trypact_coordinator.journal.memory import MemoryJournal, MemoryStore
from trypact_coordinator.ports import Journal

Opener = Callable[[], Journal]


@pytest.fixture(params=["memory", "sqlite", "postgres"])
def open_another(request: pytest.FixtureRequest, tmp_path: Path) -> Opener:
    """Returns another closed journal on the same data."""
    match request.param:
        case "memory":
            store = MemoryStore(shared=True)
            return lambda: MemoryJournal(store)
        case "sqlite":
            url = f"sqlite:///{tmp_path / 'journal.db'}"
        case _:
            url = request.getfixturevalue("postgres_url")
    return lambda: open_journal(url)


@pytest.fixture
async def journal(open_another: Opener) -> AsyncIterator[Journal]:
    """An open journal in its first term: epoch 1."""
    journal = open_another()
    await journal.open("first")
    yield journal
    await journal.close()

"""The fixtures of the suite. A run adds the fixture `opener`, for an empty database."""

from collections.abc import AsyncIterator, Callable, Sequence
from itertools import cycle

import pytest

from trypact_coordinator.journal import open_journal
from trypact_coordinator.ports import Journal


class Opener:
    """Creates closed journals on the same data, each for the next node of a cluster.

    Args:
        urls: the same database on each node.
        create: returns the journal for a URL.
    """

    def __init__(
        self, urls: Sequence[str], create: Callable[[str], Journal] = open_journal
    ) -> None:
        self.urls = urls
        self.journals: list[Journal] = []
        self._next_urls = cycle(urls)
        self._create = create

    def __call__(self, url: str = "") -> Journal:
        """Return another journal, at `url` if it is given."""
        self.journals.append(self._create(url or next(self._next_urls)))
        return self.journals[-1]


@pytest.fixture
async def open_another(opener: Opener) -> AsyncIterator[Opener]:
    """Create journals, and close those that the test has left open."""
    yield opener
    for each in opener.journals:
        await each.close()


@pytest.fixture
async def journal(open_another: Opener) -> Journal:
    """Return an open journal in its first term: epoch 1."""
    journal = open_another()
    await journal.open("first")
    return journal

"""Each test has its own folder for the locks and the sockets of its coordinators."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.sdk.embedded.workers import Site


@pytest.fixture(autouse=True)
def runtime_folder(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    # The folder is not `tmp_path`, because the path of a Unix socket has at most 107 bytes.
    with tempfile.TemporaryDirectory() as folder:
        monkeypatch.setenv("XDG_RUNTIME_DIR", folder)
        yield Path(folder)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    """An installation with a journal on SQLite."""
    site = Site(tmp_path / "site")
    yield site
    site.books.close()


@pytest.fixture
def cluster(site: Site, postgres_url: str, monkeypatch: pytest.MonkeyPatch) -> Site:
    """An installation whose workers each have a coordinator."""
    # The lease is long, so that a busy machine does not make a coordinator lose it.
    monkeypatch.setenv("TRYPACT_LEASE", "30s")
    site.journal = postgres_url
    return site

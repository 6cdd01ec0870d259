"""A coordinator for the tests of the libraries in other languages."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.servers.process import free_address, start_coordinator


@pytest.fixture
def coordinator_url(tmp_path: Path, processes: None) -> Iterator[str]:
    """The HTTP address of a coordinator that requires no tokens and retries quickly."""
    address = free_address()
    quick = ("--backoff-base", "10ms", "--backoff-cap", "50ms")
    coordinator, _ = start_coordinator(
        f"sqlite:///{tmp_path}/journal.db", arguments=("--http-listen", address, *quick)
    )
    yield f"http://{address}"
    coordinator.kill()

"""The images, which the tests of this folder build only once."""

from collections.abc import Iterator

import pytest

from tests.support.servers.podman import Podman


@pytest.fixture(scope="session")
def podman() -> Iterator[Podman]:
    created = Podman()
    try:
        created.build()
        yield created
    finally:
        created.remove()

"""A journal behind a proxy that sends reads to a replica."""

from urllib.parse import urlsplit

import pytest
from trypact_coordinator.core.errors import JournalUnavailable
from trypact_coordinator.journal import open_journal

from tests.support.servers.proxy import Proxy

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("server", "read", "on_replica"),
    [
        ("postgres", b"SELECT current_setting('transaction_read_only')", b"SELECT 'on'"),
        ("mariadb", b"SELECT @@server_id", b"SELECT 987654321"),
    ],
    ids=["postgres", "mariadb"],
)
async def test_journal_refuses_a_url_whose_reads_reach_a_replica(
    server: str, read: bytes, on_replica: bytes, request: pytest.FixtureRequest
) -> None:
    url = request.getfixturevalue(f"{server}_url")
    async with Proxy(urlsplit(url).port or 0) as proxy:
        proxy.replaced = read, on_replica.ljust(len(read))
        journal = open_journal(proxy.url(url))
        with pytest.raises(JournalUnavailable, match="sends reads to a replica"):
            await journal.open("me")
        await journal.close()

"""A coordinator of 0.7.0 rejects a request that it cannot serve, and starts nothing."""

from pathlib import Path

import httpx
import pytest
import trypact

from tests.support.servers.process import start_coordinator
from tests.support.waiting import SECONDS_MAX
from tests.system.upgrade.last_release import environment_of

pytestmark = pytest.mark.processes


def test_release_0_7_rejects_a_wait_for_pending_tries(release_0_7: Path) -> None:
    coordinator, address = start_coordinator(
        "memory:",
        environment=environment_of(release_0_7),
        arguments=["--http-listen", "127.0.0.1:0"],
    )
    try:
        url = coordinator.wait_for(r"(http://127\.0\.0\.1:\d+)")[1]
        order = {"name": "order", "branches": [{"action": "cards.pay"}]}
        response = httpx.put(f"{url}/v1/transactions/x?until=pending", json=order)
        with trypact.SyncClient(address, request_timeout=SECONDS_MAX) as client:
            with pytest.raises(trypact.errors.InvalidRequest, match="wait_until"):
                client.execute("order", [trypact.tcc("cards.pay")], xid="x", wait_until="pending")
            status = client.decision("x")
    finally:
        coordinator.kill()

    assert (response.status_code, response.json()["code"]) == (400, "INVALID_ARGUMENT")
    assert "The query is not supported" in response.json()["detail"]
    assert status.decision is trypact.Decision.UNKNOWN

"""A call of a pivot whose answer is lost on its way keeps an operator from closing the row."""

import pytest
import trypact
from trypact_coordinator.core.errors import PivotSent
from trypact_coordinator.core.events import ClosePivotCommand, PauseCommand
from trypact_coordinator.core.transaction import Decision

from tests.support.http_participant import USE, Deployment, Respond, Service, raw, response
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.long_timeouts]

RAISED = response(500, {"error": "handler_failed"})
STILL_RUNNING = response(503, {"retry": "an earlier call is still running"}, retry_after="0")
FROM_PROXY = response(503, b"<h1>Backend failed</h1>", content_type="text/html", retry_after="0")
BROKEN = raw(b"")


@pytest.mark.parametrize(
    ("first", "later"),
    [(BROKEN, RAISED), (BROKEN, STILL_RUNNING), (FROM_PROXY, RAISED), (FROM_PROXY, FROM_PROXY)],
    ids=["broken, other instance", "broken, same instance", "proxy once", "proxy always"],
)
async def test_pivot_stays_open_after_a_response_that_hides_a_running_handler(
    deployment: Deployment, service: Service, first: Respond, later: Respond
) -> None:
    await deployment.add(service.url, "--action refund:saga")
    # This call comes first, because only a URL that has responded gets an immediate resend.
    await deployment.client.execute("pay", USE)
    service.script["x", "try"] = [first, *[later] * 1_000]
    pivot = trypact.saga("limits.refund", {}, pivot=True)
    await deployment.client.execute("return", [pivot], xid="x", wait_until="begun")
    await until(lambda: len(service.operations("x")) >= 3)
    driver = deployment.server.coordinator._driver
    await driver.request("x", PauseCommand("ada", "checking"))
    await driver.wait("x", lambda tx: not tx.branches[0].in_flight)

    with pytest.raises(PivotSent, match=r"may (have taken effect|still be running)"):
        await driver.request("x", ClosePivotCommand("ada", "no refund", Decision.CANCEL))

"""Each kind of outage of a URL makes the coordinator reject new Tries, until the URL responds."""

import asyncio
from pathlib import Path

import pytest
import trypact
from aiohttp import web
from trypact_coordinator.core.errors import ParticipantUnavailable
from trypact_coordinator.core.transaction import BranchSpec, Kind

from tests.support.http_participant import USE, Service, deployed, response
from tests.support.waiting import until

pytestmark = pytest.mark.long


async def black_hole(_: web.Request) -> web.StreamResponse:
    return await asyncio.Future()


OUTAGES = {
    "refused": None,
    "black-hole": black_hole,
    **{str(status): response(status, b"", content_type="text/html") for status in (502, 503, 504)},
}


@pytest.mark.one_case
@pytest.mark.parametrize("outage", OUTAGES)
async def test_url_that_is_down_gets_no_new_tries_until_it_responds(
    outage: str, service: Service, tmp_path: Path
) -> None:
    async with deployed(tmp_path, call_timeout_ms="500ms") as deployment:
        await deployment.add(service.url)
        registry = deployment.server.coordinator.registry
        service.gateway = OUTAGES[outage]
        if outage == "refused":
            await service.stop()
        with pytest.raises(trypact.TransactionCancelled):
            await deployment.client.execute("pay", USE, xid="first", timeout=0.2)

        await until(lambda: not registry.overview()[0].live)

        with pytest.raises(ParticipantUnavailable, match="the URL of 'limits' has not responded"):
            registry.check([BranchSpec("use", Kind.TCC, "limits.use")])
        assert "lapsed" not in (await deployment.command("participant ping limits", code=1)).out
        service.gateway = None
        if outage == "refused":
            await service.start()
        await until(lambda: registry.overview()[0].live and "cancel" in service.operations("first"))
        assert (await deployment.client.execute("pay", USE)).confirmed

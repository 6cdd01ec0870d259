"""The conformance suite waits for a restarted participant, even if its address still seems open.

A proxy stands for the published port of a container: it accepts connections without a participant,
and does not report the end of the earlier connections.
"""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest
from aiohttp import test_utils, web
from trypact._enums import Kind
from trypact._shared.protocol.signatures import key_of
from trypact._shared.testing.conformance import ActionUnderTest, Restart
from trypact._shared.testing.report import CaseResult, CaseStatus
from trypact_coordinator.testing.conformance import run_cases
from trypact_coordinator.testing.conformance.cases import CASES
from trypact_coordinator.testing.conformance.http_target import HttpTarget
from trypact_coordinator.testing.conformance.target import RemoteTarget, Target
from yarl import URL

from tests.sdk.testing.warehouse import Warehouse
from tests.support.http_participant import SECRET, served
from tests.support.servers.process import free_port
from tests.support.servers.proxy import Cut, Proxy
from tests.support.waiting import SECONDS_MAX


@pytest.fixture(params=["grpc", "http"])
async def proxied(
    request: pytest.FixtureRequest, warehouse: Warehouse
) -> AsyncIterator[tuple[Target, Proxy]]:
    async with AsyncExitStack() as stack:
        target: Target
        if request.param == "grpc":
            server = await stack.enter_async_context(warehouse.participant.serve(grace=0))
            proxy = await stack.enter_async_context(Proxy(int(server.endpoint.rpartition(":")[2])))
            target = RemoteTarget(proxy.url(server.endpoint))
        else:
            url = await stack.enter_async_context(served(warehouse.participant))
            proxy = await stack.enter_async_context(Proxy(URL(url).port or 0))
            target = HttpTarget(proxy.url(url), key_of(SECRET))
        stack.push_async_callback(target.close)
        yield target, proxy


async def run_crash_case(warehouse: Warehouse, target: Target, restart: Restart) -> CaseResult:
    async def probe() -> object:
        return warehouse.mail

    subject = ActionUnderTest(
        "warehouse.notify",
        Kind.MESSAGE,
        lambda _: b"",
        probe=probe,
        restart=restart,
        request_timeout=SECONDS_MAX,
    )
    cases = [case for case in CASES if case.name == "crash-after-delivery"]
    (result,) = (await run_cases(target, subject, cases)).results
    return result


async def test_conformance_fails_crash_cases_when_the_restart_fails(
    warehouse: Warehouse, proxied: tuple[Target, Proxy], monkeypatch: pytest.MonkeyPatch
) -> None:
    target, proxy = proxied
    wait_ready = target.wait_ready

    async def kill() -> None:
        proxy.abandon_connections()
        proxy.target = free_port()
        # Only the wait that must fail is short.
        monkeypatch.setattr(target, "wait_ready", lambda seconds: wait_ready(0.1))

    result = await run_crash_case(warehouse, target, kill)

    assert result.status is CaseStatus.FAILED
    assert "The participant is unreachable after its restart" in result.message


async def test_conformance_passes_crash_cases_when_the_first_new_connection_fails(
    warehouse: Warehouse,
    proxied: tuple[Target, Proxy],
) -> None:
    target, proxy = proxied

    async def restart() -> None:
        proxy.abandon_connections()
        proxy.next_cut = Cut.REQUEST

    result = await run_crash_case(warehouse, target, restart)

    assert result.status is CaseStatus.PASSED, result
    assert proxy.cuts == 1


async def test_http_target_waits_while_a_gateway_cannot_reach_the_participant() -> None:
    statuses = [502, 503, 504, 401]

    async def respond(request: web.Request) -> web.Response:
        return web.Response(status=statuses.pop(0))

    application = web.Application()
    application.router.add_post("/", respond)
    async with test_utils.TestServer(application) as server:
        target = HttpTarget(str(server.make_url("/")), b"key")
        await target.wait_ready(SECONDS_MAX)
        await target.close()

    assert statuses == []

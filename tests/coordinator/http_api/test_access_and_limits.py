"""The senders that the HTTP front rejects, and the end of requests that wait."""

import asyncio
import contextlib
import json
import resource
from pathlib import Path

import httpx
import pytest
from structlog.testing import capture_logs
from trypact._shared.protocol import limits
from trypact._shared.protocol.certificate import ServerCertificate
from trypact.v1 import access_pb2, access_pb2_grpc
from trypact_coordinator.bootstrap import running
from trypact_coordinator.cli.certificates import write_certificates
from trypact_coordinator.runtime.jobs import Stage
from trypact_coordinator.server import interceptor, wire
from trypact_coordinator.settings import Settings

from tests.support.harness import Harness, branch, registration, run_harness
from tests.support.http_api import ORDER, RESERVE, connect, head, problem, serve_http
from tests.support.shared_store import SharedStore
from tests.support.waiting import until

pytestmark = pytest.mark.long

BODY = json.dumps(ORDER).encode()
REQUEST = head(f"content-length: {len(BODY)}") + BODY


async def create_token(harness: Harness, name: str, scope: str) -> dict[str, str]:
    _, token = await harness.coordinator.tokens.create(name, [scope], "test")
    return {"authorization": f"Bearer {token}"}


def waiting(harness: Harness) -> int:
    """Return the number of requests that wait for the transaction t."""
    active = harness.coordinator._driver._transactions.get("t")
    return len(active.watchers) if active else 0


async def test_web_page_cannot_send_requests(harness: Harness, http: httpx.AsyncClient) -> None:
    await http.put("t/branches/b", json=RESERVE)
    pages = (
        ({"origin": "https://evil.example"}, 403),
        ({"origin": "null"}, 403),
        ({"origin": "http://localhost:3000", "authorization": "Basic YTpi"}, 403),
        ({"sec-fetch-site": "cross-site"}, 403),
        ({"host": "evil.example:7080"}, 421),
        ({"host": "evil.example", "authorization": "Bearer guessed"}, 401),
    )
    for headers, status in pages:
        for response in (
            await http.post("t/rollback", headers=headers),
            await http.post("t/commit", content='{"branches": ["b"]}', headers=headers),
            await http.put("new", json=ORDER, headers=headers),
            await http.get("t", headers=headers),
        ):
            assert problem(response)[0] in ((401, 415) if status == 401 else (status,))

    typed_by_the_user = await http.get("t", headers={"sec-fetch-site": "none"})
    assert typed_by_the_user.json()["state"] == "trying"
    assert (await http.get("new")).status_code == 404
    proxied = await create_token(harness, "shop", "initiator") | {"host": "trypact.example"}
    assert (await http.get("t", headers=proxied)).status_code == 200


async def test_port_for_other_machines_needs_a_token_and_audits_denials(harness: Harness) -> None:
    async with serve_http(harness, "0.0.0.0") as http:
        denied = await http.put("t", json=ORDER)
        assert problem(denied) == (401, "UNAUTHENTICATED")
        assert "trypact token create" in denied.json()["detail"]
        assert (await http.get(http.base_url.join("/metrics"))).status_code == 401

        admin = await create_token(harness, "ada", "admin")
        viewer = await create_token(harness, "bob", "viewer")
        assert problem(await http.put("t", json=ORDER, headers=viewer)) == (403, "NOT_ALLOWED")
        assert (await http.put("t", json=ORDER, headers=admin)).status_code == 200

    stub = access_pb2_grpc.AccessServiceStub(harness.channel)
    rows = []
    while len(rows) < 2:
        reply = await stub.ListAudit(access_pb2.ListAuditRequest(), metadata=tuple(admin.items()))
        rows = [row for row in reply.rows if row.target == "TransactionService/Execute"]
    assert {row.actor for row in rows} == {"unauthenticated", "bob"}
    assert all("127.0.0.1" in row.peer for row in rows)


async def test_token_is_checked_before_the_body(harness: Harness, http: httpx.AsyncClient) -> None:
    await create_token(harness, "ada", "admin")
    for header in ("content-length: 1000000", "transfer-encoding: chunked"):
        async with connect(http) as connection:
            connection.send(head(header, "expect: 100-continue"))
            await connection.responded.wait()
        assert connection.statuses() == [401]
    assert problem(await http.put("t", json={"unknown": 1}))[0] == 401


async def test_requests_are_rejected_when_clients_need_certificates(
    harness: Harness, tmp_path: Path
) -> None:
    write_certificates(tmp_path, ["127.0.0.1"])
    files = tmp_path / "server.pem", tmp_path / "server.key"
    token = await create_token(harness, "shop", "initiator")
    for authority, status in ((None, 200), (tmp_path / "ca.pem", 403)):
        certificate = ServerCertificate(*files, print, authority)
        async with serve_http(harness, certificate=certificate) as http:
            url = http.base_url.copy_with(scheme="https").join("t")
            response = await http.put(url, json=ORDER, headers=token)
        assert response.status_code == status
    assert "tls-client-ca" in response.json()["detail"]


async def test_waiting_request_ends_when_its_token_is_revoked(
    harness: Harness, http: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(interceptor, "RECHECK_SECONDS", 0.01)
    token = await create_token(harness, "shop", "initiator")
    await create_token(harness, "ada", "admin")
    harness.participant.hold("reserve", "Try")
    request = asyncio.create_task(http.put("t", json=ORDER, headers=token))
    await harness.participant.called("reserve", "Try")

    await harness.coordinator.tokens.revoke("shop")

    # Not 401, which would claim that the request had no effect.
    ended = await request
    assert (problem(ended)[0], ended.headers["retry-after"]) == (503, "1")
    assert "revoked" in ended.json()["detail"]
    assert (await http.put("t", json=ORDER, headers=token)).status_code == 401


async def test_transaction_continues_when_its_client_disconnects(
    harness: Harness, http: httpx.AsyncClient
) -> None:
    release = harness.participant.hold("reserve", "Try")
    async with connect(http) as connection:
        connection.send(REQUEST.replace(b"\r\n", b"\r\nprefer: wait=300\r\n", 1))
        await harness.participant.called("reserve", "Try")
        assert waiting(harness) == 1

    await until(lambda: not waiting(harness))
    release.set()
    await harness.participant.called("reserve", "Confirm")


async def test_healthz_responds_while_a_thousand_requests_wait(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, 4096)), hard))
    monkeypatch.setattr(limits, "HTTP_CONNECTIONS_MAX", 1032)
    release = harness.participant.hold("reserve", "Try")
    await harness.register(harness.participant.endpoint, call_timeout_ms=300_000)
    body = json.dumps({**ORDER, "timeout_ms": 300_000}).encode()
    async with serve_http(harness) as http, contextlib.AsyncExitStack() as stack:
        connections = [await stack.enter_async_context(connect(http)) for _ in range(1000)]
        for connection in connections:
            connection.send(head(f"content-length: {len(body)}", "prefer: wait=300") + body)
        await until(lambda: waiting(harness) == 1000)

        with capture_logs() as logs:
            slow = [await stack.enter_async_context(connect(http)) for _ in range(32)]
            for connection in slow:
                connection.send(REQUEST[:-1])
            assert (await http.get(http.base_url.join("/healthz"))).text == "serving\n"
            await slow[0].closed.wait()
            further = await http.put("other", json=ORDER)
        assert (problem(further)[0], further.headers["retry-after"]) == (503, "1")
        assert [entry["limit"] for entry in logs if "limit" in entry] == [1032, 1000]

        release.set()
        for connection in connections:
            await connection.responded.wait()
            assert connection.statuses() == [200]


async def test_shutdown_ends_waiting_requests_with_an_unknown_outcome(harness: Harness) -> None:
    settings = Settings(
        listen="127.0.0.1:0",
        http_listen="127.0.0.1:0",
        journal="memory:",
        admin_socket="off",
        shutdown_grace_ms=1,
    )
    harness.participant.hold("reserve", "Try")
    async with httpx.AsyncClient(trust_env=False, timeout=60) as http:
        async with running(settings) as server:
            instance = wire.instance_of(registration(harness.participant.endpoint), 0)
            await server.coordinator.registration.register(instance)
            request = asyncio.create_task(
                http.put(f"{server.http_url}/v1/transactions/t", json=ORDER)
            )
            await harness.participant.called("reserve", "Try")
        response = await request

    assert problem(response) == (503, "SHUTTING_DOWN")
    assert (response.headers["retry-after"], response.headers["connection"]) == ("1", "close")


async def test_forwarded_request_ends_when_its_client_disconnects() -> None:
    store = SharedStore()
    async with (
        run_harness(store, name="driving") as driving,
        run_harness(store, name="other", registers=False) as other,
        serve_http(other) as http,
    ):
        driving.participant.hold("reserve", "Try")
        await driving.register(driving.participant.endpoint, call_timeout_ms=300_000)
        await driving.execute(
            branch("reserve"), xid="t", name="order", wait_until=3, timeout_ms=300_000
        )
        body = json.dumps({**ORDER, "timeout_ms": 300_000}).encode()

        async with connect(http) as connection:
            connection.send(head(f"content-length: {len(body)}", "prefer: wait=300") + body)
            await until(lambda: waiting(driving))
        await until(lambda: not waiting(driving))


async def test_waiting_request_ends_when_the_coordinator_is_not_ready(
    harness: Harness, http: httpx.AsyncClient
) -> None:
    harness.participant.hold("reserve", "Try")
    request = asyncio.create_task(http.put("t", json=ORDER))
    await harness.participant.called("reserve", "Try")
    await harness.coordinator.jobs.stop(Stage.SERVER)

    harness.coordinator.readiness._update("the journal does not respond")

    for response in (await request, await http.get("t")):
        assert problem(response) == (503, "JOURNAL_UNAVAILABLE")
        assert response.headers["retry-after"] == "1"

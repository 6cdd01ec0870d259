"""Calls over HTTP: the answers, responses that must decide nothing, and faults of connections."""

import asyncio
import gzip
import json
import shutil
import socket
import threading
from collections import Counter
from pathlib import Path

import pytest
import trypact
from aiohttp import web
from structlog.testing import capture_logs
from trypact._client.branches import to_wire
from trypact._shared.protocol import limits
from trypact.v1 import registry_pb2
from trypact_coordinator.cli.certificates import write_certificates
from trypact_coordinator.core.events import Unknown
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import (
    AnswerKind,
    BranchSpec,
    Decision,
    Failure,
    Kind,
    Operation,
)
from trypact_coordinator.journal.wall_clock import wall_clock_us
from trypact_coordinator.ports import Endpoint, LateAnswer
from trypact_coordinator.transport import by_scheme
from trypact_coordinator.transport.by_scheme import TransportByScheme

from tests.support.harness import TCC, Harness, branch
from tests.support.http_participant import (
    SECRET,
    USE,
    Deployment,
    Service,
    deployed,
    raw,
    response,
    secret_of,
)
from tests.support.metrics_client import scrape
from tests.support.servers.nginx import nginx
from tests.support.waiting import SECONDS_MAX, last_for, until

pytestmark = pytest.mark.long

REFUSAL = b'{"refused": "private"}'


async def test_answers_decide_as_over_grpc(deployment: Deployment, service: Service) -> None:
    client, coordinator = deployment.client, deployment.server.coordinator
    service.script = {
        ("refused", "try"): [response(409, {"refused": "over the limit"})],
        ("later", "try"): [response(429, b"", retry_after="1")],
        ("pending", "try"): [response(202, {"pending": True})],
    }

    outcomes = await asyncio.gather(
        *(client.execute("pay", USE, xid=xid) for xid in ("ok", "later", "pending"))
    )
    with pytest.raises(trypact.TransactionCancelled, match="over the limit"):
        await client.execute("pay", USE, xid="refused")

    assert [outcome.result("use") for outcome in outcomes] == [{"cents": 500}] * 3
    await until(lambda: not len(coordinator))
    assert service.operations("ok") == ["try", "confirm"]
    assert service.operations("later") == service.operations("pending") == ["try", "try", "confirm"]
    first, second = [e for e in (await coordinator.initiators.get("later")).timeline if e.answer][
        :2
    ]
    assert first.answer is AnswerKind.RETRY
    assert second.at - first.at >= 1_000_000


async def test_ok_false_fails_the_call(deployment: Deployment, service: Service) -> None:
    service.script = {
        ("x", operation): [response(200, b'{"ok": false }') for _ in range(count)]
        for operation, count in (("try", 5), ("cancel", 1))
    }

    with pytest.raises(trypact.TransactionFailed, match=r'to refuse, answer {"refused"'):
        await deployment.client.execute("pay", USE, xid="x")

    assert (await deployment.client.wait("x")).cancelled
    assert service.operations("x") == ["try"] * 5 + ["cancel"] * 2


async def test_local_commit_keeps_the_result_null(harness: Harness, service: Service) -> None:
    pivot = to_wire(trypact.saga("web.local_commit", "", id="local_commit", pivot=True))
    request = registry_pb2.AddParticipantRequest(participant="web", url=service.url, secret=SECRET)
    request.actions.add(verb="local_commit", kinds=[pivot.kind])
    await harness.registry.AddParticipant(request)
    service.script = {("x", "try"): [response(200, b'{"ok": null}')]}

    outcome = await harness.execute(pivot, timeout_ms=100)

    assert outcome.branches[0].result == b"null"


async def test_call_carries_the_trace_of_its_initiator(harness: Harness, service: Service) -> None:
    parent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
    request = registry_pb2.AddParticipantRequest(participant="web", url=service.url, secret=SECRET)
    request.actions.add(verb="use", kinds=[TCC])
    await harness.registry.AddParticipant(request)

    await harness.execute(branch("grpc"), branch("http", action="web.use"), trace_parent=parent)

    await until(lambda: service.operations("x") == ["try", "confirm"])
    assert {call.headers["traceparent"] for call in service.calls} == {parent}


HEAD = b"HTTP/1.1 200 OK\r\ncontent-type: application/json\r\n"
INVALID, UNREACHABLE = Failure.INVALID_ANSWER, Failure.UNREACHABLE
NO_ANSWERS = {
    "redirect": (response(307, REFUSAL, location="/trypact"), INVALID),
    "page": (response(200, b"<html>private</html>", content_type="text/html"), INVALID),
    "wrong-type": (response(200, REFUSAL, content_type="text/plain"), INVALID),
    "not-found": (response(404, REFUSAL), INVALID),
    "bad-gateway": (response(502, REFUSAL), UNREACHABLE),
    "malformed": (response(200, REFUSAL[:-1]), INVALID),
    "oversized": (response(200, {"ok": "private" * limits.RESULT_BYTES_MAX}), INVALID),
    "compressed": (response(200, gzip.compress(REFUSAL), content_encoding="gzip"), INVALID),
    "endless-body": (raw(HEAD + b"\r\n" + REFUSAL, repeated=b" " * 8_000), INVALID),
    "endless-headers": (raw(HEAD, repeated=b"x-private: 1\r\n" * 500), INVALID),
    "endless-hints": (raw(b"", repeated=b"HTTP/1.1 103 private\r\n\r\n" * 500), INVALID),
    "truncated": (raw(HEAD + b"content-length: 99\r\n\r\n" + REFUSAL), UNREACHABLE),
    "bad-chunk": (raw(HEAD + b"transfer-encoding: chunked\r\n\r\nprivate\r\n"), INVALID),
    "other-protocol": (raw(b"SSH-2.0-private\r\n\r\n"), INVALID),
    "handler-failed": (response(500, {"error": "handler_failed"}), Failure.HANDLER_FAILED),
}


async def test_response_that_is_no_answer_decides_nothing_and_is_not_shown(
    deployment: Deployment, service: Service
) -> None:
    found, shown = {}, ""
    with capture_logs() as logs:
        for xid, (respond, _) in NO_ANSWERS.items():
            service.script[xid, "try"] = [respond]
            await deployment.client.execute("pay", USE, xid=xid)
            tx = await deployment.server.coordinator.initiators.get(xid)
            found[xid] = tx.decision, [entry.failure for entry in tx.timeline if entry.failure]
            shown += repr(tx)

    assert found == {xid: (Decision.CONFIRM, [each]) for xid, (_, each) in NO_ANSWERS.items()}
    assert "private" not in shown + repr(logs)


async def test_slow_sender_times_out_and_its_late_answer_counts(
    deployment: Deployment, service: Service
) -> None:
    await deployment.add(service.url, "--call-timeout use:200ms")
    release = asyncio.Event()

    async def late(_: web.Request) -> web.StreamResponse:
        await release.wait()
        return web.json_response({"ok": "late"})

    trickling = raw(HEAD + b"\r\n", repeated=b" ", pause_s=0.05)
    service.script["x", "try"] = [late, *[trickling] * 1_000]

    assert (await deployment.first_failure("x")).failure is Failure.TIMED_OUT
    await until(lambda: len(service.operations("x")) >= 3)
    release.set()

    outcome = await deployment.client.execute("pay", USE, xid="x", timeout=300)
    assert outcome.result("use") == "late"


async def test_connection_is_reused_without_cookies_or_proxy_and_its_closing_fails_no_call(
    deployment: Deployment, service: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HTTP_PROXY", "http://127.0.0.1:1")
    service.script["first", "try"] = [response(200, {"ok": None}, set_cookie="session=1")]
    # For the coordinator, this equals a server that closes an idle connection during the request.
    service.script["second", "try"] = [raw(b"")]

    await deployment.client.execute("pay", USE, xid="first")
    await deployment.client.execute("pay", USE, xid="second")

    tx = await deployment.server.coordinator.initiators.get("second")
    assert [entry for entry in tx.timeline if entry.failure] == []
    assert len({call.port for call in service.calls}) < len(service.calls)
    assert not any("cookie" in call.headers for call in service.calls)


async def test_surplus_response_is_not_the_answer_to_the_next_call(
    deployment: Deployment, service: Service
) -> None:
    await deployment.add(service.url, "--action tell:message")
    connections = []

    async def remember(request: web.Request) -> web.StreamResponse:
        connections.append(request.transport)
        return web.json_response({"ok": None})

    service.script["first", "deliver"] = [remember]
    await deployment.client.execute("pay", [trypact.message("limits.tell", {})], xid="first")
    await until(lambda: connections and not len(deployment.server.coordinator))
    assert connections[0] is not None
    connections[0].write(HEAD + b"content-length: %d\r\n\r\n%s" % (len(REFUSAL), REFUSAL))

    assert (await deployment.client.execute("pay", USE)).result("use") == {"cents": 500}


async def test_connections_that_wait_for_late_answers_are_limited(service: Service) -> None:
    most, answers = limits.LATE_HTTP_CALLS_MAX, list[object]()
    release = asyncio.Event()

    async def hang(_: web.Request) -> web.StreamResponse:
        await release.wait()
        return web.json_response({"ok": None})

    service.script["x", "confirm"] = [hang] * (most + 1)
    spec = BranchSpec("use", Kind.TCC, "limits.use")
    call = Call("x", spec, Operation.CONFIRM, 1, Decision.CONFIRM, timeout_ms=100, not_after=0)
    transport = TransportByScheme(wall_clock_us)
    try:
        for _ in range(most + 1):
            transport.send(call, Endpoint(service.url, (SECRET,)), lambda _, a: answers.append(a))
        await until(lambda: len(answers) > most)
        release.set()
        await until(lambda: len(answers) > 2 * most)
    finally:
        await transport.close()

    assert Counter(map(type, answers)) == {Unknown: most + 1, LateAnswer: most}


async def test_connection_to_a_server_that_only_fails_is_replaced(
    deployment: Deployment, service: Service
) -> None:
    async def fail_on_first_connection(request: web.Request) -> web.StreamResponse:
        is_first = service.calls[-1].port == service.calls[0].port
        return await response(503 if is_first else 200, {"ok": None})(request)

    service.script["x", "try"] = [fail_on_first_connection] * 1_000

    await deployment.client.execute("pay", USE, xid="x", timeout=SECONDS_MAX)


async def test_new_pools_reach_other_addresses_of_a_name_when_its_first_one_is_frozen(
    service: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    addresses = [(0, (address, 0)) for address in ("127.0.0.2", "127.0.0.1")]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: addresses)
    spec = BranchSpec("use", Kind.TCC, "limits.use")
    call = Call("x", spec, Operation.CONFIRM, 1, Decision.CONFIRM, timeout_ms=60_000, not_after=0)
    transport = TransportByScheme(wall_clock_us)

    with socket.create_server(("127.0.0.2", service.port)):
        try:
            # Each endpoint has a pool, as each retry after a timeout does.
            for number in range(40):
                transport.send(call, Endpoint(service.url, (SECRET,), number), lambda *_: None)
            await until(lambda: service.calls)
        finally:
            await transport.close()


async def test_first_calls_wait_for_the_import_of_http_without_blocking_the_event_loop(
    service: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_end, answers = threading.Event(), []
    monkeypatch.setattr(by_scheme, "import_module", lambda _: may_end.wait(SECONDS_MAX))
    spec = BranchSpec("use", Kind.TCC, "limits.use")
    call = Call("x", spec, Operation.CONFIRM, 1, Decision.CONFIRM, timeout_ms=60_000, not_after=0)
    transport, endpoint = TransportByScheme(wall_clock_us), Endpoint(service.url, (SECRET,))
    try:
        transport.send(call, endpoint, lambda _, answer: answers.append(type(answer).__name__))
        checking = asyncio.create_task(transport.check_endpoint(service.url))
        await asyncio.sleep(0)
        assert (checking.done(), service.calls) == (False, [])

        may_end.set()
        await checking
        await until(lambda: answers)
    finally:
        await transport.close()
    assert answers == ["Ok"]


async def fail_a_ping(port: int) -> None:
    """Close the connection of the next ping, because the probe misses a shorter outage."""
    pinged = asyncio.Event()

    async def close(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if b"webhook-signature" not in await reader.readuntil(b"\r\n\r\n"):
            pinged.set()
        writer.close()

    async with await asyncio.start_server(close, "127.0.0.1", port):
        await until(pinged.is_set)


async def test_stuck_branch_resumes_when_the_service_is_back(
    service: Service, tmp_path: Path
) -> None:
    flags = {"backoff_cap_ms": "10ms", "attempts_until_stuck": 10, "stuck_retry_interval_ms": "1h"}
    async with deployed(tmp_path, None, http_listen="127.0.0.1:0", **flags) as deployment:
        await deployment.add(service.url, "--action tell:message")
        await deployment.client.execute("pay", USE)
        await service.stop()
        await deployment.client.execute("pay", [trypact.message("limits.tell", {})], xid="x")
        coordinator = deployment.server.coordinator
        async with asyncio.timeout(SECONDS_MAX):
            while not (await coordinator.initiators.get("x")).branches[0].stuck:
                await last_for(0.01)
        assert "no response" in (await deployment.command("participant list")).out
        assert "no connection" in (await deployment.command("participant ping limits", code=1)).out
        await fail_a_ping(service.port)

        await service.start()

        await until(lambda: service.operations("x") and not len(coordinator))
        assert not (await deployment.json("participant list"))[0]["is_unresponsive"]
        metrics = await scrape(deployment.server.http_url)
        assert any("limits" in labels for labels in metrics.series("branch_attempts_total"))
        assert metrics("participant_unresponsive", participant="limits") == 0
        assert metrics("participant_clock_offset_seconds", participant="limits") is None
        assert "no orphaned" in (await deployment.command("participant orphans limits")).err


async def test_dispatcher_limits_the_calls_in_flight_to_a_url(
    service: Service, tmp_path: Path
) -> None:
    release, xids = asyncio.Event(), [f"x-{n}" for n in range(5)]

    async def held(_: web.Request) -> web.StreamResponse:
        await release.wait()
        return web.json_response({"ok": None})

    service.script = {(xid, "try"): [held] for xid in xids}
    async with deployed(tmp_path, participant_concurrency=2, call_timeout_ms="50s") as deployment:
        await deployment.add(service.url)
        status = deployment.server.coordinator.operators.queue_status
        executing = asyncio.gather(*(deployment.client.execute("pay", USE, xid=x) for x in xids))

        await until(lambda: (len(service.calls), status("limits").queued) == (2, 3))

        release.set()
        await executing


async def test_wrong_secret_gets_advice_for_http(deployment: Deployment, service: Service) -> None:
    service.secret = secret_of("other")

    assert (await deployment.first_failure("x")).failure is Failure.CALL_KEY_REJECTED

    async with asyncio.timeout(SECONDS_MAX):
        while "signing" not in (advice := (await deployment.command("tx explain x")).out):
            pass
    assert not any(word in advice for word in ("gRPC", "heartbeat", "call key", "advertise"))
    assert service.calls == []


async def test_payload_that_is_not_json_is_rejected_before_any_call(
    deployment: Deployment, service: Service
) -> None:
    await deployment.add(service.url, "--action tell:message --topic tell:order.paid")
    client, payload = deployment.client, b'1, "xid": "other"'
    wrong = (
        trypact.tcc("limits.use", payload, id="b"),
        trypact.message(topic="order.paid", payload=payload),
    )

    for each in wrong:
        with pytest.raises(trypact.TrypactError, match="must be empty or one JSON value"):
            await client.execute("pay", [*USE, each], xid="x")
    with pytest.raises(trypact.TrypactError, match="must be empty or one JSON value"):
        async with client.transaction("pay") as tx:
            await tx.try_("limits.use", payload)

    assert service.calls == []
    await client.execute("pay", [trypact.message(topic="order.paid", payload={"id": 1})], xid="x")
    await until(lambda: service.operations("x") == ["deliver"])


async def test_payload_is_nested_no_deeper_than_a_participant_can_read(
    deployment: Deployment, service: Service
) -> None:
    # As deep as the SDK writes it. Brackets in strings do not count.
    deepest: object = ["\\", '"[[', "{{"]
    for _ in range(limits.PAYLOAD_DEPTH_MAX):
        deepest = {"[": deepest, "empty": 0}
    too_deep = json.dumps([deepest]).encode()

    with pytest.raises(trypact.TrypactError, match="nested at most 64 levels deep"):
        await deployment.client.execute("pay", [trypact.tcc("limits.use", too_deep)])

    assert service.calls == []
    await deployment.client.execute("pay", [trypact.tcc("limits.use", deepest)])


async def test_faults_of_tls_and_dns_have_their_codes_and_a_new_authority_needs_no_restart(
    service: Service, tmp_path: Path
) -> None:
    old, new, trusted = tmp_path / "old", tmp_path / "new", tmp_path / "trusted.pem"
    for folder in (old, new):
        write_certificates(folder, ("localhost",))
    shutil.copy(old / "ca.pem", trusted)
    async with (
        Service(certificates=old) as first,
        Service(certificates=new) as second,
        deployed(tmp_path, participants_ca=str(trusted)) as deployment,
    ):
        urls = {
            Failure.NAME_NOT_RESOLVED: "https://limits.invalid/trypact",
            Failure.TLS_NOT_SERVED: service.url.replace("http:", "https:"),
            Failure.WRONG_HOST_NAME: first.url.replace("localhost", "127.0.0.1"),
            Failure.UNKNOWN_AUTHORITY: second.url,
        }
        for failure, url in urls.items():
            # Each has a queue of its own, so that earlier failures do not delay its call.
            name = failure.name.lower()
            await deployment.add(url, name=name)
            assert (await deployment.first_failure(name, name)).failure is failure

        shutil.copy(new / "ca.pem", trusted)

        await until(lambda: "confirm" in second.operations("unknown_authority"))


@pytest.mark.parametrize(
    ("endpoints", "later"), [("127.0.0.1", "127.0.0.2"), ("0.0.0.0/0", "192.0.2.1")]
)
async def test_name_that_changes_to_a_forbidden_address_is_not_called(
    service: Service, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, endpoints: str, later: str
) -> None:
    """The second address is permitted, but not without TLS."""
    async with deployed(tmp_path, participant_endpoints=endpoints) as deployment:
        await deployment.add(service.url)
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: [(0, (later, 0))])

        assert (await deployment.first_failure("x")).failure is Failure.ENDPOINT_NOT_PERMITTED


async def test_address_is_not_called_after_the_setting_was_narrowed(
    service: Service, tmp_path: Path
) -> None:
    journal = f"sqlite:///{tmp_path}/journal.db"
    async with deployed(tmp_path, journal=journal) as deployment:
        await deployment.add(service.url.replace("localhost", "127.0.0.1"))
    async with deployed(tmp_path, journal=journal, participant_endpoints="10.0.0.0/8") as narrowed:
        assert (await narrowed.first_failure("x")).failure is Failure.ENDPOINT_NOT_PERMITTED


@pytest.mark.nginx
async def test_pages_of_nginx_decide_nothing(service: Service, tmp_path: Path) -> None:
    write_certificates(tmp_path, ("localhost",))
    directives = f"""
        keepalive_requests 3;
        location /trypact {{ proxy_pass http://127.0.0.1:{service.port}; }}
        location /maintenance {{ default_type text/html; return 200 "<h1>ok</h1>"; }}
        location /moved {{ return 308 /trypact; }}
        location /down {{ proxy_pass http://127.0.0.1:1; }}
    """
    pages = {"maintenance": INVALID, "moved": INVALID, "down": UNREACHABLE}
    with nginx(directives, (tmp_path / "server.pem", tmp_path / "server.key")) as url:
        async with deployed(tmp_path, participants_ca=str(tmp_path / "ca.pem")) as deployment:
            for name, failure in pages.items():
                await deployment.add(f"{url}/{name}", name=name)
                assert (await deployment.first_failure(name, name)).failure is failure
            assert service.calls == []

            for name in pages:
                await deployment.add(f"{url}/trypact", name=name)
            await deployment.add(f"{url}/trypact")
            await asyncio.gather(*(deployment.client.execute("pay", USE) for _ in range(20)))
            await until(lambda: all("confirm" in service.operations(name) for name in pages))

"""Participants inside FastAPI, Flask and Django, in processes of their own, called over HTTP."""

import json
import socket
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import closing
from datetime import datetime
from http.client import HTTPConnection
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from trypact._concurrency.clock import now_us
from trypact._shared.protocol.limits import CALL_BYTES_MAX, PAYLOAD_BYTES_MAX
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact_coordinator.core.events import Unknown
from trypact_coordinator.core.transaction import Failure, FenceStatus
from trypact_coordinator.ports import Endpoint, FencePage, FenceQuery
from trypact_coordinator.transport.by_scheme import TransportByScheme

from tests.sdk.participant.http.calls import JSON, NEXT_SECRET, SECRET, body_of, new_xid, signed
from tests.support.language_services import run_tool
from tests.support.marks import soak_except
from tests.support.repository import ROOT
from tests.support.servers.process import BIN, ServerProcess
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.processes

SERVERS = ("fastapi", "flask", "django-wsgi", "django-asgi")
HANDLERS = ("sync", "async")
FAILED = {"error": "handler_failed"}


class Front(NamedTuple):
    """One participant of a running web application."""

    server: str
    process: ServerProcess
    port: int
    path: str
    database: Path

    def send(
        self, body: bytes, headers: dict[str, str] | None = None, method: str = "POST"
    ) -> HTTPConnection:
        connection = HTTPConnection("127.0.0.1", self.port, timeout=SECONDS_MAX)
        connection.request(method, self.path, body, signed(body) if headers is None else headers)
        return connection

    def call(self, xid: str, operation: str = "try", payload: str = "null", **fields: Any) -> Any:
        return answer(self.send(body_of(xid, operation, payload, **fields)))

    def release(self) -> None:
        assert answer(self._replace(path="/release").send(b"", {}, "GET")) == (200, None)

    def effects(self, xid: str) -> list[str]:
        with closing(sqlite3.connect(self.database)) as connection:
            rows = connection.execute("SELECT operation FROM effects WHERE xid = ?", (xid,))
            return [operation for (operation,) in rows]


def answer(connection: HTTPConnection) -> tuple[int, Any]:
    with closing(connection):
        response = connection.getresponse()
        assert response.headers["content-type"] == "application/json"
        fields = json.load(response)
    if fields is not None:
        # They depend on the machine.
        fields.pop("exception_details", None)
    return response.status, fields


def create_tables(database: Path) -> None:
    engine = sqlite_engine(database)
    SqlAlchemyFence(engine).create_tables()
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE effects (xid TEXT, operation TEXT)")
    engine.dispose()


@pytest.fixture(scope="module")
def servers(
    tmp_path_factory: pytest.TempPathFactory, processes: None
) -> Iterator[dict[str, tuple[ServerProcess, Path]]]:
    started = {}
    for server in SERVERS:
        folder = tmp_path_factory.mktemp(server)
        for handlers in HANDLERS:
            create_tables(folder / f"{handlers}.db")
        command = [sys.executable, Path(__file__).with_name("web_service.py"), server]
        environment = {"TRYPACT_SIGNING_SECRET": f"{SECRET} {NEXT_SECRET}"}
        started[server] = ServerProcess(command, environment, folder), folder
    yield started
    for process, _ in started.values():
        process.kill()


def front_of(servers: dict[str, tuple[ServerProcess, Path]], server: str, handlers: str) -> Front:
    process, folder = servers[server]
    port = int(process.wait_for(r"[Rr]unning on http://\S+:(\d+)")[1])
    return Front(server, process, port, f"/{handlers}", folder / f"{handlers}.db")


@pytest.fixture(params=list(product(SERVERS, HANDLERS)), ids=" ".join)
def front(request: pytest.FixtureRequest, servers: dict[str, tuple[ServerProcess, Path]]) -> Front:
    return front_of(servers, *request.param)


def test_mounted_participant_commits_once_before_it_answers(front: Front) -> None:
    xid = new_xid()

    assert [front.call(xid, "try", '{"cents": 5}') for _ in "12"] == [
        (200, {"ok": {"cents": 5}})
    ] * 2
    assert front.effects(xid) == ["try"]
    # The result of a Confirm is not sent, so it need not be JSON.
    assert [front.call(xid, "confirm", '"bytes"') for _ in "12"] == [(200, {"ok": None})] * 2
    assert front.effects(xid) == ["try", "confirm"]


@pytest.mark.one_case
async def test_mounted_participant_answers_inspect_while_its_handler_blocks(front: Front) -> None:
    tried, blocked = new_xid(), new_xid()
    front.call(tried)
    running = front.send(body_of(blocked, payload='"block"'))
    front.process.wait_for(f"{blocked} blocks")
    query = FenceQuery("fees", ((tried, "fee"), (blocked, "fee")))
    url, transport = f"http://127.0.0.1:{front.port}{front.path}", TransportByScheme(now_us)

    page, of_another, forged = [
        await transport.call_fence(each, Endpoint(url, (secret,)), 30_000)
        for each, secret in (
            (query, SECRET),
            (FenceQuery("fee"), SECRET),
            (query, "whsec_b3RoZXI="),
        )
    ]

    front.release()
    assert answer(running)[0] == 200
    assert isinstance(page, FencePage), page
    assert [(row.xid, row.status) for row in page.rows] == [(tried, FenceStatus.TRIED)]
    assert of_another == Unknown("HTTP 500: see the participant's log", Failure.PARTICIPANT_ERROR)
    assert isinstance(forged, Unknown)
    assert forged.failure is Failure.CALL_KEY_REJECTED
    await transport.close()


@pytest.mark.one_case
def test_mounted_participant_closes_a_row_only_for_a_signed_skip(front: Front) -> None:
    xid = new_xid()
    front.call(xid)
    tried = json.loads(body_of(xid))

    def skip(action: str, headers: dict[str, str] | None = None) -> tuple[int, Any]:
        call = {**tried, "action": action, "operation": "confirm"}
        request = {"operation": "skip", "participant": "fees", "call": call}
        status, body = answer(front.send(json.dumps(request).encode(), headers))
        return status, {key: body[key] for key in ("closed", "previous_status") if key in body}

    assert skip(tried["action"], signed(b"another body")) == (401, {})
    assert skip("fees.other") == (200, {"closed": False, "previous_status": None})
    assert skip(tried["action"]) == (200, {"closed": True, "previous_status": "TRIED"})
    assert front.call(xid, "confirm")[1]["refused"].startswith("BRANCH_SKIPPED")
    assert front.effects(xid) == ["try"]


def test_mounted_participant_gives_each_answer_of_the_protocol(front: Front) -> None:
    notice = {"action": "fees.count", "kind": "notice", "operation": "deliver"}
    invalid = {"refused": "invalid payload: the value is a string, not an integer", "failed": True}
    cases: list[tuple[dict[str, Any], int, Any, list[str]]] = [
        ({"payload": '"refuse"'}, 200, {"refused": "über 9"}, []),
        ({"payload": '"pending"'}, 202, {"pending": True}, ["try"]),
        ({"payload": '"retry"'}, 503, {"retry": "closed", "after_ms": 1250}, []),
        ({"payload": '"raise"'}, 500, {**FAILED, "exception": "KeyError"}, []),
        ({"payload": '"bytes"'}, 500, {**FAILED, "exception": "ParticipantError"}, []),
        ({"payload": '"five"', **notice}, 200, invalid, []),
        ({"payload": "5", **notice}, 200, {"ok": 5}, ["deliver"]),
        ({"action": "fees.other"}, 500, {"error": "no_handler"}, []),
        ({"not_after": "2001-01-01T00:00:00.000000Z"}, 500, {"error": "try_too_late"}, []),
    ]

    for fields, status, body, effects in cases:
        xid = new_xid()
        assert (front.call(xid, **fields), front.effects(xid)) == ((status, body), effects), fields
    front.process.wait_for("the result of fees.charge try is not JSON")
    with closing(front.send(body_of(new_xid(), payload='"retry"'))) as connection:
        assert connection.getresponse().headers["retry-after"] == "2"


@pytest.mark.parametrize("handlers", HANDLERS)
@pytest.mark.parametrize("server", ["django-wsgi", "django-asgi"])
def test_django_logs_other_responses_but_not_the_retry_of_a_participant(
    servers: dict[str, tuple[ServerProcess, Path]], server: str, handlers: str
) -> None:
    front, missing = front_of(servers, server, handlers), f"/missing-{handlers}"

    assert front.call(new_xid(), payload='"retry"')[0] == 503
    with closing(front._replace(path=missing).send(b"", {}, "GET")):
        front.process.wait_for(f"Not Found: {missing}")

    assert f"Service Unavailable: {front.path}" not in front.process.output


@pytest.mark.one_case
def test_mounted_participant_repeats_the_expiry_of_a_reservation(front: Front) -> None:
    xid, before_s = new_xid(), now_us() / 1e6

    status, body = front.call(xid, payload='"reserve"')

    assert (status, body["ok"]) == (200, 7)
    assert before_s <= datetime.fromisoformat(body["expires_at"]).timestamp() - 600 < now_us() / 1e6
    assert front.call(xid, payload='"reserve"') == (status, body)


def test_mounted_handler_receives_the_call_but_no_context_of_a_request(front: Front) -> None:
    fields = {"attempt": 3, "decision": "cancel", "metadata": {"a": "é"}, "initiator": "shop"}
    body = body_of(new_xid(), "deliver", '"describe"', action="fees.note", kind="message", **fields)
    headers = signed(body, NEXT_SECRET) | {"traceparent": "00-ab-cd-01"}

    described = {**fields, "trace_parent": "00-ab-cd-01", "user": ""}
    assert answer(front.send(body, headers)) == (200, {"ok": described})


def test_mounted_handler_receives_the_exact_bytes_of_the_payload(front: Front) -> None:
    payload = f'{{"payload": [0.10000000000000000001, 1e400 , {"9" * 5000}], "}}":"\\u00e9é"}}'
    largest = json.dumps("x" * (PAYLOAD_BYTES_MAX - 2))

    with closing(front.send(body_of(new_xid(), payload=payload))) as connection:
        assert connection.getresponse().read() == f'{{"ok":{payload}}}'.encode()
    assert front.call(new_xid(), "cancel", largest) == (200, {"ok": None})


def test_mounted_participant_rejects_requests_that_are_not_calls(front: Front) -> None:
    xid = new_xid()
    body = body_of(xid)
    malformed = [
        *(b"", b"[]", b"{}", b"\xff", body[:-1], body + b"x", body_of(xid, payload='{"cents": 5')),
        *(body_of(xid, payload="NaN"), body_of(xid, payload="[" * 5000), body_of(xid, "undo")),
        *(body_of(xid, kind=None), body_of(xid, not_after="soon"), body_of(xid, branch_id=5)),
    ]
    too_long = {"content-length": str(CALL_BYTES_MAX + 1)}
    requests = [
        (405, body, signed(body), "GET"),
        (415, body, signed(body) | {"content-type": "text/plain"}),
        (401, body, JSON),
        (401, body, signed(body, "whsec_b3RoZXI=")),
        (401, body, signed(body, age_s=400)),
        (401, body, signed(body_of(xid, "cancel"))),
        # The other servers read the body. Uvicorn would reset the connection for the unread bytes.
        (413, b" " * (CALL_BYTES_MAX + 1) * (front.server != "fastapi"), JSON | too_long),
        *((400, each, signed(each)) for each in malformed),
    ]

    for status, *request in requests:
        got, fields = answer(front.send(*request))
        assert (got, list(fields)) == (status, ["detail"]), request
    assert front.effects(xid) == []
    assert front.call(xid) == (200, {"ok": None})
    front.process.wait_for("fees has rejected a request: invalid_signature: no signature")


@pytest.mark.one_case
def test_mounted_handler_continues_when_the_caller_disconnects(front: Front) -> None:
    xid, other = new_xid(), new_xid()
    with closing(front.send(body_of(xid, payload='"block"'))):
        front.process.wait_for(f"{xid} blocks")

    # The only worker is busy, and the web server still responds.
    waiting = [front.send(body_of(each, timeout_ms=100)) for each in (xid, other)]
    assert [answer(each)[0] for each in waiting] == [503, 429]
    front.release()

    assert front.call(xid, payload='"block"') == (200, {"ok": "block"})
    assert (front.effects(xid), front.effects(other)) == (["try"], [])
    assert front.process.output.count(f"{xid} blocks") == 1


def test_asgi_application_ends_an_endless_body(servers: Any) -> None:
    front = front_of(servers, "fastapi", "sync")
    head = b"POST /sync HTTP/1.1\r\nhost: a\r\ncontent-type: application/json\r\n"

    with socket.create_connection(("127.0.0.1", front.port), SECONDS_MAX) as sender:
        sender.sendall(head + b"transfer-encoding: chunked\r\n\r\n")
        with pytest.raises(ConnectionError):
            for _ in range(10_000):
                sender.sendall(b"10000\r\n" + b" " * 0x10000 + b"\r\n")


# The test of the example covers FastAPI with handlers that are not async.
@pytest.mark.one_case
@pytest.mark.parametrize(
    "front",
    soak_except(
        [("fastapi", "async"), ("flask", "sync"), ("django-wsgi", "sync"), ("django-asgi", "sync")],
        ("fastapi", "async"),
        ("django-wsgi", "sync"),
    ),
    ids=" ".join,
    indirect=True,
)
def test_mounted_participant_passes_the_conformance_suite(front: Front) -> None:
    url = f"http://127.0.0.1:{front.port}{front.path}"
    payloads = ("--payload", "5", "--refused-payload", '"refuse"')
    waivers = ("--waive", "probe", "--waive", "restart")
    command = [BIN / "trypact", "conformance", url, "fees.charge", *payloads, *waivers]

    run_tool(command, ROOT, {"TRYPACT_SIGNING_SECRET": SECRET})


@pytest.mark.one_case
def test_mounted_participant_rehearses_only_for_the_field_of_the_call(front: Front) -> None:
    xid = new_xid()

    rehearsed = {"error": "participant_error", "exception": "Rehearsed"}
    assert front.call(xid, rehearsal=True) == (500, rehearsed)
    assert front.effects(xid) == []
    assert front.call(xid, "try", '{"rehearsal": true}', metadata={"rehearsal": "true"})[0] == 200
    assert front.effects(xid) == ["try"]

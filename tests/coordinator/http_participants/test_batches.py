"""The batches that the HTTP transport forms, as a web service receives them."""

import asyncio
import json
from collections import defaultdict
from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiohttp import web
from msgspec.structs import replace
from standardwebhooks import Webhook
from structlog.testing import capture_logs
from trypact._shared.protocol import limits
from trypact_coordinator.core.events import Ok, Refused, Unknown
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import BranchSpec, Decision, Kind, Operation
from trypact_coordinator.journal.wall_clock import wall_clock_us
from trypact_coordinator.ports import Endpoint
from trypact_coordinator.transport import http
from trypact_coordinator.transport.by_scheme import TransportByScheme

from tests.support.http_participant import SECRET, Respond, Service, response
from tests.support.waiting import until

pytestmark = pytest.mark.long

HOUR_MS = 3_600_000
USE = BranchSpec("use", Kind.TCC, "limits.use")
JSON_SEQUENCE = "application/json-seq"


def call(xid: str, **fields: Any) -> Call:
    return replace(Call(xid, USE, Operation.TRY, 1, Decision.UNDECIDED, HOUR_MS, 0), **fields)


def records(*answers: object, status: int = 200, content_type: str = JSON_SEQUENCE) -> Respond:
    body = "".join(f"\x1e{json.dumps(answer)}\n" for answer in answers).encode()
    return response(status, body, content_type=content_type)


def own_result(xid: str) -> list[Ok]:
    return [Ok(json.dumps(xid).encode())]


class Site:
    """A transport, and a service whose batch handlers return the xid of each call.

    Attributes:
        requests: the calls of each request.
        answers: all that the transport has reported for each xid.
        held: the xids of the requests that wait for `release`.
    """

    def __init__(self, service: Service) -> None:
        service.gateway = self._respond
        self.transport = TransportByScheme(wall_clock_us)
        self.endpoint = Endpoint(service.url, (SECRET,))
        self.headers = {"trypact-batch": "any"}
        self.batch_response: Respond | None = None
        self.requests: list[list[dict[str, Any]]] = []
        self.answers: dict[str, list[object]] = defaultdict(list)
        self.held: list[list[str]] = []
        self.release = asyncio.Event()

    @property
    def xids(self) -> list[list[str]]:
        return sorted([each["xid"] for each in calls] for calls in self.requests)

    def send(self, *calls: Call) -> None:
        for each in calls:
            self.transport.send(each, self.endpoint, lambda c, a: self.answers[c.xid].append(a))

    async def run(self, *calls: Call) -> None:
        self.send(*calls)
        await until(lambda: all(each.xid in self.answers for each in calls))

    async def announce(self, **fields: Any) -> None:
        """Let the transport read the header of a handler."""
        await self.run(call("first", **fields))
        self.requests.clear()
        self.answers.clear()

    async def hold(self, *xids: str) -> None:
        self.held.append([*xids])
        self.send(*map(call, xids))
        await until(lambda: [*xids] in self.xids)

    async def _respond(self, request: web.Request) -> web.StreamResponse:
        body = await request.read()
        headers = {name.lower(): value for name, value in request.headers.items()}
        Webhook(SECRET).verify(body, headers, json_parse=False)
        calls = [json.loads(record) for record in body.split(b"\x1e") if record]
        xids = [each["xid"] for each in calls]
        self.requests.append(calls)
        if xids in self.held:
            await self.release.wait()
        if request.content_type != JSON_SEQUENCE:
            return web.json_response({"ok": xids[0]}, headers=self.headers)
        return await (self.batch_response or records(*({"ok": xid} for xid in xids)))(request)


@pytest.fixture
async def site(service: Service, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    """A site without time limits, so that a call which waits for one fails its test."""
    monkeypatch.setattr(limits, "HTTP_BATCH_MS_MAX", HOUR_MS)
    monkeypatch.setattr(limits, "HTTP_BATCH_WAIT_MS_MAX", HOUR_MS)
    started = Site(service)
    await started.announce()
    yield started
    await started.transport.close()


async def test_lone_call_is_sent_at_once_and_later_calls_form_the_next_batch(site: Site) -> None:
    await site.hold("a")
    site.send(call("b", trace_parent="00-b", metadata=(("order", "1"),)))
    await site.run(call("other", operation=Operation.CANCEL))
    site.send(call("c", trace_parent="00-c"))

    site.release.set()
    await until(lambda: len(site.answers) == 4)

    assert site.xids == [["a"], ["b", "c"], ["other"]]
    assert all(answers == own_result(xid) for xid, answers in site.answers.items())
    assert [each["trace_parent"] for each in site.requests[-1]] == ["00-b", "00-c"]
    assert {each["timeout_ms"] for each in site.requests[-1]} == {HOUR_MS // 4}


@pytest.mark.parametrize(
    "other",
    [
        {"branch": replace(USE, action="limits.other")},
        {"branch": replace(USE, kind=Kind.SAGA)},
        {"operation": Operation.CONFIRM},
        {"database": "other"},
        {"fence_id": "other"},
        {"metadata": (("tenant", "other"),)},
    ],
    ids=["action", "kind", "operation", "database", "fence", "metadata"],
)
async def test_calls_of_another_handler_or_database_neither_join_a_batch_nor_wait_for_it(
    site: Site, other: dict[str, Any]
) -> None:
    if "metadata" in other:
        site.headers["trypact-batch"] = "same-metadata"
    await site.announce(**other)
    await site.hold("a", "b")
    site.send(call("queued"))

    await site.run(call("c", **other), call("d", **other))

    assert site.xids == [["a", "b"], ["c", "d"]]


async def test_retries_replays_and_invalid_payloads_stay_out_of_a_batch(site: Site) -> None:
    invalid = call("invalid", branch=replace(USE, payload=b"\x1e"))

    await site.run(call("a"), call("c", attempt=2), call("d", is_replay=True), call("b"), invalid)

    assert site.xids == [["a", "b"], ["c"], ["d"]]
    assert [type(answer) for answer in site.answers["invalid"]] == [Unknown]


async def test_handler_gets_no_batch_after_a_response_without_the_header(site: Site) -> None:
    site.headers.clear()
    await site.announce()

    await site.run(call("a"), call("b"))

    assert site.xids == [["a"], ["b"]]


@pytest.mark.parametrize(
    ("payload_bytes", "sizes"),
    [
        (2, [2, limits.HTTP_BATCH_CALLS_MAX]),
        (limits.HTTP_BATCH_BYTES_MAX // 3, [1, 2, 2]),
        (limits.HTTP_BATCH_BYTES_MAX, [1, 1]),
    ],
)
async def test_batch_has_limits_for_its_calls_and_bytes(
    site: Site, payload_bytes: int, sizes: list[int]
) -> None:
    branch = replace(USE, payload=b'"%s"' % (b"x" * (payload_bytes - 2)))

    await site.run(*(call(str(number), branch=branch) for number in range(sum(sizes))))

    assert sorted(map(len, site.requests)) == sizes


async def test_batch_is_smaller_when_its_results_would_exceed_a_response(site: Site) -> None:
    xids = [letter * (limits.RESULT_BYTES_MAX // 3) for letter in "abcde"]
    await site.run(call(xids[0]))

    await site.run(*map(call, xids[1:]))

    assert sorted(map(len, site.requests)) == [1, 2, 2]


@pytest.mark.parametrize(
    "unusual",
    [None, {"ok": False}, {"pending": True}, {"error": "handler_failed"}, {"database": "a"}, 7],
    ids=str,
)
async def test_call_without_success_or_refusal_is_sent_alone(site: Site, unusual: object) -> None:
    site.batch_response = records({"ok": None}, unusual, {"refused": "no"})

    await site.run(call("a"), call("b"), call("c"))

    assert site.answers == {"a": [Ok()], "b": own_result("b"), "c": [Refused("no")]}
    assert [(each["attempt"], each["timeout_ms"]) for each in site.requests[1]] == [(1, HOUR_MS)]


async def drop_connection(request: web.Request) -> web.StreamResponse:
    assert request.transport is not None
    request.transport.abort()
    return web.Response()


NO = {"refused": "no"}
FAILED_BATCHES = {
    "too-few-answers": records(NO),
    "too-many-answers": records(NO, NO, NO),
    "other-status": records(NO, NO, status=500),
    "other-type": records(NO, NO, content_type="text/plain"),
    "single-answer": response(200, NO),
    "too-large": records({"ok": "x" * 4 * limits.RESULT_BYTES_MAX}, NO),
    "lost": drop_connection,
}


@pytest.mark.parametrize("name", FAILED_BATCHES)
async def test_calls_of_a_failed_batch_end_as_they_do_alone(site: Site, name: str) -> None:
    site.batch_response = FAILED_BATCHES[name]

    await site.run(call("a"), call("b"))

    assert site.xids == [["a"], ["a", "b"], ["b"]]
    assert site.answers == {"a": own_result("a"), "b": own_result("b")}


async def test_proxy_that_rejects_batches_is_logged_and_gets_single_calls(site: Site) -> None:
    site.batch_response = response(415, b"")

    with capture_logs() as logs:
        await site.run(call("a"), call("b"))
        await site.run(call("c"), call("d"))

    assert [(line["url"], line["status"]) for line in logs] == [(site.endpoint.address, 415)]
    assert site.xids == [["a"], ["a", "b"], ["b"], ["c"], ["d"]]


async def test_call_waits_for_a_hung_single_call_only_until_the_limit(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "HTTP_BATCH_WAIT_MS_MAX", 10)
    await site.hold("a")

    await site.run(call("c"))

    assert site.answers == {"c": own_result("c")}


@pytest.mark.parametrize("has_failed", [False, True])
async def test_burst_waits_for_the_previous_batch_and_for_its_single_calls(
    site: Site, has_failed: bool
) -> None:
    size = limits.HTTP_BATCH_CALLS_MAX
    xids = [f"x{number:03}" for number in range(3 * size)]
    site.held.append(xids[:1] if has_failed else xids[:size])
    site.batch_response = response(500, b"") if has_failed else None
    site.send(*map(call, xids))
    await until(lambda: len(site.requests) >= (1 + size if has_failed else 1))
    await site.run(call("other", operation=Operation.CANCEL))
    assert [each for each in site.xids if len(each) > 1] == [xids[:size]]

    site.batch_response = None
    site.release.set()
    await until(lambda: site.answers.keys() >= set(xids))

    assert site.xids[-2:] == [xids[size:-size], xids[-size:]]


async def test_call_leaves_the_queue_after_half_of_its_timeout(site: Site) -> None:
    xids = [f"x{number:03}" for number in range(limits.HTTP_BATCH_CALLS_MAX)]
    site.held.append(xids)
    site.send(*map(call, xids))

    await site.run(call("hurried", timeout_ms=100))

    assert [*site.answers] == ["hurried"]


async def test_batches_continue_when_the_connections_are_replaced(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http, "POOL_AGE_MAX_S", 0)
    site.endpoint = Endpoint(site.endpoint.address, (SECRET, SECRET))
    await site.announce()

    await site.run(call("a"), call("b"))

    assert site.xids == [["a", "b"]]


async def test_batch_ends_at_its_time_limit_and_the_next_batches_are_smaller(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "HTTP_BATCH_MS_MAX", 10)
    site.held.append([*"abcd"])
    await site.run(*map(call, "abcd"))
    monkeypatch.setattr(limits, "HTTP_BATCH_MS_MAX", HOUR_MS)

    await site.run(*map(call, "efgh"))
    await site.run(*map(call, "ijkl"))

    assert all(answers == own_result(xid) for xid, answers in site.answers.items())
    assert [*"efgh"] not in site.xids
    assert [*"ijkl"] in site.xids


async def test_batches_resume_after_an_answer_that_fills_a_response(site: Site) -> None:
    await site.run(call("x" * (limits.RESULT_BYTES_MAX - 2)))
    await site.hold("a")
    await site.run(call("b"))

    await site.run(call("c"), call("d"))

    assert ["c", "d"] in site.xids


async def test_close_answers_each_queued_or_batched_call_once(site: Site) -> None:
    await site.hold("a", "b")
    site.send(call("c"))

    await site.transport.close()

    assert [[*map(type, site.answers[xid])] for xid in "abc"] == [[Unknown]] * 3


async def test_disconnect_answers_each_queued_or_batched_call_once(site: Site) -> None:
    await site.hold("a", "b")
    site.send(call("c"))

    site.transport.disconnect(site.endpoint)
    await site.run(call("d"))
    await site.transport.close()

    assert [[*map(type, site.answers[xid])] for xid in "abc"] == [[Unknown]] * 3
    assert site.xids == [["a", "b"], ["d"]]

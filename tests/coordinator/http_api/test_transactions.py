"""Transactions over HTTP, as docs/reference/http.md specifies them."""

import asyncio
import cProfile
from base64 import b64encode
from itertools import groupby
from typing import Any
from urllib.parse import quote

import httpx
import pytest
import trypact
import yaml
from trypact._shared.protocol.limits import ACTION_HALF_BYTES_MAX, RUN_ID_BYTES_MAX
from trypact.contrib.http import status_of
from trypact.v1 import initiator_pb2
from trypact_coordinator.core import errors as core_errors
from trypact_coordinator.core.comparison import comparable
from trypact_coordinator.core.errors import UnknownTransaction
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.server import errors
from trypact_coordinator.server.forwarding import Forwarder
from trypact_coordinator.server.http_api import exchange
from trypact_coordinator.server.http_api.responses import problem_of

from tests.support.harness import (
    Harness,
    branch,
    hold_journal,
    registration,
    run_harness,
)
from tests.support.http_api import JSON, ORDER, RESERVE, problem, serve_http
from tests.support.repository import ROOT
from tests.support.scripted_participant import fails, ok, pends, refuses, retries
from tests.support.shared_store import SharedStore
from tests.support.waiting import until

SOON = {"prefer": "wait=1"}


def calls(harness: Harness) -> list[tuple[str, str]]:
    return [(name, request.call.branch_id) for name, request in harness.participant.calls]


async def test_one_shot_transaction_is_confirmed_once(
    harness: Harness, http: httpx.AsyncClient
) -> None:
    harness.participant.on("reserve", "Try", ok(b'{"cents":10}'))
    trace = f"00-{'a' * 32}-{'b' * 16}-01"
    body = {**ORDER, "metadata": {"tenant": "acme"}, "labels": None}

    first = await http.put("t-1", json=body, headers={"traceparent": trace})
    again = await http.put("t-1", json=body, headers={"traceparent": "invalid" * 20})

    assert (first.status_code, first.headers["content-type"]) == (200, "application/json")
    reserve = {"id": "reserve", "kind": "tcc", **RESERVE, "state": "confirmed", "reason": ""}
    assert first.json() == {
        "xid": "t-1",
        "name": "order",
        "state": "confirmed",
        "decision": "confirm",
        "reason": "",
        "refused_branch_id": "",
        "failed_branch_id": "",
        "branches": [{**reserve, "result": {"cents": 10}}],
    }
    assert again.json() == (await http.get("t-1")).json() == first.json()
    assert calls(harness) == [("Try", "reserve"), ("Confirm", "reserve")]
    call = harness.participant.calls[0][1].call
    assert (call.trace_parent, dict(call.metadata)) == (trace, {"tenant": "acme"})


async def test_request_repeats_one_of_the_python_sdk(
    harness: Harness, http: httpx.AsyncClient
) -> None:
    payload = {"b": [0.1, 2**70, 1e22, None], "a": "é\n\0😀"}
    branches = [trypact.tcc("inventory.reserve", payload), trypact.tcc("inventory.reserve")]
    async with trypact.Client(harness.server.address) as client:
        await client.execute("order", branches, xid="t-1")
    written = f'{{"b": [1.0e-1, {2**70}, 10E21, null], "a": "\\u00e9\\u000a\\u0000\\ud83d\\ude00"}}'
    first = f'{{"payload": {written}, "action": "inventory.reserve"}}'
    body = f'{{"name": "order", "branches": [{first}, {{"action": "inventory.reserve"}}]}}'

    response = await http.put("t-1", content=body, headers=JSON)

    assert [each["id"] for each in response.json()["branches"]] == ["reserve", "reserve-2"]
    assert len(calls(harness)) == 4


async def test_branch_with_begin_starts_its_transaction_in_the_same_record(
    harness: Harness, http: httpx.AsyncClient
) -> None:
    _, token = await harness.coordinator.tokens.create("shop", ["initiator"], "test")
    trace = f"00-{'a' * 32}-{'b' * 16}-01"
    http.headers.update({"authorization": f"Bearer {token}", "traceparent": trace})
    begin = {"name": "order", "timeout_ms": 90_000, "labels": {"a": "b"}, "metadata": {"c": "d"}}
    body = {**RESERVE, "begin": begin}

    first = (await http.put("t/branches/b", json=body)).json()

    assert harness.coordinator.stats.batch_records.count == 1
    call = harness.participant.calls[0][1].call
    assert (call.trace_parent, dict(call.metadata)) == (trace, {"c": "d"})
    assert first == {"result": None, "secret": (await http.put("t", json=begin)).json()["secret"]}
    assert (await http.put("t/branches/b", json=body)).json() == first
    assert (await http.put("t/branches/c", json=RESERVE)).json() == {"result": None}


async def test_block_with_begin_reads_the_journal_only_to_describe_a_refusal(
    harness: Harness, http: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    journal = harness.coordinator.writer._journal
    load = journal.load
    loaded: list[str] = []

    async def record_and_load(xid: str) -> object:
        loaded.append(xid)
        return await load(xid)

    monkeypatch.setattr(journal, "load", record_and_load)
    harness.participant.on("no", "Try", refuses("sold_out"))
    first = {**RESERVE, "begin": {"name": "order"}}

    await http.put("confirmed/branches/a", json=first)
    await http.put("confirmed/branches/b", json=RESERVE)
    committed = await http.post("confirmed/commit", json={"branches": ["a", "b"]})
    refused = await http.put("refused/branches/no", json=first)

    assert (committed.status_code, problem(refused)) == (200, (409, "BRANCH_REFUSED"))
    assert loaded in ([], ["refused"])


async def test_branch_is_not_added_when_its_begin_is_rejected(
    harness: Harness, http: httpx.AsyncClient
) -> None:
    await http.put("t", json={"name": "order"})

    other = await http.put("t/branches/b", json={**RESERVE, "begin": {"name": "refund"}})
    unnamed = await http.put("t/branches/b", json={**RESERVE, "begin": {}})
    joined = {**RESERVE, "call_id": "c", "begin": {"name": "order"}}

    assert problem(other) == (422, "XID_CONFLICT")
    assert unnamed.json()["detail"].startswith("begin.name is required")
    assert problem(await http.put("new/branches/c%2Fb", json=joined)) == (400, "INVALID_ARGUMENT")
    assert calls(harness) == []


@pytest.mark.parametrize("started_by", ["branch", "begin", "request"])
async def test_interactive_transaction_can_be_repeated(
    harness: Harness, http: httpx.AsyncClient, started_by: str
) -> None:
    harness.participant.on("fee", "Try", ok(b'{"cents":10}'))
    commit = {"branches": ["fee", "stock"], "deliveries": [{"action": "inventory.tell"}]}
    begin = {"name": "order", "metadata": {"a": "b"}}
    body = {**RESERVE, "begin": begin if started_by == "begin" else None}

    for _ in range(2):
        if started_by == "request":
            begun = await http.put("t-2", json=begin)
            assert begun.status_code == 200
        ids = ("fee", "stock", "fee")
        tried = await asyncio.gather(*(http.put(f"t-2/branches/{i}", json=body) for i in ids))
        committed = await http.post("t-2/commit", json=commit)

        assert [each.json()["result"] for each in tried] == [{"cents": 10}, None, {"cents": 10}]
        assert (committed.status_code, committed.json()["state"]) == (200, "confirmed")
    assert committed.json()["name"] == ("interactive" if started_by == "branch" else "order")
    assert calls(harness).count(("Try", "fee")) == 1
    assert problem(await http.post("t-2/rollback")) == (409, "ALREADY_CONFIRMED")
    other = await http.put("t-2/branches/fee", json={**RESERVE, "payload": 1})
    assert problem(other) == (422, "BRANCH_CONFLICT")


async def test_commit_covers_only_listed_and_ended_calls(http: httpx.AsyncClient) -> None:
    joined = {**RESERVE, "call_id": "c"}
    end = {"branches": ["c/b"], "caller_run_id": "order"}
    commit = {"branches": [], "calls": ["c"], "run_id": "order"}
    unknown = await http.put("t/branches/c%2Fb", json=joined)
    assert problem(unknown) == problem(await http.get("t")) == (404, "UNKNOWN_TRANSACTION")

    await http.put("t", json={"name": "order"})
    assert (await http.put("t/branches/c%2Fb", json=joined)).status_code == 200
    assert problem(await http.post("t/commit", json=commit)) == (409, "CALL_NOT_JOINED")
    assert problem(await http.post("t/calls/c/end", json={})) == (400, "INVALID_ARGUMENT")
    assert (await http.post("t/calls/c/end", json=end)).json() == {"ended": True}
    assert problem(await http.post("t/commit", json={"branches": []})) == (422, "XID_CONFLICT")
    assert (await http.post("t/commit", json=commit)).json()["state"] == "confirmed"


@pytest.mark.parametrize("path", ["t/commit", "t/calls/c/end"])
async def test_coordinator_cancels_a_run_that_lacks_a_required_participant(
    http: httpx.AsyncClient, path: str
) -> None:
    await http.put("t/branches/c%2Fb", json=RESERVE)
    run = {"branches": ["c/b"]}
    assert (
        (await http.post(path, json=run | {"calls": ["d"]})).json()["detail"].startswith("run_id")
    )
    too_long = "a" * (ACTION_HALF_BYTES_MAX + 1)
    for name in "", "account.", ".pay", "account.Pay", "a.b.c", too_long, f"a.{too_long}":
        invalid = await http.post(path, json=run | {"requires": [name]})
        assert invalid.json()["detail"].startswith("requires"), name

    rejected = await http.post(path, json=run | {"requires": ["coupon", "account.pay"]})

    assert problem(rejected) == (409, "PARTICIPANT_MISSING")
    assert (
        "requires the action 'account.pay' and the participant 'coupon'"
        in rejected.json()["detail"]
    )
    assert (await http.get("t")).json()["decision"] == "cancel"


async def test_commit_needs_a_receipt_for_its_run_whose_id_is_limited(
    http: httpx.AsyncClient,
) -> None:
    longest = "r" * RUN_ID_BYTES_MAX
    end = {"branches": [], "run_id": "service", "caller_run_id": longest}
    commit = {"branches": [], "calls": ["c"], "run_id": longest}
    await http.put("t", json={"name": "order"})
    for path, body, field in [
        ("t/calls/c/end", end, "run_id"),
        ("t/calls/c/end", end, "caller_run_id"),
        ("t/commit", commit, "run_id"),
    ]:
        for invalid in (longest + "r", "two words"):
            rejected = await http.post(path, json=body | {field: invalid})
            assert rejected.status_code == 400
            assert rejected.json()["detail"].startswith(field)

    assert problem(await http.post("t/commit", json=commit)) == (409, "CALL_NOT_JOINED")
    assert (await http.post("t/calls/c/end", json=end)).status_code == 200
    other_run = commit | {"run_id": "other"}
    assert problem(await http.post("t/commit", json=other_run)) == (409, "CALL_NOT_JOINED")
    assert (await http.post("t/commit", json=commit)).json()["state"] == "confirmed"
    assert problem(await http.post("t/commit", json=other_run)) == (410, "ALREADY_CONFIRMED")


async def test_steps_of_http_and_joined_calls_are_compensated_in_reverse_order(
    harness: Harness, http: httpx.AsyncClient
) -> None:
    steps = ["first", "Sell/second", "third", "Ship/fourth"]
    async with trypact.Client(harness.server.address) as client:
        for step in steps:
            # Concurrent compensations would all start before any of them is retried.
            harness.participant.on(step, "Cancel", retries(1), ok())
            call, _, name = step.rpartition("/")
            if call:
                async with client.joined((("trypact-xid", "t"), ("trypact-call", call))) as tx:
                    await tx.try_("inventory.reserve", kind="saga", id=name)
            else:
                added = await http.put(f"t/branches/{name}", json={**RESERVE, "kind": "saga"})
                assert added.status_code == 200
        await http.post("t/rollback")
        assert (await client.wait("t")).cancelled

    cancels = [step for operation, step in calls(harness) if operation == "Cancel"]
    assert [step for step, _ in groupby(cancels)] == steps[::-1]


async def test_branch_joins_a_transaction_that_starts_after_its_lookup(
    harness: Harness, http: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    journal = harness.coordinator.writer._journal
    load = journal.load

    async def load_and_begin(xid: str) -> object:
        monkeypatch.setattr(journal, "load", load)
        found = await load(xid)
        await harness.begin(xid, name="order")
        # A load that began earlier does not find the transaction.
        raise UnknownTransaction if found is None else AssertionError

    monkeypatch.setattr(journal, "load", load_and_begin)

    assert (await http.put("t/branches/b", json=RESERVE)).json() == {"result": None}
    assert (await http.get("t")).json()["name"] == "order"


async def test_rollback_cancels_even_an_unknown_xid(
    harness: Harness, http: httpx.AsyncClient
) -> None:
    await http.put("known/branches/b", json=RESERVE)

    for xid in ("known", "unknown"):
        response = await http.post(f"{xid}/rollback?until=settled")
        assert (response.status_code, response.json()["state"]) == (200, "cancelled")
        for late in (
            await http.put(f"{xid}/branches/late", json=RESERVE),
            await http.post(f"{xid}/commit", json={"branches": ["b"]}),
        ):
            assert problem(late) == (409, "TRANSACTION_CANCELLED")
            assert late.json()["transaction"]["xid"] == xid
    assert calls(harness) == [("Try", "b"), ("Cancel", "b")]


async def test_refused_branch_is_the_error_of_all_later_requests(
    harness: Harness, http: httpx.AsyncClient
) -> None:
    harness.participant.on("b", "Try", refuses("out_of_stock"))

    for response in (
        await http.put("t/branches/b", json=RESERVE),
        await http.put("t/branches/b", json=RESERVE),
        await http.put("t/branches/c", json=RESERVE),
        await http.post("t/commit", json={"branches": ["b"]}),
    ):
        assert problem(response) == (409, "BRANCH_REFUSED")
        body = response.json()
        assert (body["reason"], body["transaction"]["refused_branch_id"]) == ("out_of_stock", "b")


async def test_statuses_distinguish_a_refusal_a_failure_and_an_overload() -> None:
    settings = RuntimeSettings(max_active_transactions=1, heartbeat_timeout_ms=600_000)
    async with (
        run_harness(settings=settings) as harness,
        serve_http(harness) as http,
    ):

        async def code_of(xid: str, branch_id: str) -> tuple[int, str]:
            body = {"name": "order", "branches": [{**RESERVE, "id": branch_id}]}
            response = await http.put(f"{xid}?until=settled", json=body)
            assert "retry-after" not in response.headers
            await until(lambda: not len(harness.coordinator))
            return problem(response)

        harness.participant.on("refuses", "Try", refuses("no"))
        harness.participant.on("fails", "Try", fails("broken"))
        assert await code_of("1", "refuses") == (409, "BRANCH_REFUSED")
        assert await code_of("2", "fails") == (503, "TRANSACTION_FAILED")
        assert await code_of("1", "other") == (422, "XID_CONFLICT")

        harness.participant.hold("b", "Try")
        await harness.execute(branch(), wait_until=3)
        overloaded = await http.put("3", json=ORDER)
        assert problem(overloaded) == (429, "OVERLOADED")
        assert overloaded.headers["retry-after"] == "1"


@pytest.mark.parametrize(
    "name", ["AlreadyConfirmed", "CallNotJoined", "ParticipantMissing", "ParticipantUnavailable"]
)
def test_status_of_an_error_agrees_with_that_of_the_sdk(name: str) -> None:
    response = problem_of(errors.status_of(getattr(core_errors, name)())).response()
    expected = status_of(getattr(trypact.errors, name)("a test"))
    assert response.status == expected.status
    assert (b"retry-after" in dict(response.headers)) == bool(expected.headers)


@pytest.mark.real_time
async def test_request_returns_202_while_its_transaction_is_open(
    harness: Harness, http: httpx.AsyncClient
) -> None:
    tried = harness.participant.hold("reserve", "Try")
    confirmed = harness.participant.hold("reserve", "Confirm")

    waited = await asyncio.gather(
        http.put("t", json=ORDER, headers=SOON),
        http.put("t?until=begun", json=ORDER),
        http.put("i/branches/reserve", json=RESERVE, headers=SOON),
    )
    assert [(each.status_code, each.json()["state"]) for each in waited] == [(202, "trying")] * 3
    tried.set()
    decided = await http.put("t?until=decided", json=ORDER)
    assert (decided.status_code, decided.json()["state"]) == (200, "confirming")
    confirmed.set()
    assert (await http.put("t", json=ORDER)).json()["state"] == "confirmed"


async def test_outcome_is_unknown_while_the_journal_hangs(
    harness: Harness, http: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    gate = hold_journal(harness, monkeypatch)
    with monkeypatch.context() as patch:
        patch.setattr(exchange, "WAIT_TIMEOUT_S", 0.05)
        patch.setattr(exchange, "STATE_TIMEOUT_S", 0.05)
        responses = await asyncio.gather(
            http.put("1", json=ORDER),
            http.put("2", json={"name": "order"}),
            http.put("3/branches/b", json=RESERVE),
            http.post("4/rollback"),
        )
    gate.set()

    assert [(each.status_code, each.headers["retry-after"]) for each in responses] == [
        (503, "1")
    ] * 4
    assert (await http.put("1", json=ORDER)).status_code == 200


async def test_delayed_message_is_cancelled(http: httpx.AsyncClient) -> None:
    timer = {"id": "timer", "kind": "message", "action": "inventory.tell", "delay_ms": 3_600_000}
    assert (await http.put("17", json={"name": "order", "branches": [timer]})).status_code == 200

    assert (await http.post("17/branches/timer/cancel")).json() == {"cancelled": True}
    assert (await http.get("17")).json()["branches"][0]["state"] == "not_needed"


async def test_report_completes_a_pending_try(harness: Harness, http: httpx.AsyncClient) -> None:
    harness.participant.on("reserve", "Try", pends())
    for xid in ("ok", "refused"):
        await http.put(f"{xid}?until=begun", json=ORDER)
    done = {"operation": "try", "ok": {"b": 1, "a": 2}, "expires_at": "2999-01-01T00:00:00Z"}

    report = await http.post("ok/branches/reserve/report", json=done)
    await http.post("refused/branches/reserve/report", json={"operation": "try", "refused": "no"})

    assert report.json() == {"decision": "confirm", "accepted": True}
    assert '"result":{"a":2,"b":1}' in (await http.put("ok", json=ORDER)).text
    assert problem(await http.put("refused", json=ORDER)) == (409, "BRANCH_REFUSED")
    assert not (await http.post("ok/branches/reserve/report", json=done)).json()["accepted"]


async def test_result_that_is_not_json_is_returned_in_base64(
    harness: Harness, http: httpx.AsyncClient
) -> None:
    results = (b"\x00\xff", b'"\xff"', b'1,"state":"x"', b"[" * 60_000, b" ")
    for number, result in enumerate(results):
        harness.participant.on(f"b{number}", "Try", ok(result))
        response = await http.put(f"t/branches/b{number}", json=RESERVE)
        assert response.json() == {"result": None, "result_base64": b64encode(result).decode()}


async def test_ids_in_the_path_may_have_any_visible_character(http: httpx.AsyncClient) -> None:
    for id_ in ("a/b", "a/commit", "100%", "%2F", "a?b#c", "a+b", ".", "..", "commit", '"\\{}'):
        escaped = quote(id_, safe="").replace(".", "%2E")
        await http.put(f"{escaped}/branches/{escaped}", json=RESERVE)
        body = (await http.post(f"{escaped}/commit", json={"branches": [id_]})).json()
        assert (body["xid"], body["branches"][0]["id"], body["state"]) == (id_, id_, "confirmed")


async def test_request_is_forwarded_to_the_driving_coordinator() -> None:
    store = SharedStore()
    async with (
        run_harness(store, name="driving") as driving,
        run_harness(store, name="other", registers=False) as other,
        serve_http(other) as http,
    ):
        driving.participant.on("c", "Try", ok(b"7"))
        await driving.begin("t")

        assert (await http.put("t/branches/c", json=RESERVE)).json() == {"result": 7}
        assert problem(await http.post("t/commit", json={"branches": []})) == (422, "XID_CONFLICT")
        assert (await http.post("t/commit", json={"branches": ["c"]})).status_code == 200
        assert other.coordinator.stats.batch_records.count == 0


async def test_forwarded_start_matches_a_repetition_in_another_notation(
    harness: Harness, http: httpx.AsyncClient
) -> None:
    begin = initiator_pb2.Begin(xid="t", name="order")
    start = initiator_pb2.ExecuteRequest(
        begin=begin, branches=[branch("reserve", payload=b"19.90")]
    )
    forwarder, context = Forwarder(), exchange.Exchange(harness.server, {}, "-", 0, None)
    held = core_errors.HeldElsewhere(harness.server.address, is_new=True)
    await forwarder.forward("/trypact.v1.TransactionService/Execute", start, held, context)
    await forwarder.close()

    repeated = {"name": "order", "branches": [{**RESERVE, "payload": 19.9}]}
    assert (await http.put("t", json=repeated)).status_code == 200


async def test_requests_over_grpc_are_compared_without_converting_numbers(harness: Harness) -> None:
    await harness.begin("interactive")
    with cProfile.Profile() as profile:
        for timeout_ms in (60_000, 50_000):
            await harness.execute(branch("b", payload=b"19.90"), timeout_ms=timeout_ms)
            await harness.try_(branch("b", payload=b"19.90"), "interactive")

    assert comparable.__code__ not in [entry.code for entry in profile.getstats()]


async def test_report_is_rejected_when_ok_is_false(http: httpx.AsyncClient) -> None:
    for operation in ("try", "confirm", "cancel", "deliver"):
        report = {"operation": operation, "ok": False}
        response = await http.post("t/branches/b/report", json=report)

        assert problem(response) == (400, "INVALID_ARGUMENT")
        assert "to refuse" in response.text


async def test_report_is_rejected_unless_it_has_one_answer(http: httpx.AsyncClient) -> None:
    for fields in ({}, {"ok": 1, "refused": ""}, {"ok": 1, "failed": True}, {"expires_at": "soon"}):
        response = await http.post("t/branches/b/report", json={"operation": "try", **fields})
        assert problem(response) == (400, "INVALID_ARGUMENT")


@pytest.mark.long
async def test_examples_of_the_openapi_file_succeed(
    harness: Harness, http: httpx.AsyncClient
) -> None:
    for name, verb in (("wallet", "debit"), ("fees", "charge")):
        registered = registration(harness.participant.endpoint, name)
        registered.actions[0].verb = verb
        await harness.registry.Register(registered)
    harness.participant.on("fee", "Try", ok(b'{"cents":10}'))
    paths = yaml.safe_load((ROOT / "proto/openapi.yaml").read_text())["paths"]

    async def send(method: str, xid: str, path: str) -> Any:
        described = paths[f"/v1/transactions/{{xid}}{path}"][method]
        body = described["requestBody"]["content"]["application/json"]["example"]
        return (await http.request(method, xid + path.format(branch_id="fee"), json=body)).json()

    assert (await send("put", "t-1", ""))["state"] == "confirmed"
    assert await send("put", "t-2", "/branches/{branch_id}") == {"result": {"cents": 10}}
    assert (await send("post", "t-2", "/commit"))["state"] == "confirmed"

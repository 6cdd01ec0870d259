"""The scenarios of the table "Initiators", for each implementation, judged by the user's rows."""

import json
import re
import shlex
from collections.abc import Callable, Iterator
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from tests.sdk.languages.abilities.initiators import (
    FAIL,
    FAIL_WITH_200,
    NOT_JOIN,
    Initiator,
    Step,
    System,
    call,
    cancelling,
    charge,
    ignoring,
    order,
    pay,
    requiring,
    run_system,
    script,
    send,
    starting,
)
from tests.sdk.languages.abilities.table import read_table
from tests.support.language_services import TOOL_SECONDS_MAX
from tests.support.servers.process import free_address
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(TOOL_SECONDS_MAX)]

Scenario = Callable[[System, Initiator], None]

TRACE_PARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
BOTH_REMEDIES = "in the called service, or make the call outside of the transaction"
KEYS = Path(__file__).parents[1] / "keys.json"
SCENARIOS: dict[str, Scenario] = {}


def ability(name: str) -> Callable[[Scenario], Scenario]:
    return lambda scenario: SCENARIOS.setdefault(name, scenario)


@pytest.fixture
def system(tmp_path: Path, postgres_url: str) -> Iterator[System]:
    with run_system(tmp_path, postgres_url) as running:
        yield running


def check(initiator: Initiator, body: Any, response: Any, rows: dict[str, str]) -> None:
    """Run a script. `response` is its results, or a part of its error."""
    actual = initiator.run(body)
    if isinstance(response, str):
        assert isinstance(actual, str), body
        assert response in actual, body
    else:
        assert actual == response, body
    assert initiator.system.rows(body["key"], len(rows)) == rows, body


def peer_of(service: Initiator) -> str:
    """Return the address at which the peer joins, in the protocol of the service."""
    return service.system.peer.grpc if service.is_grpc else service.system.peer.join


@ability("one-shot transactions")
def one_shot(system: System, service: Initiator) -> None:
    branches = [pay(kind="tcc")["branch"], send()["branch"]]
    check(service, script(branches=branches), [], {"pay": "confirm", "note": "confirm"})
    check(service, script(branches=[pay(-1, kind="tcc")["branch"]]), "no_money", {})


@ability("an order that is paid later returns before its payment")
def paid_later(system: System, service: Initiator) -> None:
    hold, last = (
        pay(7, kind="tcc")["branch"],
        pay(id="last", kind="tcc", after=["charge"])["branch"],
    )
    placed = starting(hold, charge(after=["pay"]), last)
    for _ in range(2):
        assert service.run(placed) == ["undecided", "trying", 7]
    for unfinished in "charge", "last":
        assert service.run(placed | {"read": unfinished}) == ["undecided", "trying", None]
    system.complete(placed["key"], "charge", "try")
    check(service, placed, ["confirm", "confirmed", 7], {"pay": "confirm", "last": "confirm"})
    check(service, starting(hold), ["confirm", "confirmed", 7], {"pay": "confirm"})
    sold_out = starting(pay(-1, kind="tcc")["branch"], charge(after=["pay"]))
    for _ in range(2):
        check(service, sold_out, "no_money", {})


@ability("`cancel` withdraws an undecided transaction")
def withdrawal(system: System, service: Initiator) -> None:
    hold, undecided = pay(kind="tcc")["branch"], ["undecided", "trying", 5]
    placed = starting(hold, charge(after=["pay"]))
    assert service.run(placed) == undecided
    assert "NOT_ALLOWED" in system.peer.run(cancelling(placed["key"]))
    foreign = starting(hold, charge(after=["pay"]))
    assert system.peer.run(foreign) == undecided
    assert "NOT_ALLOWED" in service.run(cancelling(foreign["key"]))
    assert system.peer.run({"get": foreign["key"]})[0] == "undecided"
    for reason in "withdrawn", "too long " * 1000:
        assert service.run(cancelling(placed["key"], reason)) == ["cancel", "withdrawn"]
    check(service, placed, "withdrawn", {"pay": "cancel"})

    overtaken = starting(hold)
    assert service.run(cancelling(overtaken["key"]))[0] == "cancel"
    code = "ALREADY_CANCELLED" if service.column.startswith("Python") else "TRANSACTION_CANCELLED"
    check(service, overtaken, code, {})

    paid = starting(hold)
    assert service.run(paid)[0] == "confirm"
    assert "ALREADY_CONFIRMED" in service.run(cancelling(paid["key"]))
    pivoted = starting(hold, charge(pivot=True, after=["pay"]))
    assert service.run(pivoted) == undecided
    assert "PIVOT_SENT" in service.run(cancelling(pivoted["key"]))
    check_cancel_of_attempts(system, service)


def check_cancel_of_attempts(system: System, service: Initiator) -> None:
    order = script(pay())
    key = order["key"]
    for xid in key, f"{key}~2", f"{key}~4":
        assert service.run(cancelling(xid))[0] == "cancel"
    for _ in range(2):
        assert service.run(order) == [5]
    assert system.rows(f"{key}~3") == {"pay": "confirm"}
    assert system.rows(f"{key}~5") == {}
    for xid in key, f"{key}~2":
        error = service.run(cancelling(xid))
        assert "ALREADY_CONFIRMED" in error
        assert f"{xid} is cancelled, but its later attempt {key}~3 is confirmed" in error

    unpaid = starting(pay(kind="tcc")["branch"], charge(after=["pay"]))
    key = unpaid["key"]
    assert service.run(cancelling(key))[0] == "cancel"
    assert service.run(unpaid | {"key": f"{key}~2"})[0] == "undecided"
    error = service.run(cancelling(key))
    assert "NOT_DECIDED" in error
    assert f"its later attempt {key}~2 is undecided" in error
    for xid in f"{key}~2", key, key.ljust(128, "x"):
        assert service.run(cancelling(xid))[0] == "cancel"


@ability("interactive transactions, which roll back after an error")
def interactive(system: System, service: Initiator) -> None:
    check(service, script(pay(1), pay(2, id="b")), [1, 2], {"pay": "confirm", "b": "confirm"})
    check(service, script(pay(), FAIL), "has failed", {"pay": "cancel"})
    check(service, script(pay(), pay(-1, id="b")), "no_money", {"pay": "cancel"})
    check(service, script(pay(), send("wallet.missing")), "missing", {"pay": "cancel"})
    rejected = ignoring(pay(action="wallet.missing"))
    check(service, script(pay(), rejected), "cannot commit", {"pay": "cancel"})


@ability("a retried run has no second effect, and a new attempt follows a Cancel")
def repeated(system: System, service: Initiator) -> None:
    first = script(pay(-1))
    for _ in range(2):
        check(service, first, "no_money", {})
    for _ in range(2):
        assert service.run({**first, "steps": [pay()]}) == [5]
    assert system.rows(first["key"] + "~3") == {"pay": "confirm"}
    assert system.rows(first["key"] + "~4") == {}
    assert "xid of an attempt" in service.run(script(pay()) | {"key": first["key"] + "~2"})


@ability("an idempotency key has several parts, none of which may be blank")
def keys(system: System, service: Initiator) -> None:
    vectors, paid = json.loads(KEYS.read_text()), pay(kind="tcc")["branch"]
    for valid in vectors["valid"]:
        for way in "execute", "get":
            assert service.keyed(way, valid["parts"], paid) == (200, valid["xid"]), way
    for invalid in vectors["invalid"]:
        for way in "execute", "start", "run", "cancel":
            assert service.keyed(way, invalid["parts"], paid)[0] == 400, invalid
    assert service.keyed("execute", ["both"], paid, xid="both")[0] in (400, 500, 503)

    unpaid = paid, charge(after=["pay"])
    _, xid = service.keyed("start", ["ann-marie", "1"], *unpaid)
    assert service.keyed("cancel", ["ann", "marie-1"]) == (200, "ann-marie-1")
    assert service.run({"get": xid})[0] == "undecided"
    assert service.keyed("cancel", ["ann-marie", "1"]) == (200, xid)
    assert service.keyed("start", ["ann-marie", "1"], *unpaid)[0] == 409

    for way in "execute", "run":
        assert service.keyed(way, [way, "1"], pay(-1, kind="tcc")["branch"]) == (409, "no_money")
        for _ in range(2):
            assert service.keyed(way, [way, "1"], paid) == (200, f"{way}-1~2")


@ability("an error has the same HTTP status in each language")
def statuses(system: System, service: Initiator) -> None:
    def expect(status: int, reason: str, way: str, key: list[str], *branches: object) -> None:
        actual_status, actual_reason = service.keyed(way, key, *branches)
        assert actual_status == status, (way, key, actual_reason)
        # Python has short texts instead of these words.
        assert actual_reason == reason or service.column.startswith("Python")

    paid = pay(kind="tcc")["branch"]
    expect(200, "paid", "execute", ["paid"], paid)
    expect(422, "key_reused", "execute", ["paid"], paid | {"payload": 6})
    expect(400, "invalid_request", "execute", [""], paid)
    expect(409, "too_late", "cancel", ["paid"])
    expect(200, "pivoted", "start", ["pivoted"], charge(pivot=True))
    expect(409, "too_late", "cancel", ["pivoted"])

    expect(200, "unpaid", "start", ["unpaid"], charge())
    for way in "extend", "cancel":
        expect(200, "unpaid", way, ["unpaid"])
    expect(409, "cancelled", "extend", ["unpaid"])
    for way in "get", "extend":
        expect(404, "not_found", way, ["unknown"])

    # The texts of handlers are not for the buyer, and an unknown action is the service's bug.
    expect(409, "ineligible", "execute", ["blocked"], paid | {"id": "blocked"})
    expect(409, "cancelled", "execute", ["failed"], paid | {"payload": "5"})
    expect(503, "retry", "execute", ["misspelt"], paid | {"action": "wallet.py"})


@ability("a new attempt waits for the Cancels of the previous attempt")
def attempts_in_turn(system: System, service: Initiator) -> None:
    # The wallet has one seat, and postpones its first Cancel.
    declined = script(pay(id="seat"), pay(-1))
    assert "no_money" in service.run(declined)
    assert service.run({**declined, "steps": [pay(id="seat")]}) == [5]
    assert system.rows(declined["key"] + "~2") == {"seat": "confirm"}

    stuck = script(pay(id="stuck"), pay(-1))
    stuck["key"] = f"-$(id)'{stuck['key']}"
    assert "no_money" in service.run(stuck)
    error = service.run({**stuck, "steps": [pay()]})
    assert "PARTICIPANT_UNAVAILABLE" in error
    assert f"the previous attempt {stuck['key']} is still being cancelled" in error
    *_, suggested, _ = error.split("`")
    assert shlex.split(suggested) == ["trypact", "tx", "explain", "--", stuck["key"]]
    assert system.rows(stuck["key"].replace("'", "''") + "~2") == {}
    assert service.run(cancelling(stuck["key"] + "~2"))[0] == "cancel"
    error = service.run({**stuck, "steps": [pay()]})
    assert f"the previous attempt {stuck['key']} is still being cancelled" in error

    refunded = script(
        branches=[charge(id="refund"), pay(-1, kind="tcc", after=["refund"])["branch"]]
    )
    assert "no_money" in service.run(refunded)
    again = script(pay()) | {"key": refunded["key"]}
    error = service.run(again)
    assert "PARTICIPANT_UNAVAILABLE" in error
    # At its deadline, a client would report another cause.
    assert "a Cancel is stuck or pending" in error
    system.complete(refunded["key"], "refund", "cancel")
    assert service.run(again) == [5]


@ability("messages and notices, also after a Cancel")
def deliveries(system: System, service: Initiator) -> None:
    steps = [
        send(),
        send(kind="notice", on="any"),
        pay(),
        send(id="undo", on="cancel", after=["pay"]),
    ]
    confirmed = dict.fromkeys(["note", "note-2", "pay"], "confirm")
    check(service, script(*steps), [None, None, 5, None], confirmed)
    cancelled = dict.fromkeys(["note-2", "undo", "pay"], "cancel")
    check(service, script(*steps, FAIL), "has failed", cancelled)
    check(service, script(send(on="any"), pay(-1)), "no_money", {"note": "cancel"})
    check(service, script(send(on="any")), [None], {"note": "confirm"})
    joined = script(call(peer_of(service), pay()), send(on="any", after=["call/pay"]), pay(-1))
    check(service, joined, "no_money", {"call/pay": "cancel", "note": "cancel"})


@ability("a message for a Cancel is stored at once, or rejected")
def stored_deliveries(system: System, service: Initiator) -> None:
    body = script(pay(), send(on="any"), system.gate.pause)
    system.pause_all(service, [body])
    system.expire(service, body["key"])
    assert system.rows(body["key"], 2) == {"pay": "cancel", "note": "cancel"}
    system.gate.open()
    check(service, script(send(on="any", after=["pay"]), pay()), "after", {})


@ability("a second transaction inside a block is rejected by default")
def nesting(system: System, service: Initiator) -> None:
    inner = pay() | {"do": "nest"}
    check(service, script(pay(), inner), "already runs in", {"pay": "cancel"})
    check(service, script(pay(), inner | {"via": "start"}), "already runs in", {"pay": "cancel"})
    check(system.peer, script(call(service.join, inner)), "already runs in", {})


@ability("an outbox and an inbox for brokers")
def messaging(system: System, service: Initiator) -> None:
    assert [service.post("/receive", "paid-1") for _ in range(2)] == [[True], [False]]
    assert system.rows("paid-1", 1) == {"pay": "confirm"}


@ability("cancellation of a delayed message")
def delayed_message(system: System, service: Initiator) -> None:
    body = script(send(id="timer", delay_ms=600_000), send(delay_ms=1))
    check(service, body, [None, None], {"note": "confirm"})
    for _ in range(2):
        assert service.run({"key": body["key"], "undeliver": "timer"}) == [True]
    assert service.run({"key": body["key"], "undeliver": "note"}) == [False]
    assert "UNKNOWN_BRANCH" in service.run({"key": body["key"], "undeliver": "missing"})


@ability("a timeout, labels and `get`")
def options(system: System, service: Initiator) -> None:
    labels = {"customer": "ada", "shop": "north"}
    late = script(call(peer_of(service), system.gate.pause), timeout_ms=1000, labels=labels)
    (run,) = system.pause_all(service, [late])
    wait_until(lambda: service.run({"get": late["key"]})[0] == "cancel", period_s=0.1)
    system.gate.open()
    assert "deadline" in service.run({"get": late["key"]})[1]
    assert "deadline" in run.result()
    listed = system.cli("tx", "list", "--label=customer=ada", "--label=shop=north", "-o", "ids")
    assert listed.split() == [late["key"]]


@ability("the participants receive the `traceparent`")
def tracing(system: System, service: Initiator) -> None:
    for body in script(pay()), script(branches=[pay(kind="tcc")["branch"]]):
        service.run(body, traceparent=TRACE_PARENT)
        query = f"SELECT trace FROM payments WHERE xid = '{body['key']}'"
        assert list(system.sql(query)) == [(TRACE_PARENT,)]


@ability("propagating calls carry the `traceparent` without OpenTelemetry")
def traced_calls(system: System, service: Initiator) -> None:
    plain = call(f"{system.gate.url}/200")
    service.run(script(plain, call(service.join, plain)), traceparent=TRACE_PARENT)
    assert [each["traceparent"] for each in system.gate.headers[-2:]] == [TRACE_PARENT] * 2


@ability("calls propagate the transaction")
def propagation(system: System, service: Initiator) -> None:
    peer = peer_of(service)
    both = script(call(peer, pay(1)), call(peer, pay(1)))
    check(service, both, [[1], [1]], {"call/pay": "confirm", "call-2/pay": "confirm"})
    assert service.run(both) == [[1], [1]]
    check(service, script(call(peer, pay()), FAIL), "has failed", {"call/pay": "cancel"})
    check(service, script(pay(), call(peer, pay(-1))), "no_money", {"pay": "cancel"})
    twice = script(*[call(peer, pay(), id="call")] * 2)
    check(service, twice, [[5], [5]], {"call/pay": "confirm"})


@ability("a block commits only with the participants that it requires")
def required_participants(system: System, service: Initiator) -> None:
    peer, here = peer_of(service), service.join
    debit, missing = call(peer, pay()), "requires the participant 'wallet'"
    check(service, script(pay(), requires=["wallet"]), [5], {"pay": "confirm"})
    deep = script(call(peer, debit), requires=["wallet"])
    check(service, deep, [[[5]]], {"call/call/pay": "confirm"})
    lost = ignoring(debit | {"thread": True})
    for steps in [], [lost], [call(peer)], [send()]:
        check(service, script(*steps, requires=["wallet"]), missing, {})
    coupon = script(pay(), requiring("coupon"), requires=["wallet"])
    check(service, coupon, "requires the participant 'coupon'", {"pay": "cancel"})
    # For a joined service, only the branches within its call count.
    joined = script(call(here, requiring("wallet"), debit))
    check(system.peer, joined, [[None, [5]]], {"call/call/pay": "confirm"})
    without_debit = ignoring(call(here, requiring("wallet"), lost))
    check(system.peer, script(pay(), without_debit), missing, {"pay": "cancel"})


@ability("a block can require an action of a participant")
def required_actions(system: System, service: Initiator) -> None:
    paid = script(call(peer_of(service), pay()), requires=["wallet.pay"])
    check(service, paid, [[5]], {"call/pay": "confirm"})
    # Neither another action of the participant counts, nor a message.
    noted = script(pay(), send(), requires=["wallet.pay", "wallet.note"])
    check(service, noted, "requires the action 'wallet.note', but", {"pay": "cancel"})
    joined = script(pay(), ignoring(call(service.join, requiring("wallet.pay"))))
    check(system.peer, joined, "requires the action 'wallet.pay'", {"pay": "cancel"})
    malformed = script(pay(), requires=["wallet.pay.now"])
    check(service, malformed, "must name a participant or an action", {"pay": "cancel"})


@ability("a block without a declaration cannot propagate, or end without a branch")
def undeclared_blocks(system: System, service: Initiator) -> None:
    debit, remedy = call(peer_of(service), pay()), "declare the participants"
    for step in debit, ignoring(debit), ignoring(debit | {"optional": True}):
        check(service, script(pay(), step, requires=None), remedy, {"pay": "cancel"})
    check(service, script(ignoring(debit | {"thread": True}), requires=None), remedy, {})
    check(service, script(pay(), requires=None), [5], {"pay": "confirm"})
    check(service, script(send(), requires=None), [None], {"note": "confirm"})
    late = script(requiring("wallet"), debit, requires=None)
    check(service, late, [None, [5]], {"call/pay": "confirm"})
    check(service, script(requires=[]), [], {})


@ability("a failed call prevents the commit, unless it is optional or retried")
def failed_calls(system: System, service: Initiator) -> None:
    peer, gate = peer_of(service), system.gate
    if service.is_grpc:
        unavailable = call(free_address())
        rejected = {"/Script/call (FAILED_PRECONDITION)": call(peer, pay() | {"do": "nest"})}
    else:
        unavailable = call(f"{gate.url}/503")
        rejected = {f"POST /{n} ({n})": call(f"{gate.url}/{n}") for n in (401, 403, 404, 429)}
    for name, step in rejected.items():
        check(service, script(pay(), ignoring(step)), name, {"pay": "cancel"})
        joined = ignoring(call(service.join, pay(), ignoring(step)))
        check(system.peer, script(joined), name, {"call/pay": "cancel"})
    for step in unavailable, *rejected.values():
        optional = ignoring(step | {"optional": True})
        check(service, script(pay(), optional), [5, None], {"pay": "confirm"})
    # The customer gets the reason of a refusal, even if the block has ignored the response.
    refused = script(ignoring(call(peer, pay(-1))), requires=["wallet"])
    check(service, refused, "no_money", {})
    unproven = call(peer, NOT_JOIN, optional=True)
    check(service, script(pay(), unproven), BOTH_REMEDIES, {"pay": "cancel"})
    if not service.is_grpc:
        check(service, script(ignoring(unavailable)), "POST /503", {})
        check(service, script(unproven), "'POST /join'", {})
        login = call(gate.through("challenging", peer), pay(), id="debit")
        check(service, script(ignoring(login), login), [None, [5]], {"debit/pay": "confirm"})
        cut = ignoring(call(gate.through("cutting", peer), pay(), optional=True))
        check(service, script(cut, pay()), "failed call", {"call/pay": "cancel", "pay": "cancel"})


@ability("an HTTP client propagates only to the services that it is given")
def other_services(system: System, service: Initiator) -> None:
    issuer = call(f"{system.gate.url}/200", foreign=True, copy=True)
    check(service, script(issuer, pay(), requires=None), [[], 5], {"pay": "confirm"})
    joined = script(call(service.join, issuer, call(system.peer.join, pay())))
    check(system.peer, joined, [[[], [5]]], {"call/call/pay": "confirm"})
    for headers in system.gate.headers[-2:]:
        assert not [name for name in headers if name.startswith("trypact-")]


@ability("a redirect carries the transaction only until it leaves these services")
def redirects(system: System, service: Initiator) -> None:
    gate, third_party = system.gate, system.start_gate()
    route = gate.through("hiding", system.peer.join)
    for via in ("RestClient", "RestTemplate", "Feign") if service.column == "Java" else ("",):
        moved = call(gate.through("moved", route), pay(), follows=True, via=via)
        check(service, script(moved), [[]], {"call/pay": "confirm"})
        # The third party redirects back to the service, which must not join then.
        leaving = moved | {"url": gate.through("moved", third_party.through("moved", route))}
        check(service, script(pay(), leaving), BOTH_REMEDIES, {"pay": "cancel"})
        for headers in third_party.headers.pop(), gate.headers[-1]:
            assert not [name for name in headers if name.startswith("trypact-")]


@ability("a call without a definite response prevents the commit")
def ambiguous_calls(system: System, service: Initiator) -> None:
    failing = [f"{system.gate.url}/{status}" for status in (408, 500, 504)]
    lossy = system.gate.through("lossy", system.peer.join)
    for url in [free_address()] if service.is_grpc else [f"http://{free_address()}", *failing]:
        check(service, script(pay(), ignoring(call(url))), "cannot commit", {"pay": "cancel"})
    if not service.is_grpc:
        # The caller sees an error after the status 200, and pays in another way.
        for fields in {}, {"via": "entry"}:
            cut = ignoring(call(system.gate.through("cutting", system.peer.join), pay(), **fields))
            neither = {"call/pay": "cancel", "pay": "cancel"}
            check(service, script(cut, pay()), "cannot commit", neither)
        lost = ignoring(call(lossy, pay(), id="call"))
        body = script(lost, lost)
        assert service.run(body)[1] == [5]
        assert system.rows(body["key"]) == {"call/pay": "confirm"}


@ability("a successful response counts only if its service has joined and finished")
def evidence(system: System, service: Initiator) -> None:
    peer, here = peer_of(service), service.join
    unproven = [call(peer, NOT_JOIN), call(peer, FAIL_WITH_200)]
    if not service.is_grpc:
        gateway_error = call(system.gate.through("hiding", f"http://{free_address()}/join"))
        unproven += [gateway_error, call(system.gate.through("stripping", peer))]
    for step in unproven:
        check(service, script(pay(), step), BOTH_REMEDIES, {"pay": "cancel"})
        check(system.peer, script(call(here, pay(), step)), BOTH_REMEDIES, {"call/pay": "cancel"})
    if not service.is_grpc:
        hidden_error = call(system.gate.through("hiding", here), FAIL)
        check(system.peer, script(pay(), hidden_error), BOTH_REMEDIES, {"pay": "cancel"})
    # Both remedies work: a service joins without adding a branch, or is called outside.
    lookup = call(peer, NOT_JOIN, outside=True)
    check(service, script(call(peer), lookup, pay()), [[], [], 5], {"pay": "confirm"})
    check(system.peer, script(call(here, lookup), pay()), [[[]], 5], {"pay": "confirm"})


@ability("a retried run with other calls pays once or not at all")
def shifted_calls(system: System, service: Initiator) -> None:
    peer, here = peer_of(service), service.join
    debit = call(peer, pay())

    def repeat(first: Any, *steps: Step) -> tuple[bool, list[str]]:
        """Run a script up to its pause, and then again with other steps."""
        (paused,) = system.pause_all(service, [first])
        is_confirmed = isinstance(service.run(first | {"steps": steps}), list)
        statuses = list(system.rows(first["key"]).values())
        system.gate.open()
        paused.result()
        return is_confirmed, statuses

    pause = system.gate.pause
    assert repeat(script(debit, pause), call(peer, NOT_JOIN), debit) == (False, ["cancel"] * 2)
    assert repeat(script(debit, pause), call(peer), debit) == (False, ["cancel"])
    lookup = call(peer, NOT_JOIN, outside=True)
    assert repeat(script(debit, pause), lookup, debit) == (True, ["confirm"])
    # A service stops between two calls, and answers the repetition without joining.
    halfway = script(call(peer, debit, pause, debit))
    assert repeat(halfway, call(peer, NOT_JOIN)) == (False, ["cancel"])
    # Each delivery of a call is a run too, so the receipts of the first do not serve the second.
    deliveries = call(here, debit, id="sell"), call(here, call(peer, NOT_JOIN), id="sell")
    check(system.peer, script(*deliveries), BOTH_REMEDIES, {"sell/call/pay": "cancel"})


@ability("headers from outside neither join a transaction nor choose the id of a call")
def forged_headers(system: System, service: Initiator) -> None:
    peer, here = peer_of(service), service.join
    # The outsider reaches a route of the service that owns the transaction.
    victim = script(pay(), system.gate.pause)
    (run,) = system.pause_all(service, [victim])
    forged = {"trypact-xid": victim["key"], "trypact-call": "call"}
    for steps in [pay(500)], [pay(-1)], [ignoring(pay(500)), FAIL]:
        assert isinstance(service.post("/join", {"steps": steps}, **forged), str)
    system.gate.open()
    assert run.result() == [5, None]
    assert system.rows(victim["key"]) == {"pay": "confirm"}
    # The service copies all headers of its incoming request into two equal calls.
    debit = call(peer, pay(), copy=True)
    both = dict.fromkeys(["call/call/pay", "call/call-2/pay"], "confirm")
    check(system.peer, script(call(here, debit, debit)), [[[5], [5]]], both)
    chosen = script(debit, debit)
    assert service.run(chosen, **{"trypact-call": "mine"}) == [[5], [5]]
    assert system.rows(chosen["key"]) == {"call/pay": "confirm", "call-2/pay": "confirm"}
    guessed = script(debit, debit)
    response = service.run(guessed, **(forged | {"trypact-xid": guessed["key"]}))
    paid = list(system.rows(guessed["key"]).values())
    assert paid == (["confirm"] * 2 if isinstance(response, list) else [])
    check(system.peer, script(call(here, debit | {"outside": True})), "no transaction", {})


@ability("any other client propagates through a public entry with the same checks")
def public_entry(system: System, service: Initiator) -> None:
    peer = system.peer.join
    debit = call(peer, pay(), via="entry", copy=True)
    both = dict.fromkeys(["call/call/pay", "call/call-2/pay"], "confirm")
    check(system.peer, script(call(service.join, debit, debit)), [[[5], [5]]], both)
    named = debit | {"id": "debit"}
    check(service, script(named, named), [[5], [5]], {"debit/pay": "confirm"})
    check(service, script(debit, debit | {"id": "call"}), "call", {"call/pay": "cancel"})
    lookup = call(peer, NOT_JOIN, via="entry")
    check(service, script(pay(), lookup), BOTH_REMEDIES, {"pay": "cancel"})
    check(service, script(pay(), lookup | {"outside": True}), [5, []], {"pay": "confirm"})
    unavailable = ignoring(call(f"{system.gate.url}/503", via="entry"))
    check(service, script(pay(), unavailable), "cannot commit", {"pay": "cancel"})
    relay = {"action": "shop.relay", "kind": "saga", "payload": f"{system.gate.url}/200"}
    check(service, script(branches=[relay | {"id": "entry"}]), "handler cannot", {})
    check(service, script(branches=[relay | {"id": "outside"}]), [], {})


@ability("a service joins with its own token")
def joining(system: System, service: Initiator) -> None:
    peer, here = system.peer, service.join
    nested = call(here, pay(1), pay(2, id="b", after=["pay"]), call(peer_of(service), pay(3)))
    confirmed = dict.fromkeys(["call/pay", "call/b", "call/call/pay"], "confirm")
    check(peer, script(nested), [[1, 2, [3]]], confirmed)
    check(peer, script(call(here, pay(-1))), "no_money", {})
    # The service cancels the transaction, even if its caller ignores the error.
    failed = script(ignoring(call(here, pay(), FAIL)), system.gate.pause)
    (run,) = system.pause_all(peer, [failed])
    assert system.rows(failed["key"]) == {"call/pay": "cancel"}
    system.gate.open()
    assert isinstance(run.result(), str)
    # The service may report its error with the status 200. `check_spring` has Java's way to do so.
    if not service.is_grpc and service.column != "Java":
        hidden = system.gate.through("hiding", here)
        halfway = script(call(hidden, call(peer.join, pay()), FAIL))
        check(peer, halfway, "cancelled", {"call/call/pay": "cancel"})
    rejected = ignoring(pay(action="wallet.missing"))
    check(peer, script(call(here, pay(), rejected)), "cannot commit", {"call/pay": "cancel"})


@ability("a call without a transaction, or from a handler, fails with the remedy")
def failing_closed(system: System, service: Initiator) -> None:
    assert "no transaction" in service.post("/join", {"steps": [pay()]})
    relay = {"action": "shop.relay", "kind": "saga", "payload": peer_of(service)}
    check(service, script(branches=[relay]), "handler cannot", {})


@ability("the initiator's own rows agree with the decision after a kill at any step")
def own_rows(system: System, service: Initiator) -> None:
    def checkout(basket: int, is_nested: bool, position: int | None) -> Any:
        pauses = [(system.gate.pause,) * (index == position) for index in range(6)]
        payment = call(peer_of(service), pay()) if is_nested else pay()
        settle = send("shop.settle", on="any", payload=basket)
        steps = (*pauses[0], settle, *pauses[1], payment, *pauses[2], order(basket, *pauses[3]))
        return script(*steps, *pauses[4], after=pauses[5]) | {"key": f"basket-{basket}"}

    cases = list(enumerate(product([False, True], [False, True], range(6))))
    system.pause_all(service, [checkout(n, nested, at) for n, (_, nested, at) in cases])
    service.kill()
    system.gate.open()
    service.start()
    for basket, (is_repeated, is_nested, position) in cases:
        xid, payment = f"basket-{basket}", "call/pay" if is_nested else "pay"
        if is_repeated:
            assert isinstance(service.run(checkout(basket, is_nested, None)), list)
        system.expire(service, xid)
        if is_repeated or position == 5:
            expected = {payment: "confirm", "order": "confirm"}
        else:
            expected = dict.fromkeys([payment, "order"][: (0, 0, 1, 1, 2)[position]], "cancel")
        assert system.rows(xid) == expected, (is_repeated, is_nested, position)


@ability("a Try fails at once after its participant has stopped responding")
def participant_down(system: System, service: Initiator) -> None:
    def is_rejected() -> bool:
        one_shot = script(branches=[pay(action="down.pay", kind="tcc")["branch"]], timeout_ms=500)
        return "has not responded" in service.run(one_shot)

    wait_until(is_rejected)
    body = script(pay(), pay(action="down.pay", id="down"))
    check(service, body, "has not responded", {"pay": "cancel"})


@ability("the token is read from a file, and can be rotated")
def token_rotation(system: System, service: Initiator) -> None:
    token = system.cli("token", "rotate", service.name, "--overlap", "0s")
    assert "TRYPACT_TOKEN_FILE" in service.run(script(pay()))
    assert re.search(r'rejected_total{.*"UNAUTHENTICATED".*} 1', system.metrics())
    service.token_file.write_text(token)
    wait_until(lambda: service.run(script(pay())) == [5], period_s=0.2)


def check_error_types(service: Initiator) -> None:
    """The service begins the text of an error with the type by which it has caught the error."""
    for body, start in (
        (script(pay(-1)), "TransactionCancelled: BRANCH_REFUSED"),
        (script(pay(id="stuck")), "OutcomeUnknown: the outcome"),
        (script(pay(action="wallet.missing")), "RequestRefused: UNKNOWN_ACTION"),
        (script(pay()) | {"key": "a~2"}, "RequestRefused: INVALID_ARGUMENT"),
        (script(pay()) | {"key": ""}, "RequestRefused: INVALID_ARGUMENT"),
    ):
        assert service.run(body).startswith(start), body


def check_stuck_confirm(service: Initiator) -> None:
    block = script(pay(id="stuck"))
    execution = script(branches=[pay(id="stuck", kind="tcc")["branch"]])
    for body, results in (block, [5]), (execution, []):
        response = service.run(body)
        if service.column.startswith("Python"):
            assert response == results
        else:
            # At its deadline, a library would report another cause.
            assert re.search(r"is unknown \(.*decided, but stuck", str(response)), response
        assert service.run({"get": body["key"]})[0] == "confirm"


def check_spring(system: System, service: Initiator) -> None:
    peer, gate = system.peer, system.gate
    both = dict.fromkeys(["call/call/pay", "call/call-2/pay"], "confirm")
    clients = [{"via": "RestTemplate"}, {"via": "Feign"}]
    clients += [{"via": via, "breaker": "closed"} for via in ("Feign", "entry")]
    for client in clients:
        debit = call(peer.join, pay(), copy=True, **client)
        check(peer, script(call(service.join, debit, debit)), [[[5], [5]]], both)
        named = debit | {"id": "debit"}
        check(service, script(named, named), [[5], [5]], {"debit/pay": "confirm"})
        unavailable = ignoring(call(f"{gate.url}/503", **client))
        check(service, script(pay(), unavailable), "cannot commit", {"pay": "cancel"})
        cut = ignoring(call(gate.through("cutting", peer.join), pay(), **client))
        check(service, script(cut, pay()), "cannot commit", {"call/pay": "cancel", "pay": "cancel"})
    for via, breaker in product(["Feign", "entry"], ["open", "closed"]):
        replaced = call(f"{gate.url}/429", via=via, breaker=breaker)
        check(service, script(pay(), replaced), "fallback has replaced", {"pay": "cancel"})
    for step in pay(), call(peer.join, pay()), ignoring(call(peer.join, pay(), via="entry")):
        annotated = call(service.join, step | {"do": f"{step['do']}-in-transaction"})
        check(peer, script(annotated), "remove @Transactional", {})
    lazy, explicit = f"{service.join}-lazily", f"{service.join}-explicitly"
    check(peer, script(call(f"{service.join}-async"), pay()), [[], 5], {"pay": "confirm"})
    debit = call(peer.join, pay())
    check(peer, script(call(lazy, debit)), [[[5]]], {"call/call/pay": "confirm"})
    check(peer, script(call(explicit, debit, debit)), [[[5], [5]]], both)
    hidden = call(explicit, call(f"{gate.url}/200", outside=True), FAIL_WITH_200)
    check(peer, script(pay(), hidden), "cancelled", {"pay": "cancel"})
    # In a Callable, `client.join` has left its receipt before the exception.
    for url in service.join, f"{service.join}-async", f"{service.join}-in-callable":
        check(peer, script(call(url, pay())), [[5]], {"call/pay": "confirm"})
        for failure in FAIL_WITH_200, {"do": "fail-with-view"}:
            check(peer, script(call(url, pay(), failure)), "cancelled", {"call/pay": "cancel"})
    for xid, call_id in ("", "call"), ("order", ""):
        malformed = {"trypact-xid": xid, "trypact-call": call_id}
        assert "empty or missing" in service.post("/join", {"steps": [pay()]}, **malformed)
    # Feign's Retryer resends the call whose response is lost.
    lossy = f"{gate.url}/lossy/{peer.join.removeprefix('http://')}"
    check(service, script(call(lossy, pay(), via="Feign")), [[5]], {"call/pay": "confirm"})
    for url in (service.join, f"{service.join}-async"):
        halfway = call(url, call(peer.join, pay()), {"do": "fail-with-200"})
        check(peer, script(halfway), "cancelled", {"call/call/pay": "cancel"})
    # A failed request that has only read from a further service leaves the transaction open.
    only_read = ignoring(call(service.join, call(peer.join), FAIL, optional=True))
    check(peer, script(pay(), only_read), [5, None], {"pay": "confirm"})
    read = {"action": "shop.relay", "kind": "saga", "payload": f"{gate.url}/200", "id": "outside"}
    check(service, script(branches=[read]), [], {})
    third_party = ignoring(call(f"{gate.url}/503", via="Feign", outside=True, copy=True))
    check(peer, script(call(service.join, third_party), pay()), [[None], 5], {"pay": "confirm"})
    assert not any("trypact-xid" in each for each in gate.headers[-2:])


def check_spring_clients(system: System, service: Initiator) -> None:
    url = f"{system.gate.url}/429"
    for via in "RestTemplate", "Feign":
        rejected = ignoring(call(url, via=via))
        check(service, script(pay(), rejected), "POST /429 (429)", {"pay": "cancel"})
        undeclared = script(pay(), rejected, requires=None)
        check(service, undeclared, "declare the participants", {"pay": "cancel"})
    for breaker, field in product(["open", "closed"], ["optional", "foreign"]):
        replaced = call(url, via="Feign", breaker=breaker) | {field: True}
        check(service, script(pay(), replaced), [5, []], {"pay": "confirm"})


def check_spring_routes_without_work(system: System, service: Initiator) -> None:
    peer, lazy = system.peer, f"{service.join}-lazily"
    check(peer, script(pay(), call(lazy)), [5, []], {"pay": "confirm"})
    check(peer, script(call(lazy), requires=["wallet"]), "requires the participant", {})
    logins = [f"{lazy}?login={way}" for way in ("body", "forward")]
    for url in *logins, f"{service.url}/login-page", f"{service.url}/login-redirect":
        check(service, script(pay(), call(url, via="entry")), BOTH_REMEDIES, {"pay": "cancel"})
    # The coordinator rejects these receipts, which changes neither the response nor the order.
    proxied = call(f"{service.url}/proxy?to={service.join}", pay())
    check(peer, script(proxied), [[5]], {"call/pay": "confirm"})
    victim = script(pay(), system.gate.pause, call(peer.join, pay()))
    (run,) = system.pause_all(service, [victim])
    for xid in victim["key"], "unknown":
        forged = {"trypact-xid": xid, "trypact-call": "call", "trypact-run": "0" * 16}
        assert service.post("/join-lazily", {"steps": []}, **forged) == []
    system.gate.open()
    assert run.result() == [5, None, [5]]


@pytest.mark.one_case
@pytest.mark.parametrize(
    "column",
    [
        # tests/sdk/client covers Python's clients for each commit.
        pytest.param("Python, gRPC", marks=pytest.mark.soak),
        pytest.param("Python, HTTP", marks=pytest.mark.soak),
        pytest.param("Go", marks=pytest.mark.go),
        pytest.param("Java", marks=pytest.mark.maven),
        pytest.param("TypeScript", marks=pytest.mark.node),
    ],
)
def test_initiator_has_the_abilities_of_its_column(system: System, column: str) -> None:
    table = read_table("initiators")
    assert table.keys() == SCENARIOS.keys()
    service = system.start(column, "shop")
    system.add("shop", f"{service.url}/trypact", "settle:message", "relay:saga")
    for name, scenario in SCENARIOS.items():
        if table[name][column]:
            scenario(system, service)
    if column == "Java":
        check_spring(system, service)
        check_spring_clients(system, service)
        check_spring_routes_without_work(system, service)
    check_stuck_confirm(service)
    if column in ("Go", "Java", "TypeScript"):
        check_error_types(service)


@pytest.mark.go
@pytest.mark.maven
@pytest.mark.node
@pytest.mark.parametrize(
    "columns",
    [
        ("Go", "Java", "TypeScript"),
        ("Java", "TypeScript", "Go"),
        ("TypeScript", "Go", "Java"),
    ],
    ids="-".join,
)
@pytest.mark.soak
def test_chain_of_three_languages_survives_a_kill_of_each_link_at_each_step(
    system: System, columns: tuple[str, ...]
) -> None:
    links = [system.start(column, column.lower()) for column in columns]

    def steps_of(depth: int, pause: tuple[int, int], ignore: bool) -> list[Step]:
        steps = [pay(id="before"), pay(id="after")]
        if depth + 1 < len(links):
            inner = steps_of(depth + 1, pause, ignore)
            steps.insert(1, call(links[depth + 1].join, *inner, ignore=ignore))
        if pause[0] == depth:
            steps.insert(pause[1], system.gate.pause)
        return steps

    pauses = [*product([0, 1], range(4)), *product([2], range(3))]
    cases = list(product(pauses, [False, True]))
    for depth, victim in enumerate(links):
        scripts = [script(*steps_of(0, pause, ignore)) for pause, ignore in cases]
        runs = system.pause_all(links[0], scripts)
        victim.kill()
        victim.start()
        system.gate.open()
        for (pause, _), body, run in zip(cases, scripts, runs, strict=True):
            is_confirmed = isinstance(run.result(), list)
            if victim is links[0]:
                system.expire(victim, body["key"])
            statuses = list(system.rows(body["key"]).values())
            assert statuses == ["confirm"] * 6 if is_confirmed else "confirm" not in statuses
            assert "try" not in statuses
            # Only the calls that the killed link was working on are lost.
            assert is_confirmed == (pause[0] < depth), (victim.name, pause, run.result())

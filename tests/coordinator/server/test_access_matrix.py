"""Every RPC with every role: directly, through forwarding, on a stream and over HTTP.

The requests refer to a transaction that `shop` has started with a branch of `inventory`. A
denied request must leave that transaction, the participants and the tokens unchanged.
"""

import itertools
import json
import re
from collections.abc import AsyncIterator, Callable
from posixpath import normpath
from typing import Any, NamedTuple
from urllib.parse import quote

import grpc
import httpx
import pytest
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message_factory import GetMessageClass
from google.protobuf.symbol_database import Default
from google.rpc import error_details_pb2, status_pb2
from trypact._shared.protocol.call_secrets import derive_secret
from trypact.v1 import initiator_pb2, registry_pb2, transaction_pb2
from trypact_coordinator.server.access import SCOPES
from trypact_coordinator.server.grpc_server import SERVICES
from trypact_coordinator.server.http_api.front import _ROUTES, _route_of

from tests.support.harness import MESSAGE, TCC, Error, Harness, branch, run_harness
from tests.support.http_api import problem, serve_http
from tests.support.repository import ROOT
from tests.support.shared_store import SharedStore

pytestmark = pytest.mark.long

METHODS = {
    method.name: method
    for service in SERVICES
    for method in Default().pool.FindServiceByName(service).methods
}
# The name of a token -> its scopes.
ROLES = {
    "shop": ["initiator:inventory.*", "initiator:order.paid", "xid:order-"],
    "other": ["initiator"],
    "narrow": ["initiator:mail.send"],
    "inventory": ["participant:inventory", "subscriber:order.*"],
    "mail": ["participant:mail"],
    "hook": ["webhook:inventory"],
    "mail-hook": ["webhook:mail"],
    "viewer": ["viewer"],
    "payloads": ["payloads"],
    "operator": ["operator"],
    "admin": ["admin"],
}
# The callers without a valid token. The revoked one had the name and the scopes of the owner.
UNAUTHENTICATED = ("revoked", "anonymous")

OWNER = {"shop"}
ADMIN = {"admin"}
BROAD = {"other"} | ADMIN
INITIATORS = {"shop", "narrow"} | BROAD
INVENTORY = {"inventory"} | ADMIN
WAKERS = {"hook"} | OWNER | INVENTORY
OPERATORS = {"operator"} | ADMIN
VIEWERS = {"viewer", "payloads"} | OPERATORS


class Cell(NamedTuple):
    """The values that a request refers to."""

    # An interactive transaction with the tried branch "b", and the secret of its call "sell".
    xid: str
    secret: str
    # An xid without a transaction.
    new: str
    endpoint: str


class Row(NamedTuple):
    method: str
    case: str
    allowed: set[str]
    fields: Callable[[Cell], dict[str, Any]] = lambda _: {}


def begin(xid: str) -> dict[str, Any]:
    return {"begin": {"xid": xid, "name": "test"}}


def execute(xid: str, **fields: Any) -> dict[str, Any]:
    return {**begin(xid), "branches": [branch(**fields)], "wait_until": 2}


def try_(cell: Cell, branch_id: str, **fields: Any) -> dict[str, Any]:
    return {"xid": cell.xid, "branch": branch(branch_id), **fields}


def call(cell: Cell) -> dict[str, str]:
    return {"call_id": "sell", "secret": cell.secret}


def xid(cell: Cell) -> dict[str, Any]:
    return {"xid": cell.xid}


def command(cell: Cell) -> dict[str, Any]:
    return {"xid": cell.xid, "reason": "a test"}


def registration(cell: Cell, participant: str = "inventory", *topics: str) -> dict[str, Any]:
    actions = [
        registry_pb2.Action(verb="reserve", kinds=[TCC]),
        registry_pb2.Action(verb="tell", kinds=[MESSAGE], topics=topics),
    ]
    instance = {"participant": participant, "instance": cell.new, "endpoint": cell.endpoint}
    return {**instance, "actions": actions}


def with_url(cell: Cell, participant: str, *topics: str, path: str = "trypact") -> dict[str, Any]:
    """Its URL is rejected after the scopes were checked, because it would receive the calls."""
    actions = registration(cell, participant, *topics)["actions"]
    return {"participant": participant, "url": f"http://192.0.2.1/{path}", "actions": actions}


TOPIC = {"kind": MESSAGE, "action": "", "topic": "order.paid"}
FOREIGN = [branch("m", MESSAGE, action="mail.tell")]
OK = {"branch_id": "b", "operation": 1, "answer": {"ok": {}}}
ROWS = [
    Row("Execute", "new", OWNER | BROAD, lambda c: execute(c.new)),
    Row("Execute", "topic", OWNER | BROAD, lambda c: execute(c.new, **TOPIC)),
    Row("Execute", "foreign action", BROAD, lambda c: execute(c.new, action="mail.reserve")),
    Row("Execute", "reserved xid", OWNER | ADMIN, lambda c: execute(f"order-{c.new}")),
    Row("Execute", "repeated", OWNER, lambda c: execute("executed")),
    Row("Execute", "other content", OWNER, lambda c: execute("executed", payload=b"1")),
    Row("ExecuteStream", "empty", INITIATORS),
    Row("Begin", "new", INITIATORS, lambda c: begin(c.new)),
    Row("Begin", "reserved xid", OWNER | ADMIN, lambda c: begin(f"order-{c.new}")),
    Row("Begin", "repeated", OWNER, lambda c: begin(c.xid)),
    Row("Begin", "foreign", set(), lambda c: {**begin(c.xid), "deliveries": FOREIGN}),
    Row("Try", "first", OWNER | BROAD, lambda c: try_(c, "c", **begin(c.new), xid=c.new)),
    Row("Try", "further", OWNER, lambda c: try_(c, "c")),
    Row("Try", "repeated", OWNER, lambda c: try_(c, "b")),
    Row("Try", "repeated first", OWNER, lambda c: try_(c, "b", **begin(c.xid))),
    Row(
        "Try",
        "foreign action",
        set(),
        lambda c: {**xid(c), "branch": branch("c", action="mail.reserve")},
    ),
    Row("Try", "foreign delivery", set(), lambda c: try_(c, "c", deliveries=FOREIGN)),
    Row("Try", "joined", OWNER | BROAD, lambda c: try_(c, "sell/c", **call(c))),
    Row(
        "Try",
        "after the owner's",
        INITIATORS,
        lambda c: {**xid(c), **call(c), "branch": branch("sell/c", after=["b"])},
    ),
    Row("Try", "owner's branch", INITIATORS, lambda c: try_(c, "b", **call(c))),
    Row("Try", "no secret", set(), lambda c: try_(c, "sell/c", call_id="sell")),
    Row("Try", "other call", set(), lambda c: try_(c, "pay/c", call_id="pay", secret=c.secret)),
    Row("EndCall", "joined", INITIATORS, lambda c: {**xid(c), **call(c)}),
    Row("EndCall", "other call", set(), lambda c: {**xid(c), **call(c), "call_id": "pay"}),
    Row("EndCall", "failed", INITIATORS, lambda c: {**xid(c), **call(c), "failure": "no"}),
    Row("EndCall", "no secret", set(), lambda c: {**xid(c), "call_id": "sell", "failure": "no"}),
    Row("Commit", "", OWNER, lambda c: {**xid(c), "branch_ids": ["b"]}),
    Row(
        "Commit", "foreign", set(), lambda c: {**xid(c), "branch_ids": ["b"], "deliveries": FOREIGN}
    ),
    Row("Rollback", "", OWNER, xid),
    Row("Rollback", "foreign", set(), lambda c: {**xid(c), "deliveries": FOREIGN}),
    Row("Extend", "", OWNER, lambda c: {**xid(c), "timeout_ms": 3_600_000}),
    Row("CancelDelivery", "", OWNER, lambda c: {**xid(c), "branch_id": "b"}),
    Row("Get", "", OWNER, xid),
    Row("Get", "joined", INITIATORS, lambda c: {**xid(c), **call(c)}),
    Row("Get", "no secret", set(), lambda c: {**xid(c), "call_id": "sell"}),
    Row("ReportLocalCommit", "", OWNER, xid),
    Row("Wait", "", OWNER, lambda c: {**xid(c), "wait_until": 3}),
    Row("GetDecision", "", OWNER | INVENTORY, xid),
    Row("GetDecision", "unknown", INITIATORS | INVENTORY | {"mail"}, lambda c: {"xid": c.new}),
    Row("GetDecision", "cancel", INITIATORS, lambda c: {"xid": c.new, "cancel_if_unknown": True}),
    Row(
        "GetDecision",
        "cancel reserved",
        OWNER | ADMIN,
        lambda c: {"xid": f"order-{c.new}", "cancel_if_unknown": True},
    ),
    Row("GetDecisions", "", OWNER | INVENTORY, lambda c: {"xids": [c.xid]}),
    Row("ReportBranch", "", INVENTORY, lambda c: {**xid(c), **OK}),
    Row("ReportBranch", "unknown branch", INVENTORY, lambda c: {**xid(c), **OK, "branch_id": "x"}),
    Row("ReportBranch", "wake", WAKERS, lambda c: {**xid(c), "branch_id": "b"}),
    Row("ReportBranch", "wake a typo", WAKERS, lambda c: {**xid(c), "branch_id": "x"}),
    Row("Register", "", INVENTORY, lambda c: registration(c, "inventory", "order.paid")),
    Row("Register", "foreign topic", ADMIN, lambda c: registration(c, "mail", "order.paid")),
    Row("Renew", "", INVENTORY, lambda _: {"participant": "inventory", "instance": "2"}),
    Row("Deregister", "", INVENTORY, lambda _: {"participant": "inventory", "instance": "2"}),
    Row("AddParticipant", "", INVENTORY, lambda c: with_url(c, "inventory", "order.paid")),
    Row("AddParticipant", "foreign topic", ADMIN, lambda c: with_url(c, "mail", "order.paid")),
    Row("AddParticipant", "other path", ADMIN, lambda c: with_url(c, "inventory", path="quit")),
    Row("RotateSecret", "", INVENTORY, lambda _: {"participant": "inventory"}),
    Row("ListParticipants", "", VIEWERS | INITIATORS),
    Row("ListSubscribers", "", OWNER | BROAD, lambda _: {"topic": "order.paid"}),
    Row("ReportRelay", "", INITIATORS, lambda _: {"backlog": {"outbox": "orders"}}),
    Row("ListTransactions", "", VIEWERS),
    Row("ShowTransaction", "", VIEWERS, xid),
    Row(
        "ShowTransaction",
        "results",
        {"payloads"} | ADMIN,
        lambda c: {**xid(c), "include_payloads": True},
    ),
    Row("ListCauses", "", VIEWERS),
    Row("GetActivity", "", VIEWERS),
    Row("GetTraffic", "", VIEWERS),
    Row("ListCoordinators", "", VIEWERS),
    Row("PingParticipant", "", VIEWERS, lambda _: {"participant": "inventory"}),
    Row("RetryTransaction", "", OPERATORS, command),
    Row("WakeTransaction", "", OPERATORS, command),
    Row("ExtendTransaction", "", OPERATORS, lambda c: {**command(c), "timeout_ms": 86_400_000}),
    Row("PauseTransaction", "", OPERATORS, command),
    Row("ResumeTransaction", "", OPERATORS, command),
    Row("DecideTransaction", "", OPERATORS, lambda c: {**command(c), "decision": 2}),
    Row("SkipBranch", "", OPERATORS, lambda c: {**command(c), "branch_id": "b"}),
    Row("RemoveParticipant", "", OPERATORS, lambda _: {"participant": "inventory"}),
    Row("Unsubscribe", "", OPERATORS, lambda _: {"participant": "inventory", "topic": "other"}),
    Row("SetRateLimit", "", OPERATORS, lambda _: {"participant": "inventory"}),
    Row("ForgetRelay", "", OPERATORS, lambda _: {"outbox": "unknown"}),
    Row("CompareFences", "", OPERATORS),
    Row("RepairTransaction", "", OPERATORS, command),
    Row(
        "ReplayOperations",
        "",
        OPERATORS,
        lambda c: {
            "reason": "lost",
            "items": [{"xid": command(c)["xid"], "branch_id": "b", "operation": 1}],
        },
    ),
    Row(
        "AcceptFence",
        "",
        OPERATORS,
        lambda _: {"participant": "inventory", "fence_id": "0" * 32, "reason": "new"},
    ),
    Row("AcceptLoss", "", OPERATORS, lambda _: {"reason": "checked"}),
    Row("SendTestAlert", "", ADMIN),
    Row("CreateToken", "", ADMIN, lambda c: {"name": c.new, "scopes": ["admin"]}),
    Row("ListTokens", "", ADMIN),
    Row("UpdateToken", "", ADMIN, lambda _: {"name": "spare", "add_scopes": ["payloads"]}),
    Row("RotateToken", "", ADMIN, lambda _: {"name": "spare"}),
    Row("RevokeToken", "", ADMIN, lambda _: {"name": "spare"}),
    Row("RotateCallKey", "", ADMIN, lambda _: {"participant": "mail"}),
    Row("SignIn", "", VIEWERS),
    Row("ListAudit", "", ADMIN),
    Row("VerifyAudit", "", ADMIN),
]
# The methods whose requests ExecuteStream carries too, with the name of their field.
IN_STREAM = {
    field.message_type.name: field.name
    for field in initiator_pb2.ExecuteStreamRequest.Item.DESCRIPTOR.oneofs_by_name["request"].fields
}


def as_json(sent: transaction_pb2.Branch) -> dict[str, Any]:
    fields = {"id": sent.id, "action": sent.action, "topic": sent.topic, "after": [*sent.after]}
    kind = "tcc" if sent.kind == TCC else "message"
    return {**fields, "kind": kind, "payload": json.loads(sent.payload or "null")}


def over_http(method: str, fields: dict[str, Any]) -> tuple[str, str, object] | None:
    """Return the HTTP method, the path and the body of a request; None if HTTP lacks it."""
    path = fields.get("xid") or fields.get("begin", {}).get("xid")
    deliveries = {"deliveries": [as_json(each) for each in fields.get("deliveries", ())]}
    joined = {name: fields[name] for name in ("call_id", "secret", "failure") if name in fields}
    match method:
        case "EndCall":
            call_id = joined.pop("call_id")
            request = "POST", f"{path}/calls/{call_id}/end", {"branches": [], **joined}
        case "Execute":
            branches = [as_json(each) for each in fields["branches"]]
            request = "PUT", f"{path}?until=decided", {"name": "test", "branches": branches}
        case "Begin":
            request = "PUT", path, {"name": "test", **deliveries}
        case "Try":
            sent = as_json(fields["branch"])
            branch_id = quote(sent.pop("id"), safe="")
            if "begin" in fields:
                sent["begin"] = {"name": "test"}
            request = "PUT", f"{path}/branches/{branch_id}", sent | deliveries | joined
        case "Commit":
            request = "POST", f"{path}/commit", {"branches": fields["branch_ids"], **deliveries}
        case "Rollback":
            request = "POST", f"{path}/rollback", deliveries
        case "CancelDelivery":
            request = "POST", f"{path}/branches/{fields['branch_id']}/cancel", {}
        case "Get" if not joined:
            request = "GET", path, None
        case "Extend":
            request = "POST", f"{path}/extend", {"timeout_ms": fields["timeout_ms"]}
        case "ReportBranch" if "answer" not in fields:
            request = "POST", f"{path}/branches/{fields['branch_id']}/wake", {}
        case "ReportBranch":
            answer = {"operation": "try", "ok": None}
            request = "POST", f"{path}/branches/{fields['branch_id']}/report", answer
        case _:
            request = instance_over_http(method, fields)
    return request


def instance_over_http(method: str, fields: dict[str, Any]) -> tuple[str, str, object] | None:
    path = f"../participants/{fields.get('participant')}/instances/1?revision=1"
    if method == "Register" and "url" in fields:
        topics = [topic for action in fields["actions"] for topic in action.topics]
        actions = [{"verb": "tell", "kinds": ["message"], "topics": topics}]
        return "PUT", path, {"url": fields["url"], "actions": actions}
    return ("DELETE", path, None) if method == "Deregister" else None


# The rollback of an unknown xid calls GetDecision, and a registration has a URL.
ONLY_HTTP = [
    Row("Rollback", "unknown", INITIATORS, lambda c: {"xid": c.new}),
    Row("Rollback", "reserved xid", OWNER | ADMIN, lambda c: {"xid": f"order-{c.new}"}),
    Row("Try", "reserved xid", OWNER | ADMIN, lambda c: try_(c, "c", xid=f"order-{c.new}")),
    Row("Register", "URL", INVENTORY, lambda c: with_url(c, "inventory", "order.paid")),
    Row("Register", "URL, foreign topic", ADMIN, lambda c: with_url(c, "mail", "order.paid")),
    Row("Register", "URL, other path", ADMIN, lambda c: with_url(c, "inventory", path="quit")),
]


class Cluster:
    """Two coordinators of one journal, with a token for each role."""

    def __init__(self, driving: Harness, other: Harness) -> None:
        self.driving, self.other = driving, other
        self.tokens: dict[str, str] = {}
        self.http: httpx.AsyncClient | None = None
        self._numbers = itertools.count()

    async def start(self) -> None:
        tokens = self.driving.coordinator.tokens
        self.tokens["revoked"] = (await tokens.create("shop", ROLES["shop"], "test"))[1]
        await tokens.revoke("shop")
        for name, scopes in {**ROLES, "spare": ["viewer"]}.items():
            self.tokens[name] = (await tokens.create(name, scopes, "test"))[1]
        cell = Cell("", "", "1", self.driving.participant.endpoint)
        await self.send("Register", "inventory", registration(cell, "inventory", "order.paid"))
        await self.send("Execute", "shop", execute("executed"))
        await self.other.coordinator.registry_exchange.refresh()

    async def new_cell(self) -> Cell:
        xid, new = (f"x{next(self._numbers)}" for _ in range(2))
        tried = await self.send("Try", "shop", {**begin(xid), "xid": xid, "branch": branch()})
        secret = derive_secret(tried.secret, "sell")
        return Cell(xid, secret, new, self.driving.participant.endpoint)

    async def state(self, cell: Cell, route: str) -> object:
        """Return everything that a denied request must not change."""
        coordinator = (self.other if "forwarded" in route else self.driving).coordinator
        tx = await self.driving.coordinator.initiators.get(cell.xid)
        return (
            (tx.state, tx.branches, tx.ended_calls, tx.paused),
            await coordinator.initiators.decisions([cell.new, f"order-{cell.new}"]),
            [(view.name, view.topics, view.live) for view in coordinator.registry.overview()],
            [(token.id, token.scopes, token.revoked_at) for token in coordinator.tokens.overview()],
        )

    async def send(
        self, name: str, role: str, fields: dict[str, Any], at: Harness | None = None
    ) -> Any:
        """Return the response of a method; for a stream, the list of its responses."""
        method, channel = METHODS[name], (at or self.driving).channel
        request = GetMessageClass(method.input_type)(**fields)
        token = self.tokens.get(role)
        metadata = (("authorization", f"Bearer {token}"),) if token else ()
        parse = GetMessageClass(method.output_type).FromString
        stub = (path_of(method), type(request).SerializeToString, parse)
        if not method.client_streaming:
            return await channel.unary_unary(*stub)(request, metadata=metadata)
        return [each async for each in channel.stream_stream(*stub)([request], metadata=metadata)]

    async def result(self, row: Row, role: str, cell: Cell, route: str) -> str:
        """Return the reason of the error; "" for a success."""
        fields = row.fields(cell)
        if self.http is not None and (request := over_http(row.method, fields)):
            headers = (
                {"authorization": f"Bearer {self.tokens[role]}"} if role in self.tokens else {}
            )
            reply = await self.http.request(*request[:2], json=request[2], headers=headers)
            return "" if reply.is_success else problem(reply)[1]
        try:
            if route == "stream":
                items = [{"id": 1, IN_STREAM[METHODS[row.method].input_type.name]: fields}]
                (response,) = await self.send("ExecuteStream", role, {"items": items})
                return reason_of(response.items[0].status)
            at = self.other if route == "forwarded" else self.driving
            response = await self.send(row.method, role, fields, at)
        except grpc.aio.AioRpcError as error:
            return Error(error).reason
        withheld = initiator_pb2.GetDecisionResponse(decision=transaction_pb2.DECISION_WITHHELD)
        return "NOT_ALLOWED" if withheld in getattr(response, "decisions", ()) else ""


def path_of(method: MethodDescriptor) -> str:
    return f"/{method.containing_service.full_name}/{method.name}"


def reason_of(status: bytes) -> str:
    info = error_details_pb2.ErrorInfo()
    for detail in status_pb2.Status.FromString(status).details:
        detail.Unpack(info)
    return str(info.reason)


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    store = SharedStore()
    async with (
        run_harness(store, name="driving", registers=False) as driving,
        run_harness(store, name="other", registers=False) as other,
    ):
        started = Cluster(driving, other)
        await started.start()
        yield started


def test_every_method_has_an_access_rule_and_a_row() -> None:
    assert set(map(path_of, METHODS.values())) == {m for m in SCOPES if not m.startswith("/grpc.")}
    assert {row.method for row in ROWS} == set(METHODS)


@pytest.mark.reads_repository
def test_table_of_access_rights_lists_every_method_with_its_scopes() -> None:
    page = (ROOT / "docs/how-to/secure.md").read_text()
    section = page.partition("\n## Token scopes\n")[2].partition("\n#")[0]
    rows = re.findall(r"(?m)^\| `(\w+)[:\w]*` \|.*\|(.*)\|$", section)

    listed = {(name, scope) for scope, names in rows for name in re.findall(r"\w+", names)}

    assert listed == {(name, scope) for name in METHODS for scope in SCOPES[path_of(METHODS[name])]}


def test_every_http_route_has_a_row() -> None:
    cell = Cell("x", "", "y", "")
    sent = filter(None, (over_http(row.method, row.fields(cell)) for row in ROWS + ONLY_HTTP))
    tested = {
        _route_of(method, normpath(f"/v1/transactions/{path.partition('?')[0]}").encode())[0]
        for method, path, _ in sent
    }

    assert tested == {route for routes in _ROUTES.values() for route in routes.values()}


# The errors of allowed requests. They show that the request has passed the check of its scopes.
ERRORS = {
    ("Execute", "foreign action"): "UNKNOWN_PARTICIPANT",
    ("Execute", "other content"): "XID_CONFLICT",
    ("Try", "after the owner's"): "INVALID_ARGUMENT",
    ("Try", "owner's branch"): "INVALID_ARGUMENT",
    ("CancelDelivery", ""): "INVALID_ARGUMENT",
    ("ReportLocalCommit", ""): "UNKNOWN_BRANCH",
    ("ReportBranch", "unknown branch"): "UNKNOWN_BRANCH",
    ("ReportBranch", "wake a typo"): "UNKNOWN_BRANCH",
    ("AddParticipant", ""): "INVALID_ARGUMENT",
    ("AddParticipant", "foreign topic"): "INVALID_ARGUMENT",
    ("AddParticipant", "other path"): "INVALID_ARGUMENT",
    ("Register", "URL"): "INVALID_ARGUMENT",
    ("Register", "URL, foreign topic"): "INVALID_ARGUMENT",
    ("Register", "URL, other path"): "INVALID_ARGUMENT",
    ("RotateSecret", ""): "UNKNOWN_PARTICIPANT",
    ("AcceptFence", ""): "UNKNOWN_PARTICIPANT",
    ("SkipBranch", ""): "NOT_DECIDED",
    ("RemoveParticipant", ""): "PARTICIPANT_IN_USE",
    ("Unsubscribe", ""): "UNKNOWN_TOPIC",
    ("ForgetRelay", ""): "INVALID_ARGUMENT",
    ("SendTestAlert", ""): "FAILED_PRECONDITION",
}


@pytest.mark.parametrize("route", ["direct", "forwarded", "stream"])
async def test_request_is_allowed_only_for_its_roles(cluster: Cluster, route: str) -> None:
    rows = ROWS
    if route == "stream":
        # Only initiators may open the stream, so a participant reads a decision with a unary call.
        rows = [
            row._replace(allowed=row.allowed & INITIATORS)
            for row in ROWS
            if METHODS[row.method].input_type.name in IN_STREAM
        ]
    await check(cluster, route, rows)


@pytest.mark.long
@pytest.mark.parametrize("route", ["http", "http forwarded"])
async def test_http_request_is_allowed_only_for_its_roles(cluster: Cluster, route: str) -> None:
    rows = [row for row in ROWS if over_http(row.method, row.fields(Cell("x", "", "y", "")))]
    async with serve_http(cluster.other if "forwarded" in route else cluster.driving) as http:
        cluster.http = http
        await check(cluster, route, rows + ONLY_HTTP)


async def check(cluster: Cluster, route: str, rows: list[Row]) -> None:
    found, expected = {}, {}
    cell = await cluster.new_cell()
    for row in rows:
        before = await cluster.state(cell, route)
        for role in (*UNAUTHENTICATED, *(name for name in ROLES if name not in row.allowed)):
            key = row.method, row.case, role
            expected[key] = "UNAUTHENTICATED" if role in UNAUTHENTICATED else "NOT_ALLOWED"
            found[key] = await cluster.result(row, role, cell, route)
        assert await cluster.state(cell, route) == before, row
        for role in sorted(row.allowed):
            key = row.method, row.case, role
            expected[key] = ERRORS.get((row.method, row.case), "")
            found[key] = await cluster.result(row, role, cell, route)
            if await cluster.state(cell, route) != before:
                cell = await cluster.new_cell()
                before = await cluster.state(cell, route)

    assert {key: reason for key, reason in found.items() if reason != expected[key]} == {}

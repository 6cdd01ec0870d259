"""A participant's gRPC server, called like a coordinator does, and its registration."""

import asyncio
import logging
import re
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import pytest
import trypact
from grpc_health.v1 import health_pb2, health_pb2_grpc
from sqlalchemy import Connection
from structlog.testing import capture_logs
from trypact import errors
from trypact._concurrency.clock import now_us
from trypact._enums import Kind
from trypact._participant.registration import Registration, registration_request
from trypact._shared.protocol.limits import EXCEPTION_MESSAGE_BYTES_MAX
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact.v1 import participant_pb2, participant_pb2_grpc, transaction_pb2
from trypact_coordinator.core.transaction import Failure

from tests.support.servers.process import free_port
from tests.support.servers.proxy import Proxy
from tests.support.waiting import SECONDS_MAX, until
from tests.support.world import World

Call = Callable[..., Awaitable[transaction_pb2.Answer]]


@dataclass
class Reserve:
    sku: str
    quantity: int


class Scripted:
    """Handlers whose behaviour the test sets."""

    def __init__(self) -> None:
        self.seen: list[trypact.Call[Any]] = []
        self.behaviour: Callable[[], Any] = lambda: {"ok": True}

    def try_(self, call: trypact.Call[Any], connection: Connection) -> Any:
        self.seen.append(call)
        return self.behaviour()

    confirm = cancel = deliver = try_


@pytest.fixture
def scripted() -> Scripted:
    return Scripted()


@pytest.fixture
def participant(scripted: Scripted, tmp_path: Path) -> trypact.Participant:
    fence = SqlAlchemyFence(sqlite_engine(tmp_path / "inventory.db"))
    fence.create_tables()
    participant = trypact.Participant("inventory", fence=fence, workers=2)
    participant.tcc("reserve", request=Reserve)(scripted)
    participant.message("ship")(scripted.deliver)
    return participant


@pytest.fixture
async def call_participant(participant: trypact.Participant) -> AsyncIterator[Call]:
    """Call an operation of the served participant."""
    async with (
        participant.serve(grace=0.1) as server,
        grpc.aio.insecure_channel(server.endpoint) as channel,
    ):
        stub: Any = participant_pb2_grpc.ParticipantServiceStub(channel)

        async def call_participant(operation: str, **fields: Any) -> transaction_pb2.Answer:
            extra = {"decision": fields.pop("decision")} if "decision" in fields else {}
            call = participant_pb2.BranchCall(
                **{
                    "xid": "x",
                    "branch_id": "b",
                    "kind": transaction_pb2.BRANCH_KIND_TCC,
                    "action": "inventory.reserve",
                    "payload": b'{"sku":"a","quantity":2}',
                    **fields,
                }
            )
            request = getattr(participant_pb2, f"{operation}Request")(call=call, **extra)
            response = await getattr(stub, operation)(request, timeout=SECONDS_MAX)
            answer: transaction_pb2.Answer = response.answer
            return answer

        yield call_participant


async def test_handler_receives_decoded_request_and_returns_json(
    call_participant: Call, scripted: Scripted
) -> None:
    metadata = {"tenant": "acme"}
    answer = await call_participant("Try", attempt=3, trace_parent="00-ab-cd-01", metadata=metadata)

    assert answer.ok.result == b'{"ok":true}'
    (call,) = scripted.seen
    assert call.request == Reserve("a", 2)
    assert (call.xid, call.branch_id, call.action) == ("x", "b", "inventory.reserve")
    assert (call.kind, call.operation, call.attempt) == ("tcc", "try", 3)
    assert (call.trace_parent, call.metadata) == ("00-ab-cd-01", metadata)


async def test_delivery_contains_the_decision(call_participant: Call, scripted: Scripted) -> None:
    answer = await call_participant(
        "Deliver",
        kind=transaction_pb2.BRANCH_KIND_MESSAGE,
        action="inventory.ship",
        payload=b"",
        decision=transaction_pb2.DECISION_CANCEL,
    )

    assert answer.WhichOneof("kind") == "ok"
    assert scripted.seen[0].decision == "cancel"
    assert scripted.seen[0].request is None


async def test_handler_answers_are_converted_to_wire_format(
    call_participant: Call, scripted: Scripted
) -> None:
    def raising(error: Exception) -> Callable[[], Any]:
        def behave() -> Any:
            raise error

        return behave

    scripted.behaviour = raising(trypact.RetryLater(1.5, "busy"))
    assert (await call_participant("Try")).retry == transaction_pb2.Answer.Retry(
        after_ms=1500, reason="busy"
    )
    scripted.behaviour = lambda: trypact.PENDING
    assert (await call_participant("Try")).WhichOneof("kind") == "pending"
    scripted.behaviour = raising(trypact.Refuse("é" * 1000))
    refused = (await call_participant("Try", xid="y")).refused.reason
    assert len(refused.encode()) <= 1024
    assert refused.endswith("é…")
    scripted.behaviour = lambda: None
    assert (await call_participant("Try", xid="z")).ok.result == b""
    scripted.behaviour = lambda: trypact.Reserved({"seat": 7}, expires_in=60)
    reserved = (await call_participant("Try", xid="r")).ok
    assert reserved.result == b'{"seat":7}'
    assert 0 < reserved.expires_at_us - now_us() <= 60_000_000
    # A duplicate call returns the same expiry.
    assert (await call_participant("Try", xid="r")).ok == reserved


@pytest.mark.parametrize(
    ("payload", "message"),
    [
        (b"", "the value is null, not an object of quantity, sku"),
        (b"\xff", "the value is not JSON"),
        (b'{"sku":"a"}', "quantity is missing"),
        (b'{"sku":"a","quantity":"2"}', "quantity is a string, not an integer"),
        (b"[" * 100_000, "the value is not JSON"),
    ],
)
async def test_invalid_payload_is_refused_permanently(
    call_participant: Call,
    scripted: Scripted,
    caplog: pytest.LogCaptureFixture,
    payload: bytes,
    message: str,
) -> None:
    answers = [await call_participant("Try", payload=payload), await call_participant("Try")]

    assert answers[0].refused.reason.startswith(f"invalid payload: {message}")
    assert answers[0].refused.failed
    assert f"inventory.reserve try of x failed: invalid payload: {message}" in caplog.text
    # The refusal is stored, so a duplicate call cannot reserve either.
    assert answers[1] == answers[0]
    assert scripted.seen == []


async def test_handler_exception_message_is_not_in_the_text_for_initiators(
    call_participant: Call, scripted: Scripted, caplog: pytest.LogCaptureFixture
) -> None:
    def fail() -> Any:
        raise LookupError("card 4711")

    scripted.behaviour = fail
    with caplog.at_level(logging.ERROR):
        error = (await call_participant("Try")).error

    assert error.failure == Failure.HANDLER_FAILED
    assert "the handler raised LookupError" in error.message
    assert "4711" not in error.message
    assert error.exception.message == "card 4711"
    assert "inventory.reserve try of x failed" in caplog.text


@pytest.mark.parametrize(
    ("ending", "sent_ending"),
    [("abcd", "abcd"), ("abcde", "a…"), ("éé", "éé"), ("ééa", "…")],
    ids=["at the limit", "one byte more", "wide characters at the limit", "cut in a character"],
)
async def test_handler_exception_message_is_shortened_to_its_limit(
    call_participant: Call, scripted: Scripted, ending: str, sent_ending: str
) -> None:
    beginning = "m" * (EXCEPTION_MESSAGE_BYTES_MAX - 4)

    def fail() -> Any:
        raise LookupError(beginning + ending)

    scripted.behaviour = fail
    error = (await call_participant("Try")).error

    assert error.exception.message == beginning + sent_ending


async def test_unavailable_database_is_answered_with_its_code(
    call_participant: Call, scripted: Scripted
) -> None:
    def fail() -> Any:
        raise trypact.errors.FenceUnavailable("connection lost")

    scripted.behaviour = fail

    error = (await call_participant("Try")).error

    assert error.failure == Failure.DATABASE_UNAVAILABLE
    assert error.message == "inventory.reserve try: connection lost"


async def test_handler_exception_is_logged_with_one_traceback(
    call_participant: Call, scripted: Scripted, caplog: pytest.LogCaptureFixture
) -> None:
    def fail() -> Any:
        raise LookupError("card 4711")

    scripted.behaviour = fail
    for attempt in (1, 2, 3):
        assert (await call_participant("Try", attempt=attempt)).HasField("error")

    first, second, third = caplog.records
    assert first.exc_info
    assert second.exc_info is None
    assert third.exc_info is None
    assert "failed again in attempt 3: LookupError at " in third.getMessage()


async def test_try_fails_with_the_size_of_an_oversized_result(
    call_participant: Call, scripted: Scripted
) -> None:
    scripted.behaviour = lambda: b"x" * (64 * 1024)
    assert len((await call_participant("Try")).ok.result) == 64 * 1024
    scripted.behaviour = lambda: b"x" * (64 * 1024 + 1)

    refused = (await call_participant("Try", xid="y")).refused
    assert refused.failed
    assert "at most 65536 bytes, got 65537" in refused.reason


async def test_result_without_json_form_is_rejected(
    call_participant: Call, scripted: Scripted
) -> None:
    scripted.behaviour = lambda: {"when": object()}

    error = "returned an invalid result: when is of type object"
    assert error in (await call_participant("Try")).error.message


@pytest.mark.parametrize(
    ("operation", "fields", "failure"),
    [
        ("Try", {"xid": ""}, Failure.PARTICIPANT_ERROR),
        ("Try", {"branch_id": ""}, Failure.PARTICIPANT_ERROR),
        ("Try", {"kind": 0}, Failure.PARTICIPANT_ERROR),
        ("Try", {"kind": 77}, Failure.PARTICIPANT_ERROR),
        ("Try", {"action": "inventory.fly"}, Failure.NO_HANDLER),
        ("Try", {"action": "coupon.reserve"}, Failure.NO_HANDLER),
        ("Try", {"kind": 2}, Failure.NO_HANDLER),
        ("Deliver", {}, Failure.NO_HANDLER),
        ("Confirm", {"kind": 3, "action": "inventory.ship"}, Failure.NO_HANDLER),
    ],
)
async def test_invalid_calls_return_matching_failure(
    call_participant: Call,
    scripted: Scripted,
    operation: str,
    fields: dict[str, Any],
    failure: Failure,
) -> None:
    assert (await call_participant(operation, **fields)).error.failure == failure
    assert scripted.seen == []


async def test_try_after_not_after_is_rejected(call_participant: Call, scripted: Scripted) -> None:
    error = (await call_participant("Try", not_after_us=now_us() - 1_000_000)).error
    assert error.failure == Failure.TRY_TOO_LATE
    assert "too late by this participant's clock" in error.message
    assert scripted.seen == []

    await call_participant("Try", not_after_us=now_us() + 60_000_000)
    assert len(scripted.seen) == 1


async def test_handlers_run_on_the_configured_number_of_threads(
    call_participant: Call, scripted: Scripted
) -> None:
    names: set[str] = set()

    def behave() -> Any:
        names.add(threading.current_thread().name)

    scripted.behaviour = behave
    await asyncio.gather(*(call_participant("Try", xid=f"x{i}") for i in range(20)))

    assert len(scripted.seen) == 20
    # The pool has a spare thread for a stall, and gives a call to any thread that is idle.
    assert 1 <= len(names) <= 2 + 1
    assert all(name.startswith("inventory-handler") for name in names)


async def test_participant_stop_waits_for_running_call(
    participant: trypact.Participant, scripted: Scripted
) -> None:
    inside, release = threading.Event(), threading.Event()

    def hold() -> Any:
        inside.set()
        release.wait(SECONDS_MAX)
        return "done"

    scripted.behaviour = hold
    server = participant.serve(grace=SECONDS_MAX)
    async with server, grpc.aio.insecure_channel(server.endpoint) as channel:
        health: Any = health_pb2_grpc.HealthStub(channel)
        for service in ("", "trypact.v1.ParticipantService"):
            request = health_pb2.HealthCheckRequest(service=service)
            reply = await health.Check(request)
            assert reply.status == health_pb2.HealthCheckResponse.SERVING
        stub: Any = participant_pb2_grpc.ParticipantServiceStub(channel)
        call = participant_pb2.BranchCall(
            xid="x", branch_id="b", kind=transaction_pb2.BRANCH_KIND_TCC,
            action="inventory.reserve", payload=b'{"sku":"a","quantity":2}',
        )  # fmt: skip
        answered = asyncio.ensure_future(stub.Try(participant_pb2.TryRequest(call=call)))
        await asyncio.to_thread(inside.wait, SECONDS_MAX)
        stopping = asyncio.create_task(server.stop())
        release.set()

        assert (await answered).answer.ok.result == b'"done"'
        await stopping


async def test_serve_raises_endpoint_taken_for_used_port(
    participant: trypact.Participant,
) -> None:
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        listen = f"127.0.0.1:{other.getsockname()[1]}"

        with pytest.raises(errors.EndpointTaken, match=f"{listen}: Address already in use"):
            await participant.serve(listen).start()
    with pytest.raises(errors.EndpointTaken, match=r"cannot listen on nowhere\.invalid:1"):
        await participant.serve("nowhere.invalid:1").start()


PROCESS = """
import logging, sys, trypact
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact._enums import Kind
from trypact._participant.registration import Registration, registration_request
logging.basicConfig(level=logging.INFO, format="%(message)s")
fence = SqlAlchemyFence(sqlite_engine(sys.argv[1]))
fence.create_tables()
participant = trypact.Participant("inventory", fence=fence)
participant.message("ship")(lambda call, connection: None)
participant.run(sys.argv[2], instance="one")
"""


def process(tmp_path: Path, listen: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-c", PROCESS, str(tmp_path / "p.db"), listen]
    return subprocess.Popen(command, stderr=subprocess.PIPE, text=True)


@pytest.mark.processes
def test_participant_process_stops_at_sigterm(tmp_path: Path) -> None:
    running = process(tmp_path, "127.0.0.1:0")
    assert running.stderr is not None
    assert running.stderr.readline().startswith("one is served at 127.0.0.1:")
    running.send_signal(signal.SIGTERM)

    assert running.wait(SECONDS_MAX) == 0
    assert "Traceback" not in running.stderr.read()


@pytest.mark.processes
def test_participant_process_exits_when_port_is_used(tmp_path: Path) -> None:
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        listen = f"127.0.0.1:{other.getsockname()[1]}"
        running = process(tmp_path, listen)
        _, output = running.communicate(timeout=60)

    assert running.returncode == 1
    assert output.startswith(
        f"inventory cannot listen on {listen}: Address already in use; use a free"
    )
    assert output.count("\n") == 1


# ---------------------------------------------------------------- registration


async def live_participants(world: World) -> dict[str, bool]:
    assert world.coordinator is not None
    registry = world.coordinator.coordinator.registry
    return {view.name: bool(view.live) for view in registry.overview()}


async def test_participant_registers_and_deregisters(
    world: World, participant: trypact.Participant
) -> None:
    async with participant.serve(coordinator=world.endpoint, grace=0.1) as server:
        await server.wait_registered()
        assert await live_participants(world) == {"bank": True, "inventory": True}

    assert await live_participants(world) == {"bank": True, "inventory": False}


async def test_registration_succeeds_when_coordinator_starts_later(
    world: World, participant: trypact.Participant, caplog: pytest.LogCaptureFixture
) -> None:
    await world.stop()
    async with participant.serve(coordinator=world.endpoint, grace=0.1) as server:
        await world.start()
        async with asyncio.timeout(SECONDS_MAX):
            await server.wait_registered()

        assert (await live_participants(world))["inventory"]


async def test_registration_warns_on_both_sides_when_endpoint_is_unreachable(
    world: World, participant: trypact.Participant, caplog: pytest.LogCaptureFixture
) -> None:
    advertised = "127.0.0.1:1"
    with capture_logs() as logged:
        async with participant.serve(
            coordinator=world.endpoint, advertise=advertised, grace=0.1
        ) as server:
            await server.wait_registered()

    assert f"the coordinator cannot call 'inventory' at {advertised}: " in caplog.text
    entries = [
        entry for entry in logged if entry["event"] == "registered instance cannot be called"
    ]
    assert [entry["endpoint"] for entry in entries] == [advertised]


@pytest.mark.soak
@pytest.mark.long
async def test_order_is_rejected_until_the_registered_address_first_responds(
    world: World, participant: trypact.Participant, scripted: Scripted
) -> None:
    assert world.coordinator is not None
    known = world.coordinator.coordinator.registry.participants()
    port, advertised = free_port(), free_port()
    reserve = [trypact.tcc("inventory.reserve", Reserve("a", 1))]
    async with (
        participant.serve(
            f"127.0.0.1:{port}",
            coordinator=world.endpoint,
            advertise=f"127.0.0.1:{advertised}",
            grace=0.1,
        ) as server,
        trypact.Client(world.endpoint) as client,
    ):
        await server.wait_registered()
        with pytest.raises(errors.ParticipantUnavailable, match="cannot call 'inventory'"):
            await client.execute("order", reserve, xid="1")
        assert (await client.decision("1")).decision is trypact.Decision.UNKNOWN

        async with Proxy(port, own_port=advertised):
            await until(lambda: not known["inventory"].instances.uncallable)
            await client.execute("order", reserve, xid="1")
    assert [call.operation.name for call in scripted.seen] == ["TRY", "CONFIRM"]


@pytest.mark.parametrize("listen", ["0.0.0.0:0", "[::]:0"])
async def test_participant_on_all_addresses_registers_local_address_of_its_connection(
    world: World,
    participant: trypact.Participant,
    listen: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    # As in a container without DNS.
    monkeypatch.setattr(socket, "gethostname", lambda: "no-such-host.invalid")
    async with participant.serve(listen, coordinator=world.endpoint, grace=0.1) as server:
        await server.wait_registered()

        port = server.endpoint.rpartition(":")[2]
        assert server.endpoint == f"127.0.0.1:{port}"
        assert server.instance == f"no-such-host.invalid:{port}"
        assert world.coordinator is not None
        [ping] = await world.coordinator.coordinator.registration.ping("inventory")
        assert (ping.instance.endpoint, ping.error) == (server.endpoint, None)
    assert not caplog.text


@pytest.mark.parametrize("ahead_s", [6, -6])
@pytest.mark.real_time
async def test_participant_executes_calls_when_its_clock_differs(
    world: World,
    participant: trypact.Participant,
    ahead_s: int,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    await world.stop()
    # The journal's clock, and so the coordinator's.
    clock = "trypact_coordinator.journal.sqlite.journal.wall_clock_us"
    monkeypatch.setattr(clock, lambda: now_us() - ahead_s * 1_000_000)
    with capture_logs() as logged:
        await world.start()
        async with (
            participant.serve(coordinator=world.endpoint, grace=0.1) as server,
            trypact.Client(world.endpoint) as client,
        ):
            await server.wait_registered()
            # The coordinator's timeout of a call is 5 s.
            branch = trypact.tcc("inventory.reserve", {"sku": "a", "quantity": 2})
            outcome = await client.execute("order", [branch])
            assert world.coordinator is not None
            views = world.coordinator.coordinator.registry.overview()

    assert outcome.state is trypact.State.CONFIRMED
    [ahead_us] = [view.clock_ahead_us for view in views if view.name == "inventory"]
    assert ahead_us / 1e6 == pytest.approx(ahead_s, abs=0.5)
    direction = "ahead of" if ahead_s > 0 else "behind"
    warning = rf"the clock of this machine is [56]\.\d s {direction} that of the coordinator"
    assert re.search(warning, caplog.text)
    [warning] = [
        entry
        for entry in logged
        if entry["event"].startswith("a participant's clock")
        and entry["participant"] == "inventory"
    ]
    assert warning["ahead_seconds"] == pytest.approx(ahead_s, abs=0.5)


async def test_registration_is_repeated_when_instance_is_unknown(world: World) -> None:
    pauses: asyncio.Queue[float] = asyncio.Queue()
    heartbeat = asyncio.Semaphore(0)

    async def sleep(seconds: float) -> None:
        pauses.put_nowait(seconds)
        await heartbeat.acquire()

    request = registration_request("inventory", "one", "127.0.0.1:1", {"ship": (Kind.MESSAGE,)})
    registration = Registration(world.endpoint, request, sleep)
    registration.start()
    # The heartbeat is sent slightly earlier than the coordinator's interval.
    assert 4.0 <= await pauses.get() <= 5.0
    heartbeat.release()
    await pauses.get()
    assert world.coordinator is not None
    registry = world.coordinator.coordinator.registry
    await registry.deregister("inventory", "one")
    assert not (await live_participants(world))["inventory"]

    heartbeat.release()
    await pauses.get()

    assert (await live_participants(world))["inventory"]
    await registration.stop()


async def test_registration_logs_repeated_error_once(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    pauses: asyncio.Queue[float] = asyncio.Queue()

    async def sleep(seconds: float) -> None:
        pauses.put_nowait(seconds)

    request = registration_request("No Name", "one", "127.0.0.1:1", {"ship": (Kind.MESSAGE,)})
    registration = Registration(world.endpoint, request, sleep)
    registration.start()
    waits = [await pauses.get() for _ in range(8)]
    await registration.stop()

    assert waits[0] <= 0.2
    assert 1.5 <= waits[-1] <= 3.0
    assert caplog.text.count("registering No Name with the coordinator") == 1
    assert "INVALID_ARGUMENT" in caplog.text


async def test_registration_logs_warning_about_different_actions(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    for instance, verb in (("one", "ship"), ("two", "send")):
        # The coordinator's own endpoint answers its health check.
        request = registration_request("inventory", instance, world.endpoint, {verb: (Kind.TCC,)})
        registration = Registration(world.endpoint, request)
        registration.start()
        async with asyncio.timeout(SECONDS_MAX):
            await registration.registered.wait()
        if instance == "one":
            assert not caplog.text
            first = registration
    assert "warning from the coordinator at" in caplog.text
    assert "other instances of 'inventory' are live and" in caplog.text
    await registration.stop()
    await first.stop()


@pytest.mark.parametrize("actions", [{"send": (Kind.TCC,)}, {"ship": (Kind.SAGA,)}])
async def test_registration_logs_warning_if_open_branches_need_a_removed_action(
    world: World, caplog: pytest.LogCaptureFixture, actions: dict[str, tuple[Kind, ...]]
) -> None:
    for served in ({"ship": (Kind.TCC,)}, actions):
        assert not caplog.text
        # The coordinator's own endpoint answers its health check, and no calls.
        request = registration_request("inventory", "one", world.endpoint, served)
        registration = Registration(world.endpoint, request)
        registration.start()
        async with asyncio.timeout(SECONDS_MAX):
            await registration.registered.wait()
        if served is not actions:
            async with trypact.Client(world.endpoint) as client:
                await client.execute("order", [trypact.tcc("inventory.ship")], wait_until="begun")
        await registration.stop()

    assert "one does not serve actions of open branches: 1 of inventory.ship (tcc)" in caplog.text


async def test_registration_logs_recovery_after_coordinator_outage(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "trypact.participant")
    pauses: asyncio.Queue[float] = asyncio.Queue()
    heartbeat = asyncio.Semaphore(0)

    async def sleep(seconds: float) -> None:
        pauses.put_nowait(seconds)
        await heartbeat.acquire()

    def logged_levels() -> list[str]:
        return [
            record.levelname
            for record in caplog.records
            if re.search("inventory one is registered|cannot be reached", record.getMessage())
        ]

    async def beat_until_logged(level: str) -> None:
        async with asyncio.timeout(SECONDS_MAX):
            while logged_levels()[-1] != level:
                heartbeat.release()
                await pauses.get()

    request = registration_request("inventory", "one", world.endpoint, {"ship": (Kind.MESSAGE,)})
    registration = Registration(world.endpoint, request, sleep)
    registration.start()
    await pauses.get()
    assert logged_levels() == ["INFO"]
    heartbeat.release()
    await pauses.get()
    assert logged_levels() == ["INFO"]

    await world.stop()
    await beat_until_logged("WARNING")
    await world.start()
    await beat_until_logged("INFO")

    assert logged_levels().count("INFO") == 2
    assert "inventory one is registered with the coordinator" in caplog.text
    await registration.stop()


async def test_health_service_serves_the_standard_client(participant: trypact.Participant) -> None:
    statuses = health_pb2.HealthCheckResponse
    unknown = health_pb2.HealthCheckRequest(service="other")
    server = participant.serve(grace=SECONDS_MAX)
    async with server, grpc.aio.insecure_channel(server.endpoint) as channel:
        health: Any = health_pb2_grpc.HealthStub(channel)
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await health.Check(unknown)
        assert raised.value.code() == grpc.StatusCode.NOT_FOUND
        assert (await health.Watch(unknown).read()).status == statuses.SERVICE_UNKNOWN
        watch = health.Watch(health_pb2.HealthCheckRequest())
        assert (await watch.read()).status == statuses.SERVING

        _, change = await asyncio.gather(server.stop(), watch.read())

        assert change.status == statuses.NOT_SERVING

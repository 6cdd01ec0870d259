"""GrpcTransport with a scripted participant, over CallStream and unary calls."""

import asyncio
import itertools
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
import pytest_asyncio
import structlog
from trypact._shared.protocol import limits
from trypact.v1.transaction_pb2 import Answer as WireAnswer
from trypact_coordinator.core.events import Answer, Ok, Pending, Refused, Retry, Unknown
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import Decision, Failure, Operation
from trypact_coordinator.ports import Endpoint, LateAnswer
from trypact_coordinator.transport import call_stream, wire
from trypact_coordinator.transport.grpc import GrpcTransport

from tests.support.scripted_participant import (
    ScriptedParticipant,
    aborts,
    errs,
    hangs,
    ok,
    pends,
    refuses,
    retries,
    says,
)
from tests.support.servers.process import free_address
from tests.support.servers.proxy import Proxy
from tests.support.transport import METADATA, a_call, send
from tests.timeouts import LONG_MS


@pytest_asyncio.fixture(params=["call_stream", "unary"])
async def participant(request: pytest.FixtureRequest) -> AsyncIterator[ScriptedParticipant]:
    async with ScriptedParticipant(call_stream=request.param == "call_stream") as serving:
        yield serving


@pytest_asyncio.fixture
async def transport() -> AsyncIterator[GrpcTransport]:
    transport = GrpcTransport()
    yield transport
    await transport.close()


@pytest.mark.parametrize(
    ("script", "answer"),
    [
        (ok(b"r"), Ok(b"r")),
        (ok(b"x" * limits.RESULT_BYTES_MAX), Ok(b"x" * limits.RESULT_BYTES_MAX)),
        (refuses("out_of_stock"), Refused("out_of_stock")),
        (refuses("y" * limits.REASON_BYTES_MAX), Refused("y" * limits.REASON_BYTES_MAX)),
        (retries(250, "busy"), Retry(250, "busy")),
        (retries(-5), Retry(0)),
        (
            says(WireAnswer(retry=WireAnswer.Retry(overloaded=True))),
            Retry(0, "", Failure.OVERLOADED),
        ),
        (pends(), Pending()),
        (errs(Failure.NO_HANDLER, "?"), Unknown("NO_HANDLER: ?", Failure.NO_HANDLER)),
        (errs(0, "?"), Unknown("PARTICIPANT_ERROR: ?", Failure.PARTICIPANT_ERROR)),
        (errs(77, ""), Unknown("PARTICIPANT_ERROR: no details", Failure.PARTICIPANT_ERROR)),
        *(
            (errs(failure, "?"), Unknown("PARTICIPANT_ERROR: ?", Failure.PARTICIPANT_ERROR))
            for failure in (Failure.OVERLOADED, Failure.NO_INSTANCE, Failure.QUEUE_FULL)
        ),
    ],
)
async def test_transport_returns_participant_answer(
    transport: GrpcTransport,
    participant: ScriptedParticipant,
    script: object,
    answer: Answer,
) -> None:
    participant.on("b", "Try", script)  # type: ignore[arg-type]

    assert await send(transport, participant.endpoint, a_call()) == answer


async def test_answer_after_the_timeout_is_a_late_answer(
    transport: GrpcTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The participant answers three calls late; the identity of the first is forgotten."""
    monkeypatch.setattr(call_stream, "TIMED_OUT_CALLS_MAX", 2)
    answers: asyncio.Queue[tuple[int, Answer | LateAnswer]] = asyncio.Queue()
    release = asyncio.Event()

    async def late(request: object, context: object) -> WireAnswer:
        await release.wait()
        return WireAnswer(ok=WireAnswer.Ok(result=b"late"))

    async with ScriptedParticipant(call_stream=True) as participant:
        participant.on("b", "Try", late)
        for attempt in (1, 2, 3):
            call = a_call(timeout_ms=60_000, attempt=attempt)
            transport.send(
                call,
                Endpoint(participant.endpoint),
                lambda call, answer: answers.put_nowait((call.attempt, answer)),
            )
        await participant.called("b", "Try", 3)
        # The calls time out only now, because the stream does not send expired calls.
        loop = asyncio.get_running_loop()
        real_time = loop.time
        monkeypatch.setattr(loop, "time", lambda: real_time() + 60)
        for attempt in (1, 2, 3):
            number, answer = await answers.get()
            assert number == attempt
            assert isinstance(answer, Unknown)
        release.set()
        late_answers = [await answers.get(), await answers.get()]
    assert sorted(number for number, _ in late_answers) == [2, 3]
    assert {answer for _, answer in late_answers} == {LateAnswer(Ok(b"late"))}
    assert answers.empty()


async def test_transport_shortens_reason_over_its_limit(
    transport: GrpcTransport, participant: ScriptedParticipant
) -> None:
    participant.on("b", "Try", refuses("y" * (limits.REASON_BYTES_MAX + 1)))

    answer = await send(transport, participant.endpoint, a_call())

    assert isinstance(answer, Refused)
    assert answer.reason.endswith("y…")
    assert len(answer.reason.encode()) == limits.REASON_BYTES_MAX


@pytest.mark.parametrize(
    ("script", "error"),
    [
        (says(WireAnswer()), "INVALID_ANSWER: the answer has none of ok, refused, retry, pending"),
        (says(b""), "INVALID_ANSWER: the answer has none of ok, refused, retry, pending"),
        (says(b"\xff\xffgarbage"), "INVALID_ANSWER: 9 bytes are not a valid "),
        (ok(b"x" * (limits.RESULT_BYTES_MAX + 1)), "INVALID_ANSWER: the result has 65537 bytes"),
        (ok(b"x" * 5_000_000), "RESOURCE_EXHAUSTED: "),
        (errs(Failure.HANDLER_FAILED, "d" * 5_000), "HANDLER_FAILED: ddd"),
    ],
)
async def test_invalid_response_becomes_unknown_with_reason(
    transport: GrpcTransport, participant: ScriptedParticipant, script: object, error: str
) -> None:
    participant.on("b", "Try", script)  # type: ignore[arg-type]

    answer = await send(transport, participant.endpoint, a_call())

    assert isinstance(answer, Unknown)
    assert answer.error.startswith(error)
    assert len(answer.error.encode()) <= limits.REASON_BYTES_MAX


@pytest.mark.parametrize(
    ("code", "failure"),
    [
        (grpc.StatusCode.UNAVAILABLE, Failure.UNREACHABLE),
        (grpc.StatusCode.UNAUTHENTICATED, Failure.CALL_KEY_REJECTED),
        (grpc.StatusCode.UNIMPLEMENTED, Failure.NO_HANDLER),
        (grpc.StatusCode.PERMISSION_DENIED, Failure.PARTICIPANT_ERROR),
    ],
)
async def test_grpc_status_becomes_unknown_with_its_failure(
    transport: GrpcTransport, code: grpc.StatusCode, failure: Failure
) -> None:
    async with ScriptedParticipant() as participant:
        participant.on("b", "Try", aborts(code, "d" * 5_000))

        answer = await send(transport, participant.endpoint, a_call())

    assert isinstance(answer, Unknown)
    assert answer.failure is failure
    assert answer.error.startswith(f"{code.name}: ddd")
    assert len(answer.error.encode()) <= limits.REASON_BYTES_MAX


async def test_instance_that_ends_its_stream_before_an_answer_is_unreachable(
    transport: GrpcTransport,
) -> None:
    async def ends(requests: object, context: Any) -> None:
        await context.read()

    methods = {"CallStream": grpc.stream_stream_rpc_method_handler(ends)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler(wire.SERVICE, methods)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        answer = await send(transport, f"127.0.0.1:{port}", a_call(timeout_ms=600_000))
    finally:
        await server.stop(None)

    assert answer == Unknown("UNAVAILABLE: the participant ended the stream", Failure.UNREACHABLE)


async def test_call_to_hanging_participant_times_out(
    transport: GrpcTransport, participant: ScriptedParticipant
) -> None:
    participant.on("b", "Try", hangs())

    answer = await send(transport, participant.endpoint, a_call(timeout_ms=50))

    assert isinstance(answer, Unknown)
    assert answer.failure is Failure.TIMED_OUT


async def test_call_is_unknown_when_participant_dies(
    transport: GrpcTransport, participant: ScriptedParticipant
) -> None:
    participant.on("b", "Try", hangs())
    sent = asyncio.create_task(send(transport, participant.endpoint, a_call()))
    await participant.called("b", "Try")

    await participant.die()

    answer = await sent
    assert isinstance(answer, Unknown)
    assert answer.failure in (Failure.UNREACHABLE, Failure.NO_ANSWER)


@pytest.mark.one_case
@pytest.mark.long
async def test_silent_connection_is_replaced(
    transport: GrpcTransport, participant: ScriptedParticipant
) -> None:
    async with Proxy(participant.port) as proxy, asyncio.timeout(60):
        endpoint, attempts = f"127.0.0.1:{proxy.port}", itertools.count(1)

        async def until_answered() -> None:
            while (
                await send(transport, endpoint, a_call(Operation.TRY, 2_500, next(attempts)))
                != Ok()
            ):
                pass

        await until_answered()
        proxy.abandon_connections()

        await until_answered()


async def test_refused_connection_is_unknown_at_once(transport: GrpcTransport) -> None:
    endpoint = free_address()

    answer = await send(transport, endpoint, a_call())

    assert answer == Unknown(f"UNAVAILABLE: {endpoint}: Connection refused", Failure.UNREACHABLE)


@pytest.mark.parametrize("endpoint", ["", "no address", "127.0.0.1:99999", "::::", "\x00:1"])
async def test_invalid_endpoint_is_unknown(transport: GrpcTransport, endpoint: str) -> None:
    answer = await send(transport, endpoint, a_call(timeout_ms=200))

    assert isinstance(answer, Unknown)


@pytest.mark.parametrize("operation", list(Operation))
async def test_call_has_all_fields(
    transport: GrpcTransport, participant: ScriptedParticipant, operation: Operation
) -> None:
    await send(transport, participant.endpoint, a_call(operation))

    [(method, request)] = participant.calls
    assert method == operation.name.capitalize()
    body = request.call
    assert (body.xid, body.branch_id, body.kind, body.action) == ("x", "b", 1, "inventory.reserve")
    assert (body.payload, body.attempt, body.not_after_us) == (b"\x00\xff", 3, 12_345)
    assert body.trace_parent == "00-trace"
    assert dict(body.metadata) == dict(METADATA)
    if operation is Operation.DELIVER:
        assert request.decision == Decision.CANCEL.value


async def test_calls_to_one_endpoint_share_a_connection(participant: ScriptedParticipant) -> None:
    transport = GrpcTransport(connections_max=1)

    async with ScriptedParticipant() as other:
        for endpoint in (participant.endpoint, other.endpoint, participant.endpoint):
            assert await send(transport, endpoint, a_call()) == Ok()
        concurrent = await asyncio.gather(
            *(
                send(transport, p.endpoint, a_call(attempt=attempt))
                for p in (participant, other)
                for attempt in (1, 2)
            )
        )

    assert concurrent == [Ok()] * 4
    await transport.close()


async def test_answer_callback_that_raises_does_not_affect_later_calls(
    transport: GrpcTransport, participant: ScriptedParticipant
) -> None:
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(lambda *_: None)
    taken = asyncio.Event()

    def fails(_call: Call, _answer: Answer) -> None:
        taken.set()
        raise ZeroDivisionError("a bug")

    transport.send(a_call(), Endpoint(participant.endpoint), fails)
    await taken.wait()

    assert await send(transport, participant.endpoint, a_call()) == Ok()


async def test_transport_close_answers_pending_calls(participant: ScriptedParticipant) -> None:
    transport = GrpcTransport()
    participant.on("b", "Try", hangs())
    sent = asyncio.create_task(send(transport, participant.endpoint, a_call()))
    await participant.called("b", "Try")

    await transport.close()

    assert await sent == Unknown("CANCELLED: the coordinator is shutting down")
    late = await send(transport, participant.endpoint, a_call())
    assert late == Unknown("CANCELLED: the coordinator is shutting down")


async def test_call_sent_just_before_close_is_answered(
    participant: ScriptedParticipant,
) -> None:
    transport = GrpcTransport()
    answered = asyncio.get_running_loop().create_future()
    endpoint = Endpoint(participant.endpoint)
    transport.send(a_call(), endpoint, lambda _, answer: answered.set_result(answer))

    await transport.close()

    assert await answered == Unknown("CANCELLED: the coordinator is shutting down")


async def test_ping_returns_health_status(
    transport: GrpcTransport, participant: ScriptedParticipant
) -> None:
    assert await transport.ping(Endpoint(participant.endpoint), LONG_MS) is None

    await participant.health.enter_graceful_shutdown()
    not_serving = Unknown("NOT_SERVING", Failure.PARTICIPANT_ERROR)
    assert await transport.ping(Endpoint(participant.endpoint), LONG_MS) == not_serving

    await participant.die()
    failed = await transport.ping(Endpoint(participant.endpoint), LONG_MS)
    assert failed is not None
    assert failed.failure is Failure.UNREACHABLE


async def test_ping_reaches_a_restarted_participant_immediately(
    transport: GrpcTransport, participant: ScriptedParticipant
) -> None:
    await participant.die()
    # Failed calls put the connection into back-off.
    for _ in range(10):
        assert isinstance(await send(transport, participant.endpoint, a_call()), Unknown)

    async with ScriptedParticipant(port=participant.port):
        assert await transport.ping(Endpoint(participant.endpoint), LONG_MS) is None


@pytest.mark.parametrize(("is_deregistered", "warnings"), [(False, 1), (True, 0)])
async def test_transport_logs_an_unreachable_instance_unless_it_is_deregistered(
    transport: GrpcTransport, is_deregistered: bool, warnings: int
) -> None:
    endpoint = Endpoint(free_address(), is_deregistered=is_deregistered)
    answers: asyncio.Queue[Answer | LateAnswer] = asyncio.Queue()

    with structlog.testing.capture_logs() as logs:
        transport.send(a_call(), endpoint, lambda call, answer: answers.put_nowait(answer))
        assert isinstance(await answers.get(), Unknown)

    assert sum("cannot be reached" in each["event"] for each in logs) == warnings

"""LoopbackTransport fulfils the contract of the Transport port."""

import asyncio

from trypact_coordinator.core.events import Answer, Ok, Unknown
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import BranchSpec, Decision, Failure, Kind, Operation
from trypact_coordinator.ports import Endpoint, LateAnswer
from trypact_coordinator.transport.loopback import LoopbackTransport

from tests.timeouts import LONG_MS


def a_call(timeout_ms: int = LONG_MS) -> Call:
    branch = BranchSpec("b", Kind.TCC, "shop.do")
    return Call("x", branch, Operation.TRY, 1, Decision.UNDECIDED, timeout_ms, 1)


async def sent(
    transport: LoopbackTransport, endpoint: str = "shop", timeout_ms: int = LONG_MS
) -> list[Answer | LateAnswer]:
    """Send a call; return its answers a few turns of the event loop after the first."""
    answers: list[Answer | LateAnswer] = []
    answered = asyncio.Event()

    def done(_call: Call, answer: Answer | LateAnswer) -> None:
        answers.append(answer)
        answered.set()

    transport.send(a_call(timeout_ms), Endpoint(endpoint), done)
    assert answers == [], "the answer must not arrive before send returns"
    await answered.wait()
    for _ in range(5):
        await asyncio.sleep(0)
    return answers


async def test_loopback_call_gets_one_answer():
    async def serve(call: Call) -> Answer:
        return Ok(call.branch.id.encode())

    assert await sent(LoopbackTransport({"shop": serve})) == [Ok(b"b")]


async def test_loopback_call_to_missing_endpoint_is_unknown():
    (answer,) = await sent(LoopbackTransport({}))
    assert answer == Unknown("nothing serves shop", Failure.UNREACHABLE)


async def test_loopback_call_is_unknown_when_endpoint_raises():
    async def serve(call: Call) -> Answer:
        raise ValueError("broken")

    (answer,) = await sent(LoopbackTransport({"shop": serve}))
    assert answer == Unknown("ValueError: broken")


async def test_loopback_result_after_the_timeout_is_a_late_answer():
    released, finished = asyncio.Event(), asyncio.Event()

    async def serve(call: Call) -> Answer:
        await released.wait()
        finished.set()
        return Ok()

    answers = await sent(LoopbackTransport({"shop": serve}), "shop", 1)
    assert answers == [Unknown("no answer within 1 ms", Failure.TIMED_OUT)]
    released.set()
    await finished.wait()
    for _ in range(5):
        await asyncio.sleep(0)
    assert answers[1:] == [LateAnswer(Ok())]


async def test_loopback_close_answers_pending_calls_with_unknown():
    async def serve(call: Call) -> Answer:
        await asyncio.Event().wait()
        return Ok()

    transport = LoopbackTransport({"shop": serve})
    answers: list[Answer] = []
    transport.send(a_call(), Endpoint("shop"), lambda _, answer: answers.append(answer))
    await transport.close()
    assert answers == [Unknown("the transport was closed")]


async def test_loopback_ping_reports_missing_endpoint():
    async def serve(call: Call) -> Answer:
        return Ok()

    transport = LoopbackTransport({"shop": serve})
    assert await transport.ping(Endpoint("shop"), 100) is None
    unreachable = Unknown("nothing serves elsewhere", Failure.UNREACHABLE)
    assert await transport.ping(Endpoint("elsewhere"), 100) == unreachable

"""Sends single calls through the coordinator's transport."""

import asyncio

from trypact_coordinator.core.events import Answer
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import BranchSpec, Decision, Kind, Operation
from trypact_coordinator.ports import Endpoint
from trypact_coordinator.transport.grpc import GrpcTransport

from tests.support.waiting import SECONDS_MAX

METADATA = (("locale", "de"), ("tenant", "acme"))


def a_call(
    operation: Operation = Operation.TRY,
    timeout_ms: int = int(SECONDS_MAX * 1000),
    attempt: int = 3,
) -> Call:
    spec = BranchSpec(id="b", kind=Kind.TCC, action="inventory.reserve", payload=b"\x00\xff")
    decision = Decision.UNDECIDED if operation is Operation.TRY else Decision.CANCEL
    return Call("x", spec, operation, attempt, decision, timeout_ms, 12_345, "00-trace", METADATA)


async def send(transport: GrpcTransport, endpoint: str, call: Call) -> Answer:
    """Send a call and return its answer; checks that the callback runs later, and once."""
    loop = asyncio.get_running_loop()
    answers: list[Answer] = []
    first = loop.create_future()

    def done(_call: Call, answer: Answer) -> None:
        answers.append(answer)
        if not first.done():
            first.set_result(answer)

    transport.send(call, Endpoint(endpoint), done)
    assert not answers
    answer: Answer = await first
    await asyncio.sleep(0)
    assert len(answers) == 1
    return answer

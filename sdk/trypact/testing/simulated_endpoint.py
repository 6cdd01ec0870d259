"""The connection from a coordinator on virtual time to a participant on real time."""

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from typing import Any, TypeVar

from msgspec.structs import replace
from trypact_coordinator.core.events import Answer, Ok, Unknown
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.ports import FencePage, FenceQuery
from trypact_coordinator.transport import inspection, wire

from trypact import clock
from trypact.enums import Operation
from trypact.testing.faults import Scripts
from trypact.testing.history import History, describe_call
from trypact.testing.in_process_participant import InProcessParticipant
from trypact.testing.probes import ProbedAction
from trypact.testing.virtual_time import Bridge
from trypact.v1 import participant_pb2, transaction_pb2

ResultT = TypeVar("ResultT")


class SimulatedEndpoint:
    """Delivers calls to a participant, with faults, and converts times between both clocks.

    Args:
        participant: the destination.
        bridge: between the virtual loop of the coordinator and real time.
        now_us: returns the virtual time.
        scripts: the faults to inject.
        history: records faults and answers.
        probed: the actions whose calls are rehearsed.
    """

    def __init__(
        self,
        participant: InProcessParticipant,
        bridge: Bridge,
        now_us: Callable[[], int],
        scripts: Scripts,
        history: History,
        probed: Mapping[str, ProbedAction],
    ) -> None:
        self._participant = participant
        self._bridge = bridge
        self._now_us = now_us
        self._scripts = scripts
        self._history = history
        self._probed = probed
        self._real_loop = asyncio.get_running_loop()

    async def close(self) -> None:
        """Close the participant."""
        await self._participant.close()

    async def __call__(self, call: Call) -> Answer:
        """Deliver a call of the coordinator, with the next fault of its script."""
        # A fault is meant for the call that runs, and not for the choice of its database.
        only_chooses = self._participant.participant.databases.are_named and not call.database
        fault = None if only_chooses else self._scripts.next(call)
        if fault is None:
            return await self.deliver(call)
        self._history.record_fault(self._bridge.loop.now_us, call, fault.name)
        return await fault.apply(call, self.deliver)

    async def inspect(self, query: FenceQuery) -> FencePage | Unknown:
        """Read the participant's fence, without faults. The page has instants of real time."""
        read = partial(self._participant.inspector.answer, inspection.request_of(query))
        response = await self._in_real_time(f"Inspect of {query.participant}", read)
        return inspection.page_of_message(query, response.SerializeToString())

    async def _in_real_time(
        self, name: str, work: Callable[[], Coroutine[Any, Any, ResultT]]
    ) -> ResultT:
        def start(on_done: Callable[[asyncio.Task[ResultT]], None]) -> None:
            self._real_loop.create_task(work()).add_done_callback(on_done)

        return (await self._bridge.run_in_real_time(name, start)).result()

    async def deliver(self, call: Call, *, crash: bool = False) -> Answer:
        """Deliver a call without faults; see `faults.Deliver`."""
        ahead_us = self._now_us() - clock.now_us()
        body = participant_pb2.BranchCall(rehearsal=crash)
        not_after = call.not_after and max(1, call.not_after - ahead_us)
        wire.write_call(body, replace(call, not_after=not_after))
        operation = Operation(call.operation.name.lower())

        def start(on_reply: Callable[[transaction_pb2.Answer], None]) -> None:
            self._participant.handle_call(body, operation, call.decision.value, on_reply)

        async def send(*, rehearsal: bool) -> Answer:
            body.rehearsal, reply = rehearsal, self._real_loop.create_future()
            start(reply.set_result)
            return wire.decode(await reply)

        if crash or (probed := self._probed.get(call.branch.action)) is None:
            answer = wire.decode(await self._bridge.run_in_real_time(describe_call(call), start))
        else:
            # In one step, so that no other handler runs between the readings of the probe.
            answer = await self._in_real_time(describe_call(call), partial(probed.call, call, send))
        if isinstance(answer, Ok) and answer.expires_at_us:
            answer = replace(answer, expires_at_us=answer.expires_at_us + ahead_us)
        self._history.record_answer(self._bridge.loop.now_us, call, answer)
        return answer

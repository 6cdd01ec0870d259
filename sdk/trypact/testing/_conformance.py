"""Runs the coordinator's conformance suite against a participant in the test's process."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NoReturn

from trypact._call import IncomingCall
from trypact._coordinator import run_conformance
from trypact._enums import Kind, Operation
from trypact._participant.participant import Participant
from trypact._shared.testing.calls import Call
from trypact._shared.testing.conformance import REQUEST_TIMEOUT_S, ActionUnderTest
from trypact._shared.testing.report import NotConformant, Report
from trypact.errors import InvalidRequest, Refuse
from trypact.payload import encode
from trypact.testing._in_process_participant import InProcessParticipant
from trypact.testing._log_folding import folded_log
from trypact.testing._probes import read
from trypact.v1.transaction_pb2 import Answer
lazy from trypact._concurrency.greenlets import greenlet_spawn


async def conformance(
    participant: Participant | Callable[[], Participant],
    action: str | None = None,
    payload: Any = None,
    *,
    refused_payload: Any = None,
    pending_payload: Any = None,
    approve: Callable[[str], Any] | None = None,
    metadata: Mapping[str, str] | None = None,
    shared_results: Mapping[str, Any] | None = None,
    probe: Callable[[], Any] | None = None,
    waive: Collection[str] = (),
    request_timeout: float = REQUEST_TIMEOUT_S,
) -> Report:
    """Run all cases for one action of a participant in this process, for each of its kinds.

    Args:
        participant: the participant, or a function that returns it. With a function, crashes are
            tested too: each restart calls it again.
        action: for example "inventory.reserve"; optional if the participant has only one action.
        payload: a payload that the action can accept about sixty times in a row, or a function that
            returns such a payload for a number, which is different for each branch. Only
            branches that change the same rows can show a lost update, and only a stock that is
            exhausted within 200 Tries can show overselling.
        refused_payload: a payload that the action refuses, or a function that returns it.
        pending_payload: a payload whose Try returns PENDING, or a function that returns it. The
            suite then declines that Try.
        approve: a function of an xid that lets its pending Try succeed, as by paying on the
            provider's page; async, or sync on a thread. Pass it if `payload` waits for a buyer.
        metadata: the metadata of each call, for example its tenant.
        shared_results: the results of earlier steps by branch id, for `Call.result_of`.
        probe: reads the business state as any comparable value; async, or sync on a thread.
        waive: the checks that may be omitted: "probe", "refused-payload", "restart", "decline",
            "external-effects", "late-effect", "lost-updates", "open-branches", "decimal-places",
            "batch-results", and "try", "confirm" or "cancel" if that handler writes nothing, which
            a counter declares itself.
        request_timeout: seconds within which a call must succeed or be refused, retries included.

    Returns:
        The report, with the result of each case.

    Raises:
        NotConformant: a case fails, or is neither checked nor waived. The message is the report.
        InvalidRequest: the action is unknown.

    >>> waive = ["probe", "refused-payload", "restart"]
    >>> report = await conformance(inventory, "inventory.reserve", {"pieces": 1}, waive=waive)
    >>> report.passed, report.failed
    (True, ())
    """
    create = (lambda: participant) if isinstance(participant, Participant) else participant
    target = RestartableParticipant(create)
    action, kinds = _served(target.participant, action)
    subject = ActionUnderTest(
        action,
        Kind.TCC,
        _payloads(payload),
        refused_payload=None if refused_payload is None else _payloads(refused_payload),
        pending_payload=None if pending_payload is None else _payloads(pending_payload),
        decline=None if pending_payload is None else target.decline,
        approve=None if approve is None else lambda xid: read(partial(approve, xid)),
        probe=None if probe is None else partial(read, probe),
        restart=None if isinstance(participant, Participant) else target.restart,
        waived=waive,
        request_timeout=request_timeout,
        metadata=metadata or {},
        shared_results={step: encode(result) for step, result in (shared_results or {}).items()},
    )
    return await _run_all_kinds(target, subject, kinds)


async def _run_all_kinds(
    target: RestartableParticipant, subject: ActionUnderTest, kinds: Sequence[Kind]
) -> Report:
    """Run the cases for each kind, and close the participant. Raises NotConformant."""
    subjects = [
        replace(subject, kind=kind, fits_request=partial(target.fits_request, subject.action, kind))
        for kind in kinds
    ]
    with folded_log():
        report = await run_conformance(target, subjects)
    if not report.passed:
        raise NotConformant(report)
    return report


def _served(participant: Participant, action: str | None) -> tuple[str, Sequence[Kind]]:
    """Return the named or the only action, with its kinds. Raises InvalidRequest."""
    served = {f"{participant.name}.{verb}": kinds for verb, kinds in participant.actions.items()}
    if action is None and len(served) == 1:
        (action,) = served
    if action is None or action not in served:
        names = ", ".join(served) or "none"
        raise InvalidRequest(f"action {action!r} is not served; available actions: {names}")
    return action, served[action]


def _payloads(payload: Any) -> Callable[[int], bytes]:
    if callable(payload):
        return lambda number: encode(payload(number))
    data = encode(payload)
    return lambda number: data


class RestartableParticipant:
    """The `LocalParticipant` of a conformance run, which has two instances.

    Args:
        make: returns the participant; called again for each restart.
    """

    def __init__(self, make: Callable[[], Participant]) -> None:
        self._make = make
        self._start()

    def _start(self) -> None:
        self.participant = participant = self._make()
        self._process = InProcessParticipant(
            participant.runner, participant.handler_context, instances=2
        )

    async def call_together(self, calls: Sequence[Call]) -> list[Answer]:
        return await self._process.call_together(calls)

    async def call_fence(self, request: Any) -> Any:
        return await self._process.call_fence(request)

    def fits_request(self, action: str, kind: Kind, payload: bytes) -> bool:
        """Whether a payload fits the action's request type, with the places that it declares."""
        operation = Operation.TRY if kind in (Kind.TCC, Kind.SAGA) else Operation.DELIVER
        call = IncomingCall("", "", action, kind, operation, payload=payload)
        try:
            self.participant.runner.actions.handler_of(call).argument(call)
        except Refuse:
            return False
        return True

    async def decline(self, xid: str, database: str) -> None:
        """Complete the pending Try of the branch "b" as refused, as a completer does."""

        def refuse(connection: object) -> NoReturn:
            raise Refuse("declined")

        fence = self.participant.runner.databases.fence(database)
        complete = partial(fence.run_and_complete, xid, "b", Operation.TRY, refuse)
        if fence.is_async:
            await greenlet_spawn(complete)
        else:
            await read(complete)

    async def restart(self) -> None:
        """Replace the participant by a new one, without the state of its memory."""
        await self._process.close()
        self._start()

    async def close(self) -> None:
        await self._process.close()

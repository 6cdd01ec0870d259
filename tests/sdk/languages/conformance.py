"""Runs the conformance suite on an example, with crashes at an exact moment.

The suite kills a participant only between calls. For a further case, a trigger on the fence's table
holds a call in `trypact_ok`, after the handler and before the commit, until the crash has happened.
"""

import asyncio
import json
import re
from dataclasses import dataclass

from trypact._shared.protocol.signatures import key_of
from trypact._shared.testing.conformance import ActionUnderTest
from trypact._shared.testing.report import CaseStatus
from trypact.v1 import participant_pb2, transaction_pb2
from trypact_coordinator.core.events import Refused, Unknown
from trypact_coordinator.core.transaction import Kind, Operation
from trypact_coordinator.testing.conformance import run_cases
from trypact_coordinator.testing.conformance.case_run import Branch, CaseRun
from trypact_coordinator.testing.conformance.cases import CASES, RETRY_MUST, Case
from trypact_coordinator.testing.conformance.http_target import HttpTarget
from trypact_coordinator.testing.conformance.signature_cases import SIGNATURE_CASES

from tests.support.language_services import Service, connect, execute
from tests.support.repository import read
from tests.support.waiting import SECONDS_MAX

_TRIGGER = "TRIGGER gate AFTER UPDATE ON trypact_fence FOR EACH ROW"
_IS_AFTER_HANDLER = "NEW.status <> OLD.status AND NEW.status IN ('TRIED', 'CONFIRMED', 'CANCELLED')"
# Lets concurrent calls of one branch overlap.
_PAUSE_S = 0.03


@dataclass(frozen=True)
class _Gate:
    """The statements of a lock, for which each call waits after its handler."""

    install: str
    close: str
    waiting_sessions: str
    end_session: str


_GATES = {
    "postgresql": _Gate(
        # Not a trigger, because the row is written before the handler.
        "; ".join(
            f"ALTER FUNCTION trypact_{name} RENAME TO gated_{name}; "
            f"CREATE FUNCTION trypact_{name}(text, text, text) RETURNS text SET lock_timeout = 0 "
            f"LANGUAGE plpgsql AS 'DECLARE answer text := gated_{name}($1, $2, $3); BEGIN "
            f"PERFORM pg_sleep({_PAUSE_S}), pg_advisory_xact_lock_shared(1); RETURN answer; END'"
            for name in ("ok_until", "ok_fields")
        ),
        "SELECT pg_advisory_lock(1)",
        "SELECT pid FROM pg_stat_activity WHERE pg_backend_pid() = ANY(pg_blocking_pids(pid))",
        "SELECT pg_terminate_backend({})",
    ),
    "mysql": _Gate(
        f"CREATE {_TRIGGER} IF {_IS_AFTER_HANDLER} THEN "
        f"DO SLEEP({_PAUSE_S}), GET_LOCK('gate', 900), RELEASE_LOCK('gate'); END IF",
        "DO GET_LOCK('gate', 900)",
        "SELECT id FROM information_schema.processlist WHERE state = 'User lock'",
        "KILL {}",
    ),
}


class _Crashes:
    def __init__(self, service: Service) -> None:
        self._service = service
        self._gate = _GATES[service.database_url.partition(":")[0]]
        execute(service.database_url, self._gate.install)

    async def crash_before_commit(self, case: CaseRun) -> None:
        """A call has no effect if its database session or its process is killed."""
        cancelled, confirmed = case.branch(), case.branch()
        await case.expect_ok(Operation.TRY, confirmed, RETRY_MUST)
        for operation, branch in (
            (Operation.TRY, cancelled),
            (Operation.CANCEL, cancelled),
            (Operation.CONFIRM, confirmed),
        ):
            before = await case.business_state()
            for of_process in (False, True):
                await self._crash(case, operation, branch, of_process=of_process)
            await case.restart()
            await case.expect_state(before, "An interrupted call had an effect.")
            await case.expect_ok(operation, branch, RETRY_MUST)

    async def _crash(
        self, case: CaseRun, operation: Operation, branch: Branch, *, of_process: bool
    ) -> None:
        with connect(self._service.database_url) as run:
            run(self._gate.close)
            call = asyncio.create_task(case.call(operation, branch))
            async with asyncio.timeout(SECONDS_MAX):
                while not (waiting := run(self._gate.waiting_sessions)):
                    assert not call.done() or isinstance(call.result(), Unknown), call.result()
                    await asyncio.wait([call], timeout=0.02)
            if of_process:
                self._service.kill()
            else:
                run(self._gate.end_session.format(waiting[0][0]))
            assert isinstance(await call, Unknown)


def documented_payload(action: str) -> dict[str, object]:
    """Return the payload with which the guide runs the suite on an action of an example."""
    guide = read("docs/how-to/test-your-participant.md").text
    (payload,) = re.findall(rf"(?s)/trypact {re.escape(action)} .*?--payload '(.*?)'", guide)
    return dict(json.loads(payload))


async def check_conformance(
    service: Service,
    action: str,
    *,
    payload: dict[str, object],
    amount: str,
    refused: object,
    probe: str,
) -> None:
    """Run all conformance cases, and fail unless each passes and each wrong amount is refused.

    Args:
        service: the example.
        action: its tcc action.
        payload: a payload that the action accepts.
        amount: the field of the payload that must be a positive integer.
        refused: a payload that the action refuses.
        probe: the path whose GET shows the business state.
    """

    async def restart() -> None:
        service.kill()
        await asyncio.to_thread(service.start)

    subject = ActionUnderTest(
        action,
        "tcc",
        lambda _: json.dumps(payload, ensure_ascii=False).encode(),
        refused_payload=lambda _: json.dumps(refused).encode(),
        probe=lambda: asyncio.to_thread(service.get, probe),
        restart=restart,
        request_timeout=SECONDS_MAX,
    )
    crashes = Case(_Crashes(service).crash_before_commit, frozenset({Kind.TCC}))
    target = HttpTarget(service.participant_url, key_of(service.secret))
    try:
        report = await run_cases(target, subject, (*CASES, *SIGNATURE_CASES, crashes))
        before = service.get(probe)
        for number, wrong in enumerate([-5, 0, 0.4, 1e21, 10**30, "five", "NaN", True, None]):
            call = participant_pb2.BranchCall(
                xid=f"wrong-amount-{number}",
                branch_id="it",
                action=action,
                kind=transaction_pb2.BRANCH_KIND_TCC,
                payload=json.dumps(payload | {amount: wrong}).encode(),
            )
            assert isinstance(await target.call(Operation.TRY, call), Refused), wrong
        assert service.get(probe) == before
    finally:
        await target.close()
    # No Try of the examples is pending, and their amounts are integers.
    others = [one for one in report.results if one.name not in ("declined-try", "decimal-places")]
    not_passed = [one for one in others if one.status is not CaseStatus.PASSED]
    assert not not_passed, not_passed
    assert "crash-before-commit" in {one.name for one in report.results}

"""The run of one case: calls the participant, checks its answers and records the trace."""

import asyncio
import statistics
import uuid
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple, cast

from trypact._shared.protocol.refusals import decode_reason
from trypact._shared.protocol.signatures import SECRET_VARIABLE
from trypact._shared.protocol.slow_commits import bounded_slow_commit_ms
from trypact._shared.testing.conformance import ActionUnderTest
from trypact._shared.testing.probe_findings import OUTSIDE_THE_FENCE
from trypact.v1 import participant_pb2

from trypact_coordinator.core.events import (
    Answer,
    DatabaseChosen,
    Ok,
    Pending,
    Refused,
    Retry,
    SkippedRow,
    Unknown,
)
from trypact_coordinator.core.transaction import Failure, FenceStatus, Kind, Operation
from trypact_coordinator.journal.wall_clock import wall_clock_us
from trypact_coordinator.ports import (
    FencePage,
    FenceQuery,
    Skip,
    SkipAnswer,
)
from trypact_coordinator.testing.conformance.target import (
    BatchTarget,
    Description,
    StreamTarget,
    Target,
    Unreachable,
    wire_number,
)
from trypact_coordinator.testing.history import EQUAL_FAILURES_MAX, describe_answer

# Deadline of each Try; long, because expired ones are a case of their own.
TRY_TIMEOUT_US = 600_000_000
# Delay after the first call, unless the participant chose one; doubles with each attempt.
RETRY_DELAY_S = 0.05
RETRY_DELAY_S_MAX = 1.0
# Attempts of a call that must not succeed.
REFUSAL_ATTEMPTS = 3
# A slow commit lasts as long as this many measured calls.
CALLS_PER_SLOW_COMMIT = 4
# The failures with which a participant can report an error of its fence after the handler.
_ROLLED_BACK = (Failure.PARTICIPANT_ERROR, Failure.HANDLER_FAILED, Failure.DATABASE_UNAVAILABLE)
_NOT_IDEMPOTENT = "The external effect is not idempotent. Use `effect.key` or `effect.state`."
_NEEDS_APPROVAL = " If it waits for a buyer, supply a way to approve it."

NO_PROBE = "supply a probe that reads the data of the handlers"

# Why an operation must succeed; shown when it is refused.
TRY_MUST = "Pass a payload that this action accepts."
CONFIRM_MUST = "Confirm must always succeed: the transaction is decided and cannot be undone."
CANCEL_MUST = "Cancel must always succeed, or the effects of Try are never undone."
DELIVER_MUST = "A delivery must always succeed: the coordinator retries it until then."
PIVOT_MUST = (
    "Pass a payload that this action accepts. Nothing undoes a local pivot, so if it consumes a "
    "cart or a coupon, create those with the numbers 1 to 200 before each run, and name them with "
    "%n in the payload."
)


@dataclass
class Findings:
    """The facts about an action that decide which cases can fail. All its cases share them."""

    description: Description = field(default_factory=Description)
    # The operations that have not changed the probe in the case `atomicity`.
    invisible: set[Operation] = field(default_factory=set)
    # Whether a rehearsal has found a fence for effects that no rollback can undo.
    has_external_effects: bool = False
    # The operations whose commit the fence has not delayed, although a case has requested it.
    undelayed: set[Operation] = field(default_factory=set)
    # The failed case without which the later cases cannot run.
    failed_prerequisite: str = ""


class Failed(Exception):
    """The participant broke the rule of the case. The message has the rule and its reason."""


class NotServed(Failed):
    """The participant has no handler for the call. The message lists its actions."""


class IsLocalPivot(Exception):
    """The action is a local pivot, so it has refused a Try that could be cancelled."""


class NotApplicable(Exception):
    """The action does not show the feature that the case tests. The message names the feature."""


class NotChecked(Exception):
    """The case could not have found its fault. The message says what to supply."""

    def __init__(self, message: str, *waivers: str) -> None:
        super().__init__(message)
        self.waivers = waivers


def kind_of(subject: ActionUnderTest) -> Kind:
    """Return the kind of the tested branches."""
    return Kind[subject.kind.upper()]


def is_unanswered(answer: Answer) -> bool:
    """Whether a call has got no reply, and therefore shows nothing about the participant."""
    failures = (Failure.TIMED_OUT, Failure.UNREACHABLE)
    return isinstance(answer, Unknown) and answer.failure in failures


class TraceLine(NamedTuple):
    """Consecutive attempts of a call with the same answer."""

    # For example "Try" or "Rehearsal of Try".
    name: str
    branch_id: str
    answer: str
    first: int
    last: int

    def __str__(self) -> str:
        attempts = f"#{self.first}" + (f" to #{self.last}" if self.last > self.first else "")
        return f"{self.name} {attempts} of branch {self.branch_id} returned {self.answer}"


class Branch(NamedTuple):
    """The ids and the payload of a branch."""

    xid: str
    branch_id: str
    payload: bytes
    # The prefix is as long as a coordinator's, so that a provider's sandbox checks the keys'
    # length.
    key_prefix: str = "0123456789/"

    def with_new_xid(self, branch_id: str) -> Branch:
        """Return a branch of a new transaction with the same payload."""
        return Branch(_new_xid(), branch_id, self.payload)


def _new_xid() -> str:
    return f"conformance-{uuid.uuid7()}"


class Batch(NamedTuple):
    """The answers to calls that were sent together."""

    answers: list[Answer]
    # Whether there is evidence that one local transaction has run several of the calls.
    has_shared_commit: bool


class CaseRun:
    """Calls the participant for one case, and records the calls."""

    def __init__(
        self, target: Target, subject: ActionUnderTest, findings: Findings | None = None
    ) -> None:
        self.subject = subject
        self.kind = kind_of(subject)
        # The operation that begins a branch.
        has_try = self.kind in (Kind.TCC, Kind.SAGA)
        self.first_operation = Operation.TRY if has_try else Operation.DELIVER
        self.trace: list[TraceLine | str] = []
        self.target = target
        self.findings = findings or Findings()
        # The seconds that the successful calls without a slow commit have taken.
        self._durations: dict[Operation, list[float]] = {each: [] for each in Operation}
        # All branches of a case use the database that the participant has chosen for the first.
        self.database = ""
        self._approved: set[str] = set()

    def branch(self, branch_id: str = "b", payload: Callable[[int], bytes] | None = None) -> Branch:
        """Return a branch of a new transaction, by default with the accepted payload."""
        number = next(self.subject.numbers)
        return Branch(_new_xid(), branch_id, (payload or self.subject.payload)(number))

    # ------------------------------------------------------------ calls

    def slow_commit_ms(self, operation: Operation) -> int:
        """Return a wait that outlasts the calls of an operation, as this case has measured them."""
        typical_s = statistics.median_low(self._durations[operation] or [0.0])
        return bounded_slow_commit_ms(CALLS_PER_SLOW_COMMIT * typical_s * 1_000)

    async def call(
        self,
        operation: Operation,
        branch: Branch,
        *,
        attempt: int = 1,
        not_after_us: int | None = None,
        rehearsal: bool = False,
        slow_commit_ms: int = 0,
    ) -> Answer:
        """Send one call and return its answer. Raises IsLocalPivot."""
        body = self._body(operation, branch, attempt, not_after_us)
        body.rehearsal = rehearsal
        body.slow_commit = slow_commit_ms > 0
        body.slow_commit_ms = slow_commit_ms
        sent_at = asyncio.get_running_loop().time()
        answer = await self.target.call(operation, body)
        if isinstance(answer, DatabaseChosen):
            body.database = self.database = self.database or answer.name
            answer = await self.target.call(operation, body)
        if isinstance(answer, Ok) and not slow_commit_ms:
            self._durations[operation].append(asyncio.get_running_loop().time() - sent_at)
        name = ("Rehearsal of " if rehearsal else "") + operation.name.capitalize()
        self._record(TraceLine(name, branch.branch_id, describe_answer(answer), attempt, attempt))
        is_cancellable = operation is Operation.TRY and not body.no_cancel
        if (
            is_cancellable
            and isinstance(answer, Refused)
            and decode_reason(answer.reason)[0] == "NOT_A_PIVOT"
        ):
            raise IsLocalPivot
        return answer

    def can_send_batch(self, operation: Operation) -> bool:
        """Whether the operation has a batch handler, which `call_together` gives a batch."""
        target = self.target
        if isinstance(target, BatchTarget):
            return target.has_announced_batches(self.subject.action, self.kind, operation)
        described = self.findings.description.batch_operations
        return isinstance(target, StreamTarget) and operation in described

    async def call_together(
        self, operation: Operation, branches: Sequence[Branch], *, expired: Branch | None = None
    ) -> Batch:
        """Send calls in one message, after a call has chosen the database.

        Like a coordinator, this sends a call again alone if its batch has not answered it. The Try
        of the branch `expired` is past its deadline.
        """
        deadlines = {expired: wall_clock_us() - TRY_TIMEOUT_US}
        bodies = [self._body(operation, each, 1, deadlines.get(each)) for each in branches]
        name = f"Batched {operation.name.capitalize()}"

        async def complete(branch: Branch, answer: Answer | None) -> Answer:
            if answer is None:
                return await self.call(operation, branch, not_after_us=deadlines.get(branch))
            self._record(TraceLine(name, branch.branch_id, describe_answer(answer), 1, 1))
            return answer

        received: Sequence[Answer | None]
        if isinstance(self.target, BatchTarget):
            received = await self.target.call_batch(operation, bodies)
            has_shared_commit = sum(answer is not None for answer in received) > 1
        else:
            received = await cast("StreamTarget", self.target).call_together(operation, bodies)
            times = [row.changed_at for row in (await self.inspect(*branches)).rows]
            has_shared_commit = len(set(times)) < len(times)
        answers = await asyncio.gather(*map(complete, branches, received, strict=True))
        return Batch(answers, has_shared_commit)

    def _body(
        self, operation: Operation, branch: Branch, attempt: int, not_after_us: int | None
    ) -> participant_pb2.BranchCall:
        body = participant_pb2.BranchCall(
            xid=branch.xid,
            branch_id=branch.branch_id,
            kind=wire_number(self.kind),
            action=self.subject.action,
            payload=branch.payload,
            key_prefix=branch.key_prefix,
            attempt=attempt,
            metadata=self.subject.metadata,
            shared_results=self.subject.shared_results,
            database=self.database,
        )
        if operation is Operation.TRY:
            deadline_us = wall_clock_us() + TRY_TIMEOUT_US
            body.not_after_us = deadline_us if not_after_us is None else not_after_us
            body.no_cancel = self.subject.is_local_pivot
        return body

    def _record(self, line: TraceLine) -> None:
        """Add a line to the trace; merge it with the last one if only the attempt differs."""
        last = self.trace[-1] if self.trace else None
        if isinstance(last, TraceLine) and last[:3] == line[:3] and last.last + 1 == line.first:
            self.trace[-1] = last._replace(last=line.last)
        else:
            self.trace.append(line)

    async def call_until_final(
        self,
        operation: Operation,
        branch: Branch,
        *,
        rehearse: bool = False,
        or_pending: bool = False,
        slow_commit_ms: int = 0,
    ) -> Ok | Refused | Pending:
        """Retry a call until it succeeds or is refused, or with `or_pending` until it is accepted.

        With `rehearse`, a rehearsal precedes each attempt. Its error may have another cause, so
        only the success of the following attempt shows that it has reached the end of the handler.
        """
        loop = asyncio.get_running_loop()
        ends_at = loop.time() + self.subject.request_timeout
        answers: list[Answer] = []
        while True:
            attempt = len(answers) + 1
            is_rehearsed = rehearse and not any(isinstance(each, Pending) for each in answers)
            answer = await self.rehearse(operation, branch, attempt) if is_rehearsed else None
            # A postponed, refused or rejected rehearsal shows nothing, so it counts as the attempt.
            if answer is None or (isinstance(answer, Unknown) and answer.failure in _ROLLED_BACK):
                answer = await self.call(
                    operation, branch, attempt=attempt, slow_commit_ms=slow_commit_ms
                )
            answers.append(answer)
            repeated = answers[-EQUAL_FAILURES_MAX:] == [answer] * EQUAL_FAILURES_MAX
            match answer:
                case Ok() | Refused():
                    return answer
                case Pending() if or_pending:
                    return answer
                case Pending() if operation is Operation.TRY and await self._approve(branch):
                    continue
                case Retry(after_ms):
                    delay = min(after_ms / 1000, RETRY_DELAY_S_MAX)
                case Unknown(error, Failure.NO_HANDLER):
                    raise NotServed(error)
                case Unknown(failure=Failure.CALL_KEY_REJECTED):
                    raise Failed(
                        "The participant accepts only the calls of its coordinator. Over gRPC, "
                        f"start it without a coordinator. Over HTTP, set {SECRET_VARIABLE} to its "
                        "secret."
                    )
                # An unavailable participant, or its database, may be starting.
                case Unknown(unavailable=False) if repeated:
                    raise Failed(
                        f"{operation.name.capitalize()} returned the same error "
                        f"{EQUAL_FAILURES_MAX} times in a row."
                    )
                case _:
                    delay = min(RETRY_DELAY_S * 2**attempt, RETRY_DELAY_S_MAX)
            if loop.time() + delay > ends_at:
                raise Failed(
                    f"{operation.name.capitalize()} neither succeeded nor was refused within "
                    f"{self.subject.request_timeout:g} s."
                    + (_NEEDS_APPROVAL if isinstance(answer, Pending) and answer.result else "")
                )
            await asyncio.sleep(delay)

    async def _approve(self, branch: Branch) -> bool:
        """Approve a pending Try once, if the user has supplied a way. Return whether it did."""
        if self.subject.approve is None or branch.xid in self._approved:
            return False
        self._approved.add(branch.xid)
        await self.subject.approve(branch.xid)
        self.trace.append("the Try was approved")
        return True

    async def rehearse(self, operation: Operation, branch: Branch, attempt: int = 1) -> Answer:
        """Make the fence fail after the handler, and require an unchanged business state."""
        before = await self.business_state()
        # Twice, because a participant's first call often fails before its handler.
        for is_first in (True, False):
            answer = await self.call(operation, branch, attempt=attempt, rehearsal=True)
            if isinstance(answer, Ok | Pending):
                raise Failed(
                    "The participant ignores the field `rehearsal` of the call, so its atomicity "
                    "is unknown. Upgrade its Python SDK, or install the current routines of "
                    "`trypact fence sql`. A fence of your own must roll back after the handler "
                    "of such a call, and answer with an error."
                )
            if is_first and await self.has_intent(operation, branch):
                self.findings.has_external_effects = True
                before = await self.business_state()
            message = _NOT_IDEMPOTENT if self.findings.has_external_effects else OUTSIDE_THE_FENCE
            await self.expect_state(before, message)
        return answer

    async def has_intent(self, operation: Operation, branch: Branch) -> bool:
        """Whether the fence has committed a row before the handler, as for an external step."""
        page = await self._inspect([branch])
        pending = FenceStatus[f"{operation.name}_PENDING"]
        return isinstance(page, FencePage) and any(row.status is pending for row in page.rows)

    async def inspect(self, *branches: Branch, since_us: int = 0, cursor: str = "") -> FencePage:
        """Return the rows of branches, or else a page of changed rows. Raises NotApplicable."""
        match await self._inspect(branches, since_us, cursor):
            case Unknown(failure=Failure.NO_HANDLER):
                raise NotApplicable("the participant does not serve Inspect, which is optional")
            case Unknown(error):
                self.trace.append(f"Inspect failed: {error}")
                raise Failed(
                    "Inspect must return a valid page. A participant without it must answer "
                    "UNIMPLEMENTED over gRPC, and the error no_handler over HTTP."
                )
            case FencePage() as page:
                return page

    async def _inspect(
        self, branches: Sequence[Branch], since_us: int = 0, cursor: str = ""
    ) -> FencePage | Unknown:
        keys = tuple((branch.xid, branch.branch_id) for branch in branches)
        query = partial(FenceQuery, self.subject.action.partition(".")[0], keys, since_us, cursor)
        page = await self.target.call_fence(query(database=self.database))
        if isinstance(page, FencePage) and page.databases:
            # No call has chosen a database yet.
            return await self.target.call_fence(query(database=page.databases[0]))
        return page

    async def skip(self, operation: Operation, branch: Branch) -> SkippedRow:
        """Skip an operation, after a call has chosen the database. Raises NotApplicable."""
        action = self.subject.action
        skip = Skip(
            action.partition(".")[0],
            branch.xid,
            branch.branch_id,
            action,
            self.kind,
            operation,
            database=self.database,
        )
        name = f"Skip of {operation.name.capitalize()} of branch {branch.branch_id}"
        match await self.target.call_fence(skip):
            case SkipAnswer(row=SkippedRow() as row):
                previous = "null" if row.previous_status is None else row.previous_status.name
                self.trace.append(
                    f"{name} returned closed={row.closed}, previous_status={previous}"
                )
                return row
            case Unknown(failure=Failure.NO_HANDLER):
                raise NotApplicable("the participant does not serve Skip, which is optional")
            case Unknown(error):
                self.trace.append(f"{name} failed: {error}")
        raise Failed(
            "Skip must return a valid answer. A participant without it must answer UNIMPLEMENTED "
            "over gRPC, and the error no_handler over HTTP."
        )

    # ------------------------------------------------------------ checks

    def why_ok(self, operation: Operation) -> str:
        """Return why an operation must succeed, for the message about its refusal."""
        return {
            Operation.TRY: PIVOT_MUST if self.subject.is_local_pivot else TRY_MUST,
            Operation.CONFIRM: CONFIRM_MUST,
            Operation.CANCEL: CANCEL_MUST,
            Operation.DELIVER: DELIVER_MUST,
        }[operation]

    async def expect_ok(
        self, operation: Operation, branch: Branch, reason: str, **options: Any
    ) -> bytes:
        """Require that a call succeeds, and return its result. `reason` is the rule's."""
        answer = await self.call_until_final(operation, branch, **options)
        if not isinstance(answer, Ok):
            raise Failed(f"{operation.name.capitalize()} was refused. {reason}")
        return answer.result

    async def begin(self, branch: Branch) -> bytes:
        """Require that the first operation of a branch succeeds, and return its result."""
        operation = self.first_operation
        return await self.expect_ok(operation, branch, self.why_ok(operation))

    async def expect_not_ok(
        self, operation: Operation, branch: Branch, reason: str, **options: Any
    ) -> None:
        """Require that neither a call nor its retries succeed. `reason` is the rule's."""
        is_answered = False
        for attempt in range(1, REFUSAL_ATTEMPTS + 1):
            answer = await self.call(operation, branch, attempt=attempt, **options)
            if isinstance(answer, Ok | Pending):
                name = "PENDING" if isinstance(answer, Pending) else "OK"
                raise Failed(f"{operation.name.capitalize()} returned {name}. {reason}")
            if isinstance(answer, Refused):
                return
            is_answered = is_answered or not is_unanswered(answer)
        if not is_answered:
            raise Failed(
                f"{operation.name.capitalize()} got no response, so it may have succeeded."
            )

    def require_visible(self, *operations: Operation) -> None:
        """Raise NotChecked unless the probe shows the effects of these operations.

        Raises NotApplicable if all of them are empty operations of a counter.
        """
        writing = [each for each in operations if not self.findings.description.is_empty(each)]
        if not writing:
            raise NotApplicable(f"the counter writes nothing in its {_names(operations)}")
        if self.subject.probe is None:
            raise NotChecked(NO_PROBE, "probe")
        # A handler whose writes are lost looks like an empty handler, which is permitted.
        if invisible := [each for each in writing if each in self.findings.invisible]:
            raise NotChecked(
                f"{_names(invisible)} did not change the probe; supply a probe that reads these "
                "writes, and check that they are committed",
                *(each.name.lower() if self.subject.has_cancel else "probe" for each in invisible),
            )

    async def expect_state(self, before: Any, message: str) -> None:
        """Require that the business state is `before`; otherwise fail with the message."""
        now = await self.business_state()
        if now != before:
            self.trace.append(f"the business state was {before!r} and is {now!r}")
            raise Failed(message)

    @staticmethod
    def expect_equal(results: Sequence[bytes], message: str) -> None:
        """Require that all results are equal; otherwise fail with the message."""
        if any(result != results[0] for result in results):
            raise Failed(message)

    async def business_state(self) -> Any:
        """Read the business state; None without a probe."""
        return None if self.subject.probe is None else await self.subject.probe()

    # ------------------------------------------------------------ restarts

    async def restart(self) -> None:
        """Kill and restart the participant, and wait until it accepts calls."""
        if self.subject.restart is None:
            raise Failed("There is no way to restart the participant.")
        await self.subject.restart()
        try:
            await self.target.wait_ready(self.subject.request_timeout)
        except Unreachable as error:
            raise Failed(f"The participant is unreachable after its restart: {error}") from error
        self.trace.append("the participant was killed and restarted")


def _names(operations: Sequence[Operation]) -> str:
    return " and ".join(each.name.capitalize() for each in operations)

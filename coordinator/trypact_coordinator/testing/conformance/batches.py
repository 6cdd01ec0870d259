"""The cases that compare the calls of a batch handler in a batch with the same calls alone.

Calls that reach a participant in one message form one batch, whatever the load. A case still passes
only with evidence of a shared commit: two fence rows that have changed in the same microsecond, or
over HTTP two answers of one batch. It fails only for a difference that lone calls do not show in
any order.
"""

# ruff: noqa: D401 - the docstring of a case is its description for the report

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from trypact_coordinator.core.events import Answer, Ok, Pending, Refused
from trypact_coordinator.core.transaction import Operation
from trypact_coordinator.testing.conformance.case_run import (
    TRY_MUST,
    Batch,
    Branch,
    CaseRun,
    Failed,
    NotApplicable,
    NotChecked,
)
from trypact_coordinator.testing.conformance.lost_updates import succeed_in_turn

# A batch that shows nothing, for example after a timeout, is sent this many times.
ATTEMPTS_MAX = 3
# Results must be exchanged this many times in a row, because random results could be so by chance.
EXCHANGES_MIN = 10
# The positions of the accepted calls, and the size of their batch. A refused delivery leaves no
# fence row, so only two accepted deliveries can show a shared commit.
_BATCHES_WITH_REFUSALS = (((), 2), ((0,), 3), ((1,), 4), ((0, 1), 3))

KEEPS_WRITES = (
    "A batch has committed the writes of a refused call. Upgrade the participant's library. A "
    "fence of your own must never commit a handler run that has refused a call; see "
    "docs/reference/http.md#refusals-in-a-batch."
)
REFUSES_VALID_CALL = (
    "A batch has refused a call that succeeds alone, beside calls that are refused. A batch "
    "handler must change its variables and objects only for a call that it accepts, so check all "
    "lines of a call before you subtract the first. For a fence of your own, see "
    "docs/reference/http.md#refusals-in-a-batch."
)
WRONG_ORDER = (
    "A call in a batch received the response of another call. A batch handler must return one "
    "result for each call in the order of `calls`, even if it processes them in another order."
)
NO_BATCH_OVER_HTTP = (
    "in Python, calls over HTTP form a batch only by chance; run this case over gRPC, or with "
    "`trypact.testing.conformance`"
)
_NO_BATCH = "no batch was observed; supply a payload that the action accepts twice in one batch"
_RESULTS = "batch-results"


def has_batch_handler(case: CaseRun) -> bool:
    """Whether the Try or the delivery of the action has a batch handler."""
    operation = case.first_operation
    return case.can_send_batch(operation) or operation in case.findings.description.batch_operations


def can_send_batch(case: CaseRun) -> bool:
    """Whether the suite can send a batch of the action's Tries or deliveries."""
    return case.can_send_batch(case.first_operation)


class _Sender:
    """Sends the Tries or the deliveries of a case."""

    def __init__(self, case: CaseRun) -> None:
        self._case = case
        self.operation = case.first_operation

    async def alone(self, branches: Sequence[Branch]) -> Sequence[Answer]:
        """Send one call after another, and cancel the branches."""
        answers = [
            await self._case.call_until_final(self.operation, branch, or_pending=True)
            for branch in branches
        ]
        await self._finish(branches)
        return answers

    async def together(self, branches: Sequence[Branch]) -> Batch:
        """Send the calls in one message, and cancel the branches."""
        batch = await self._case.call_together(self.operation, branches)
        await self._finish(branches)
        return batch

    async def _finish(self, branches: Sequence[Branch]) -> None:
        """Leave no call that could change the business state later."""
        if self.operation is Operation.TRY:
            await succeed_in_turn(self._case, Operation.CANCEL, branches)
            return
        for branch in branches:
            await self._case.call_until_final(self.operation, branch)


# ---------------------------------------------------------------- the fence


async def duplicates_in_batch(case: CaseRun) -> None:
    """A duplicate in a batch gets the original response, and has no further effect."""
    effect = "A duplicate in a batch had an effect."
    repeated, other = case.branch("repeated"), case.branch("other")
    operation = case.first_operation
    if operation is Operation.TRY:
        # The other call is new, so that the handler runs. It may fail, as for a single seat.
        async with _undone_afterwards(case, [repeated, other], effect):
            for each in filter(case.can_send_batch, (Operation.TRY, Operation.CANCEL)):
                await _duplicate_beside(case, each, repeated, other)
    else:
        await succeed_in_turn(case, operation, [repeated, other])
        before = await case.business_state()
        await _duplicate_beside(case, operation, repeated, other)
        await case.expect_state(before, effect)
    case.require_visible(operation)


async def _duplicate_beside(
    case: CaseRun, operation: Operation, repeated: Branch, other: Branch
) -> None:
    first = await case.call_until_final(operation, repeated)
    second, _ = (await case.call_together(operation, [repeated, other])).answers
    if isinstance(second, Ok | Refused) and second != first:
        raise Failed("A duplicate in a batch must get the same response as the original call.")


async def late_tries_in_batch(case: CaseRun) -> None:
    """A Try after its Cancel or after its deadline fails in a batch too, and no other call does."""
    cancelled, expired = case.branch("cancelled"), case.branch("expired")
    await succeed_in_turn(case, Operation.CANCEL, [cancelled])
    # In separate batches, because a fence may reject the whole batch for one of them.
    for late in (cancelled, expired):
        timely = case.branch("timely")
        async with _undone_afterwards(case, [late, timely], "A late Try in a batch had an effect."):
            batch = await case.call_together(Operation.TRY, [late, timely], expired=expired)
            if isinstance(batch.answers[0], Ok | Pending):
                raise Failed("A late Try has succeeded in a batch. No Cancel would undo it.")
            await case.expect_ok(Operation.TRY, timely, TRY_MUST)


@asynccontextmanager
async def _undone_afterwards(
    case: CaseRun, branches: Sequence[Branch], message: str
) -> AsyncIterator[None]:
    """Cancel branches after a block, and require the earlier state if a lone Cancel restores it."""
    before = await case.business_state()
    control = case.branch("alone")
    await case.expect_ok(Operation.TRY, control, TRY_MUST)
    await succeed_in_turn(case, Operation.CANCEL, [control])
    is_restored_alone = await case.business_state() == before
    try:
        yield
    finally:
        await succeed_in_turn(case, Operation.CANCEL, branches)
    if is_restored_alone:
        await case.expect_state(before, message)


# ---------------------------------------------------------------- refusals


async def refusals_in_batch(case: CaseRun) -> None:
    """A refused call in a batch leaves no writes, and causes no other refusal.

    The libraries undo its writes, but cannot see what it has changed in the handler's variables.
    The case needs no waiver when the calls of such a batch run individually.
    """
    if case.subject.refused_payload is None:
        if case.first_operation is Operation.DELIVER:
            raise NotApplicable("the delivery has no refused payload")
        raise NotChecked("supply a payload that the action refuses", "refused-payload")
    if not can_send_batch(case):
        raise NotApplicable(NO_BATCH_OVER_HTTP)
    sender = _Sender(case)
    if not await _is_restored_alone(case, sender, [], 1):
        raise NotApplicable("supply a probe that a single refused call does not change")
    # Nothing undoes an accepted delivery, or a step without a compensation.
    is_undone = await _is_restored_alone(case, sender, [0], 2) and sender.operation is Operation.TRY
    for _ in range(ATTEMPTS_MAX):
        batches = [
            await _send_refused(case, sender, accepted_at, size, is_undone=is_undone)
            for accepted_at, size in _BATCHES_WITH_REFUSALS
        ]
        if any(batch.has_shared_commit for batch in batches):
            case.require_visible(sender.operation)
            return
    raise NotApplicable("the calls of each batch with a refusal ran individually")


async def _is_restored_alone(
    case: CaseRun, sender: _Sender, accepted_at: Sequence[int], size: int
) -> bool:
    """Whether lone calls leave the probe unchanged. Raises NotApplicable for unexpected answers."""
    before = await case.business_state()
    answers = await sender.alone(_branches(case, accepted_at, size))
    if not _are_expected(answers, accepted_at):
        raise NotApplicable(
            "supply a payload that the handler accepts, and a valid payload that it refuses "
            "both before and after that call"
        )
    return bool(await case.business_state() == before)


async def _send_refused(
    case: CaseRun, sender: _Sender, accepted_at: Sequence[int], size: int, *, is_undone: bool
) -> Batch:
    """Check a batch in which only the calls at `accepted_at` may succeed."""
    case.trace.clear()
    before = await case.business_state()
    branches = _branches(case, accepted_at, size)
    batch = await sender.together(branches)
    for position, answer in enumerate(batch.answers):
        if isinstance(answer, Ok | Pending) and position not in accepted_at:
            raise Failed(WRONG_ORDER)
    # Two accepted calls could also change the state by a lost update, which another case reports.
    if not accepted_at or (is_undone and len(accepted_at) == 1):
        await case.expect_state(before, KEEPS_WRITES)
    # Of two valid calls, one may rightly lose the last piece to the other.
    if len(accepted_at) == 1 and isinstance(batch.answers[accepted_at[0]], Refused):
        payload = branches[accepted_at[0]].payload
        (answer,) = await sender.alone([case.branch("alone")._replace(payload=payload)])
        if isinstance(answer, Ok | Pending):
            raise Failed(REFUSES_VALID_CALL)
    return batch


def _branches(case: CaseRun, accepted_at: Sequence[int], size: int) -> list[Branch]:
    """Return new branches. Accepted branches are the newest, so that a sort by xid moves them."""
    branches = [case.branch("refused", case.subject.refused_payload) for _ in range(size)]
    for position in accepted_at:
        branches[position] = case.branch("accepted")
    return branches


def _are_expected(answers: Sequence[Answer], accepted_at: Sequence[int]) -> bool:
    # An invalid payload fails without reaching the handler.
    return all(
        isinstance(answer, Ok | Pending)
        if position in accepted_at
        else isinstance(answer, Refused) and not answer.failed
        for position, answer in enumerate(answers)
    )


# ---------------------------------------------------------------- results


async def results_in_batch(case: CaseRun) -> None:
    """A batch handler returns its results in the order of its calls."""
    operation = case.first_operation
    branch = case.branch()
    answer = await case.call_until_final(operation, branch)
    if operation is Operation.TRY:
        await succeed_in_turn(case, Operation.CANCEL, [branch])
    if isinstance(answer, Ok) and not answer.result:
        raise NotApplicable("the handler returns no result")
    if not can_send_batch(case):
        raise NotChecked(NO_BATCH_OVER_HTTP, _RESULTS)
    pair = _Pair(case)
    try:
        exchanges = 0
        while exchanges < EXCHANGES_MIN and await pair.is_exchanged():
            exchanges += 1
    except Failed as failure:
        # No other case repeats a payload, which may have a unique key.
        raise NotChecked(f"supply payloads that can be repeated: {failure}", _RESULTS) from None
    if exchanges == EXCHANGES_MIN:
        raise Failed(WRONG_ORDER)
    if exchanges:
        raise NotChecked("the results of a batch were swapped only intermittently", _RESULTS)


class _Pair:
    """Two payloads, which are sent alone and together, in both orders."""

    def __init__(self, case: CaseRun) -> None:
        self._case = case
        self._sender = _Sender(case)
        self._payloads = [case.branch().payload for _ in range(2)]

    async def is_exchanged(self) -> bool:
        """Whether a batch gives each call the lone result of the other. Raises NotChecked."""
        expected = await self._alone(step=1)
        if len(set(expected)) == 1 or None in expected or await self._alone(step=-1) != expected:
            raise NotChecked(
                "the results do not show to which call they belong; supply a function for the "
                "payload, so that each call has a different result that its payload determines",
                _RESULTS,
            )
        for step in (1, -1):
            results = await self._together(step)
            if results == expected[::-1]:
                self._case.trace[:] = [f"the results are {expected} alone, and {results} together"]
                return True
            if results != expected:
                raise NotChecked(
                    "the results in a batch differ from those of single calls", _RESULTS
                )
        return False

    async def _alone(self, step: int) -> list[bytes | None]:
        branches = self._new_branches()
        answers = await self._sender.alone(branches[::step])
        return [_result_of(answer, branches) for answer in answers[::step]]

    async def _together(self, step: int) -> list[bytes | None]:
        for _ in range(ATTEMPTS_MAX):
            branches = self._new_branches()
            batch = await self._sender.together(branches[::step])
            results = [_result_of(answer, branches) for answer in batch.answers[::step]]
            if batch.has_shared_commit and None not in results:
                return results
        raise NotChecked(_NO_BATCH, _RESULTS)

    def _new_branches(self) -> list[Branch]:
        return [self._case.branch()._replace(payload=payload) for payload in self._payloads]


def _result_of(answer: Answer, branches: Sequence[Branch]) -> bytes | None:
    """Return a success's result with numbers for the xids, which differ in each batch."""
    if not isinstance(answer, Ok):
        return None
    result = answer.result
    for number, branch in enumerate(branches, 1):
        result = result.replace(branch.xid.encode(), b"xid %d" % number)
    return result

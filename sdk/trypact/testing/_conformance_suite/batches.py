"""The cases that compare the calls of a batch handler in a batch with the same calls alone.

Calls that reach a participant in one message form one batch, whatever the load. A case still passes
only with evidence of a shared commit: two fence rows that have changed in the same microsecond, or
over HTTP two answers of one batch. It fails only for a difference that lone calls do not show in
any order.
"""

# ruff: noqa: D401 - the docstring of a case is its description for the report

import json
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager

from trypact_coordinator.core.events import Answer, Ok, Pending, Refused

from trypact._enums import Kind, Operation
from trypact.testing._conformance_suite.case_run import (
    TRY_MUST,
    Batch,
    Branch,
    CaseRun,
    Failed,
    NotApplicable,
    NotChecked,
)
from trypact.testing._conformance_suite.lost_updates import succeed_in_turn

# A batch that shows nothing, for example after a timeout, is sent this many times.
ATTEMPTS_MAX = 3
# Results must be exchanged this many times in a row, because random results could be so by chance.
EXCHANGES_MIN = 10
# The position of the accepted call, and the size of its batch. Sorting, reversing or rotating the
# results moves at least one of the two.
_MIXED_BATCHES = ((0, 3), (1, 4))

KEEPS_WRITES = (
    "The batch handler has kept the writes of a call that it refused. A returned refusal rolls "
    "nothing back, so check before you write, or put the writes of each call behind a savepoint."
)
WRONG_ORDER = (
    "A call in a batch has got the answer of another call. A batch handler must return one result "
    "for each call in the order of `calls`, even if it processes them in another order."
)
NO_BATCH_OVER_HTTP = (
    "in Python, calls over HTTP form a batch only by chance; run this case over gRPC, or with "
    "`trypact.testing.conformance`"
)
_NO_BATCH = "no batch was observed; supply a payload that the action accepts twice in one batch"
_TOO_SLOW = (
    "each batch with a refusal was so slow that its calls ran alone; run the suite on an idle "
    "machine near the database"
)
_REFUSALS = "batch-refusals"
_RESULTS = "batch-results"


def _first_operation(kind: Kind) -> Operation:
    """Return the operation whose result or refusal the initiator receives."""
    return Operation.TRY if kind in (Kind.TCC, Kind.SAGA) else Operation.DELIVER


def has_batch_handler(case: CaseRun) -> bool:
    """Whether the Try or the delivery of the action has a batch handler."""
    operation = _first_operation(case.subject.kind)
    return case.can_send_batch(operation) or operation in case.findings.description.batch_operations


def can_send_batch(case: CaseRun) -> bool:
    """Whether the suite can send a batch of the action's Tries or deliveries."""
    return case.can_send_batch(_first_operation(case.subject.kind))


class _Sender:
    """Sends the Tries or the deliveries of a case. Raises NotChecked if they can form no batch."""

    def __init__(self, case: CaseRun, waiver: str) -> None:
        if not can_send_batch(case):
            raise NotChecked(NO_BATCH_OVER_HTTP, waiver)
        self._case = case
        self.operation = _first_operation(case.subject.kind)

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
    """A duplicate in a batch gets its first answer, and has no further effect."""
    effect = "A duplicate in a batch had an effect."
    repeated, other = case.branch("repeated"), case.branch("other")
    operation = _first_operation(case.subject.kind)
    if operation is Operation.TRY:
        # The other call is new, so that the handler runs. It may fail, as for a single seat.
        async with _undone_afterwards(case, [repeated, other], effect):
            for each in filter(case.can_send_batch, (Operation.TRY, Operation.CANCEL)):
                await _repeat_beside(case, each, repeated, other)
    else:
        await succeed_in_turn(case, operation, [repeated, other])
        before = await case.business_state()
        await _repeat_beside(case, operation, repeated, other)
        await case.expect_state(before, effect)
    case.require_visible(operation)


async def _repeat_beside(
    case: CaseRun, operation: Operation, repeated: Branch, other: Branch
) -> None:
    first = await case.call_until_final(operation, repeated)
    second, _ = (await case.call_together(operation, [repeated, other])).answers
    if isinstance(second, Ok | Refused) and second != first:
        raise Failed("A duplicate in a batch must get the answer of its first call.")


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
    """A batch handler refuses the right calls among different keys, and drops their writes."""
    if case.subject.refused_payload is None:
        if _first_operation(case.subject.kind) is Operation.DELIVER:
            raise NotApplicable("the delivery has no refused payload")
        raise NotChecked("supply a payload that the action refuses", "refused-payload")
    sender = _Sender(case, _REFUSALS)
    if not await _is_restored_alone(case, sender, None, 1):
        raise NotChecked("supply a probe that a lone refused call does not change", _REFUSALS)
    # Nothing undoes an accepted delivery, or a step without a compensation.
    is_undone = await _is_restored_alone(case, sender, 0, 2) and sender.operation is Operation.TRY
    batches = [await _send_refused(case, sender, None, 2, leaves_nothing=True)]
    batches += [
        await _send_refused(case, sender, accepted_at, size, leaves_nothing=is_undone)
        for accepted_at, size in _MIXED_BATCHES
    ]
    if any(batch.has_shared_commit for batch in batches):
        _require_different_keys(case)
    elif all(batch.was_too_slow for batch in batches):
        raise NotChecked(_TOO_SLOW, _REFUSALS)
    else:
        # A raised refusal rolls its batch back, so only accepted calls can show that batches form.
        await _require_shared_commit(case, sender)
    case.require_visible(sender.operation)


async def _is_restored_alone(
    case: CaseRun, sender: _Sender, accepted_at: int | None, size: int
) -> bool:
    """Whether lone calls leave the probe unchanged. Raises NotChecked for unexpected answers."""
    before = await case.business_state()
    answers = await sender.alone(_branches(case, accepted_at, size))
    if not _are_expected(answers, accepted_at):
        raise NotChecked(
            "supply a payload that the handler accepts, and a valid payload that it refuses "
            "both before and after that call",
            _REFUSALS,
        )
    return bool(await case.business_state() == before)


async def _send_refused(
    case: CaseRun, sender: _Sender, accepted_at: int | None, size: int, *, leaves_nothing: bool
) -> Batch:
    """Check a batch whose calls must all be refused, except for the call at `accepted_at`."""
    for attempt in range(1, ATTEMPTS_MAX + 1):
        case.trace.clear()
        before = await case.business_state()
        batch = await sender.together(_branches(case, accepted_at, size))
        for position, answer in enumerate(batch.answers):
            if isinstance(answer, Ok | Pending) and position != accepted_at:
                raise Failed(WRONG_ORDER)
        if _are_expected(batch.answers, accepted_at):
            if leaves_nothing:
                await case.expect_state(before, KEEPS_WRITES)
            if not batch.was_too_slow or attempt == ATTEMPTS_MAX:
                return batch
    raise NotChecked(
        "the calls of a batch were postponed, unanswered or all refused; supply a payload that "
        "the handler accepts beside the refused payload",
        _REFUSALS,
    )


async def _require_shared_commit(case: CaseRun, sender: _Sender) -> None:
    for _ in range(ATTEMPTS_MAX):
        if (await sender.together([case.branch(), case.branch()])).has_shared_commit:
            return
    raise NotChecked(_NO_BATCH, _REFUSALS)


def _require_different_keys(case: CaseRun) -> None:
    """Raise NotChecked unless both payloads differ in each field, as any may be a sort's key."""
    try:
        accepted, refused = (list(_fields(json.loads(b.payload))) for b in _branches(case, 0, 2))
    except ValueError:
        raise NotChecked(
            "the payloads are not JSON, so their keys are unknown; give them different values in "
            "each field by which the handler sorts, and waive this check",
            _REFUSALS,
        ) from None
    if equal := [f"`{path}`" for path, value in accepted if (path, value) in refused]:
        raise NotChecked(
            f"both payloads have the same {', '.join(equal)}, so results in sorted order would go "
            "unnoticed; give the refused payload other values there, or waive this check if the "
            "handler does not sort or group its calls by them",
            _REFUSALS,
        )


def _fields(value: object, *path: str) -> Iterator[tuple[str, object]]:
    """Yield each scalar of a JSON value with its path, such as "lines.0.sku"."""
    if isinstance(value, dict | list):
        for name, part in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _fields(part, *path, str(name))
    else:
        yield ".".join(path), value


def _branches(case: CaseRun, accepted_at: int | None, size: int) -> list[Branch]:
    """Return new branches. The accepted one is the newest, so a sort by xid or number moves it."""
    branches = [case.branch("refused", case.subject.refused_payload) for _ in range(size)]
    if accepted_at is not None:
        branches[accepted_at] = case.branch("accepted")
    return branches


def _are_expected(answers: Sequence[Answer], accepted_at: int | None) -> bool:
    # An invalid payload fails without reaching the handler.
    return all(
        isinstance(answer, Ok | Pending)
        if position == accepted_at
        else isinstance(answer, Refused) and not answer.failed
        for position, answer in enumerate(answers)
    )


# ---------------------------------------------------------------- results


async def results_in_batch(case: CaseRun) -> None:
    """A batch handler returns its results in the order of its calls."""
    operation = _first_operation(case.subject.kind)
    branch = case.branch()
    answer = await case.call_until_final(operation, branch)
    if operation is Operation.TRY:
        await succeed_in_turn(case, Operation.CANCEL, [branch])
    if isinstance(answer, Ok) and not answer.result:
        raise NotApplicable("the handler returns no result")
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
        raise NotChecked("the results of a batch were exchanged only at times", _RESULTS)


class _Pair:
    """Two payloads, which are sent alone and together, in both orders."""

    def __init__(self, case: CaseRun) -> None:
        self._case = case
        self._sender = _Sender(case, _RESULTS)
        self._payloads = [case.branch().payload for _ in range(2)]

    async def is_exchanged(self) -> bool:
        """Whether a batch gives each call the lone result of the other. Raises NotChecked."""
        expected = await self._alone(step=1)
        if len(set(expected)) == 1 or None in expected or await self._alone(step=-1) != expected:
            raise NotChecked(
                "the results do not show to which call they belong; supply a function for the "
                "payload, so that each call has another result that its payload determines",
                _RESULTS,
            )
        for step in (1, -1):
            results = await self._together(step)
            if results == expected[::-1]:
                self._case.trace[:] = [f"the results are {expected} alone, and {results} together"]
                return True
            if results != expected:
                raise NotChecked("the results in a batch are not those of lone calls", _RESULTS)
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

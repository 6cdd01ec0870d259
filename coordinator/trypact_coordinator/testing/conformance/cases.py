"""The conformance cases: what a participant must do with any sequence of calls.

A case is a function of a `CaseRun` that raises Failed if the participant breaks the rule, and
NotChecked if it could not have noticed that. The function's name is the name of the case, and the
first line of its docstring its description.
"""

# ruff: noqa: D401 - the docstrings are descriptions for the report

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from trypact._shared.protocol.refusals import decode_reason
from trypact._shared.testing.conformance import ActionUnderTest
from trypact._shared.testing.probe_findings import NEVER_CHANGED

from trypact_coordinator.core.events import Ok, Pending, Refused, SkippedRow
from trypact_coordinator.core.transaction import FenceStatus, Kind, Operation
from trypact_coordinator.journal.wall_clock import wall_clock_us
from trypact_coordinator.testing.conformance import (
    amounts,
    batches,
    external_steps,
    lost_updates,
    overselling,
)
from trypact_coordinator.testing.conformance.case_run import (
    CANCEL_MUST,
    CONFIRM_MUST,
    DELIVER_MUST,
    NO_PROBE,
    TRY_MUST,
    Branch,
    CaseRun,
    Failed,
    NotApplicable,
    NotChecked,
)
from trypact_coordinator.testing.conformance.external_steps import is_external, is_local
from trypact_coordinator.testing.conformance.state_numbers import common_steps, rounded_changes

TRY, CONFIRM, CANCEL, DELIVER = (
    Operation.TRY,
    Operation.CONFIRM,
    Operation.CANCEL,
    Operation.DELIVER,
)
# Repetitions of each concurrent case: a race does not show every time.
ROUNDS = 10
# Deliveries and local pivots have fewer rounds, because nothing undoes them.
_ROUNDS_WITHOUT_CANCEL = 2
_EXPIRED_FOR_US = 60_000_000
# Bounds for the instants of Inspect: against this machine's clock, and between two instances.
_RECENT_US, _CLOCK_DIFFERENCE_US = 600_000_000, 1_000_000
_PAGES_MAX = 10_000

# Why a duplicate or reordered operation must succeed; shown when it is refused.
RETRY_MUST = "The coordinator retries a call when the reply is lost, so the retry must succeed."
CONCURRENT_TRY_MUST = f"{RETRY_MUST} If both calls were refused: {TRY_MUST}"
EMPTY_CANCEL_MUST = "Cancel must succeed without a Try: the call of the Try may have been lost."
# Why an operation must not succeed.
LATE_TRY_MUST_NOT = "A Try after its Cancel must not succeed: its effects are never undone."

# The checks that a user can waive.
WAIVERS = (
    "probe",
    "refused-payload",
    "decline",
    "restart",
    "try",
    "confirm",
    "cancel",
    "external-effects",
    "late-effect",
    "lost-updates",
    "open-branches",
    "decimal-places",
    "batch-results",
)


class Case(NamedTuple):
    """A conformance case."""

    run: Callable[[CaseRun], Awaitable[None]]
    # The kinds of branches that it applies to.
    kinds: frozenset[Kind]
    # Raises NotChecked if the case cannot run, because an optional input is missing.
    require: Callable[[ActionUnderTest], None] = lambda subject: None
    # Whether the case concerns an action at all. Otherwise the report does not list it.
    applies_to: Callable[[CaseRun], bool] = lambda case: True
    # The operation whose effects the probe must show, if even a participant without a fence would
    # give the right answers.
    observes: Operation | None = None
    # Whether it runs after the other cases of all kinds, because it may use up the user's payloads.
    runs_last: bool = False

    @property
    def name(self) -> str:
        """The name in reports, for example "duplicate-try"."""
        return getattr(self.run, "__name__", "").replace("_", "-")

    @property
    def description(self) -> str:
        """The rule that the case checks."""
        return (self.run.__doc__ or "").partition("\n")[0].rstrip(".")


# ---------------------------------------------------------------- atomicity


async def atomicity(case: CaseRun) -> None:
    """The handlers' effects are committed and rolled back with the fence row."""
    first, second, before = case.branch("first"), case.branch("second"), await case.business_state()
    steps = [(case.first_operation, first)]
    if case.subject.has_cancel:
        steps += [(CANCEL, first)]
    if case.kind is Kind.TCC:
        steps += [(TRY, second), (CONFIRM, second)]
    state, effective = before, set()
    for operation, branch in steps:
        await case.expect_ok(operation, branch, case.why_ok(operation), rehearse=True)
        previous, state = state, await case.business_state()
        if state != previous:
            effective.add(operation)
    operations = list(dict.fromkeys(operation for operation, _ in steps))
    case.findings.invisible = set(operations) - effective
    if not effective:
        case.trace.append(f"the business state was always {before!r}")
        raise Failed(NEVER_CHANGED)
    if case.findings.has_external_effects:
        if case.subject.has_cancel:
            await external_steps.cancel_interrupted_tries(case)
        raise NotChecked(
            "external effects cannot be rolled back, but retries did not repeat them",
            "external-effects",
        )
    case.require_visible(*operations)


# ---------------------------------------------------------------- the usual order


async def try_and_cancel(case: CaseRun) -> None:
    """Try succeeds, and Cancel undoes its effects."""
    branch, before = case.branch(), await case.business_state()
    await case.expect_ok(TRY, branch, TRY_MUST)
    await case.expect_ok(CANCEL, branch, CANCEL_MUST)
    await case.expect_state(before, "Cancel did not undo the effects of Try.")


async def try_and_confirm(case: CaseRun) -> None:
    """Try succeeds, and Confirm succeeds."""
    branch = case.branch()
    await case.expect_ok(TRY, branch, TRY_MUST)
    await case.expect_ok(CONFIRM, branch, CONFIRM_MUST)


# ---------------------------------------------------------------- duplicates


async def duplicate_try(case: CaseRun) -> None:
    """A duplicate Try returns the first result and has no further effect."""
    branch, before = case.branch(), await case.business_state()
    first = await case.expect_ok(TRY, branch, TRY_MUST)
    tried = await case.business_state()
    again = await case.expect_ok(TRY, branch, RETRY_MUST)
    case.expect_equal(
        [first, again], "The duplicate Try returned a different result than the first."
    )
    await case.expect_state(tried, "The duplicate Try had an effect of its own.")
    await case.expect_ok(CANCEL, branch, CANCEL_MUST)
    await case.expect_state(before, "After two Tries, Cancel did not undo all their effects.")


async def duplicate_confirm(case: CaseRun) -> None:
    """A duplicate Confirm succeeds and has no further effect."""
    branch = await _tried(case)
    await case.expect_ok(CONFIRM, branch, CONFIRM_MUST)
    confirmed = await case.business_state()
    await case.expect_ok(CONFIRM, branch, RETRY_MUST)
    await case.expect_state(confirmed, "The duplicate Confirm had an effect of its own.")


async def duplicate_cancel(case: CaseRun) -> None:
    """A duplicate Cancel succeeds and has no further effect."""
    before = await case.business_state()
    branch = await _tried(case)
    for _ in range(2):
        await case.expect_ok(CANCEL, branch, RETRY_MUST)
    await case.expect_state(before, "The duplicate Cancel had an effect of its own.")


async def try_after_confirm(case: CaseRun) -> None:
    """A duplicate Try after its Confirm has no effect and returns the same result."""
    branch = case.branch()
    first = await case.expect_ok(TRY, branch, TRY_MUST)
    await case.expect_ok(CONFIRM, branch, CONFIRM_MUST)
    confirmed = await case.business_state()
    again = await case.call_until_final(TRY, branch)
    if isinstance(again, Ok):
        results = [first, again.result]
        case.expect_equal(results, "The late Try returned a different result than the first.")
    await case.expect_state(confirmed, "The late Try had an effect of its own.")


async def duplicate_delivery(case: CaseRun) -> None:
    """A duplicate delivery returns the first result and has no further effect."""
    branch = case.branch()
    first = await case.expect_ok(DELIVER, branch, DELIVER_MUST)
    delivered = await case.business_state()
    again = await case.expect_ok(DELIVER, branch, RETRY_MUST)
    case.expect_equal(
        [first, again], "The duplicate delivery returned a different result than the first."
    )
    await case.expect_state(delivered, "The duplicate delivery had an effect of its own.")


# ---------------------------------------------------------------- reordered calls


async def cancel_without_try(case: CaseRun) -> None:
    """A Cancel without a Try succeeds and has no effect."""
    branch, before = case.branch(), await case.business_state()
    await case.expect_ok(CANCEL, branch, EMPTY_CANCEL_MUST)
    await case.expect_state(before, "A Cancel without a Try had an effect.")


async def try_after_cancel(case: CaseRun) -> None:
    """A Try that arrives after its Cancel is refused and has no effect."""
    branch, before = case.branch(), await case.business_state()
    await case.expect_ok(CANCEL, branch, EMPTY_CANCEL_MUST)
    await case.expect_not_ok(TRY, branch, LATE_TRY_MUST_NOT)
    await case.expect_state(before, "The late Try had an effect, although it did not succeed.")
    await case.expect_ok(CANCEL, branch, RETRY_MUST)


async def confirm_without_try(case: CaseRun) -> None:
    """A Confirm without a Try is refused and has no effect."""
    branch, before = case.branch(), await case.business_state()
    await case.expect_not_ok(CONFIRM, branch, "There is no Try whose effects it could confirm.")
    await case.expect_state(before, "A Confirm without a Try had an effect.")


async def confirm_after_cancel(case: CaseRun) -> None:
    """A Confirm after its Cancel is refused and has no effect."""
    before = await case.business_state()
    branch = await _tried(case)
    await case.expect_ok(CANCEL, branch, CANCEL_MUST)
    await case.expect_not_ok(CONFIRM, branch, "The effects of Try are already undone.")
    await case.expect_state(before, "A Confirm after the Cancel had an effect.")


async def cancel_after_confirm(case: CaseRun) -> None:
    """A Cancel after its Confirm is refused and has no effect."""
    branch = await _tried(case)
    await case.expect_ok(CONFIRM, branch, CONFIRM_MUST)
    confirmed = await case.business_state()
    await case.expect_not_ok(CANCEL, branch, "A confirmed branch must not be undone.")
    await case.expect_state(confirmed, "A Cancel after the Confirm had an effect.")


async def expired_try(case: CaseRun) -> None:
    """A Try that arrives after its deadline `not_after` has no effect."""
    branch, before = case.branch(), await case.business_state()
    deadline = wall_clock_us() - _EXPIRED_FOR_US
    reason = "Its deadline has passed, and its Cancel may already have been handled."
    await case.expect_not_ok(TRY, branch, reason, not_after_us=deadline)
    await case.expect_state(before, "The Try had an effect after its deadline.")
    await case.expect_ok(CANCEL, branch, CANCEL_MUST)


# ---------------------------------------------------------------- concurrent calls


async def concurrent_tries(case: CaseRun) -> None:
    """Two concurrent calls of a Try have one effect and one result."""
    for number in range(1, ROUNDS + 1):
        branch, before = case.branch(), await case.business_state()
        results = await _twice(case, TRY, branch, CONCURRENT_TRY_MUST, is_slow=number == ROUNDS)
        case.expect_equal(results, "Two concurrent calls of a Try returned different results.")
        await case.expect_ok(CANCEL, branch, CANCEL_MUST)
        await case.expect_state(
            before, "After two concurrent Tries, Cancel did not undo all their effects."
        )
        case.trace.clear()


async def concurrent_cancels(case: CaseRun) -> None:
    """Two concurrent calls of a Cancel undo the Try once."""
    for number in range(1, ROUNDS + 1):
        before = await case.business_state()
        branch = await _tried(case)
        await _twice(case, CANCEL, branch, RETRY_MUST, is_slow=number == ROUNDS)
        await case.expect_state(before, "Two concurrent Cancels undid more than the Try had done.")
        case.trace.clear()


async def concurrent_try_and_cancel(case: CaseRun) -> None:
    """A Try concurrent with its Cancel leaves no effect."""
    for number in range(1, ROUNDS + 1):
        branch, before = case.branch(), await case.business_state()
        wait_ms = _overlap_ms(case, TRY) if number == ROUNDS else 0
        tried = case.call(TRY, branch, slow_commit_ms=wait_ms)
        await _gather([tried, case.expect_ok(CANCEL, branch, EMPTY_CANCEL_MUST)])
        await case.expect_not_ok(TRY, branch, LATE_TRY_MUST_NOT)
        await case.expect_state(before, "Effects of the Try remain, although Cancel succeeded.")
        case.trace.clear()


async def concurrent_deliveries(case: CaseRun) -> None:
    """Two concurrent calls of a delivery have one effect and one result."""
    await check_concurrent_duplicates(case, "delivery")


async def check_concurrent_duplicates(case: CaseRun, noun: str) -> None:
    """Check the only operation of an action without a Cancel, which messages call `noun`."""
    operation = case.first_operation
    reason = case.why_ok(operation)
    states = [await case.business_state()]
    # Lone calls before and after each round show the size of one effect.
    for is_round in (False, *(True, False) * _ROUNDS_WITHOUT_CANCEL):
        if is_round:
            results = await _twice(case, operation, case.branch(), reason, is_slow=True)
            case.expect_equal(
                results, f"Two concurrent calls of a {noun} returned different results."
            )
        else:
            await case.begin(case.branch())
        states.append(await case.business_state())
    case.require_visible(operation)
    changes = list(map(rounded_changes, states[:-1], states[1:], strict=True))
    steps = common_steps(changes[::2])
    effects = {
        round(change.get(at, 0) / step, 2) for change in changes[1::2] for at, step in steps.items()
    }
    if effects == {2}:
        case.trace.append(f"the business state was {states[1]!r} and is {states[2]!r}")
        raise Failed(f"Two concurrent calls of a {noun} had twice the effect of one call.")
    if not common_steps(changes):
        raise NotChecked(lost_updates.NO_COUNTER, "probe")


async def _twice(
    case: CaseRun, operation: Operation, branch: Branch, reason: str, *, is_slow: bool
) -> list[bytes]:
    """Send a call twice at the same time, and return both results."""
    wait_ms = _overlap_ms(case, operation) if is_slow else 0
    return await _gather(
        [case.expect_ok(operation, branch, reason, slow_commit_ms=wait_ms) for _ in range(2)]
    )


def _overlap_ms(case: CaseRun, operation: Operation) -> int:
    """Return a slow commit that makes two local transactions overlap, which SQLite prevents."""
    return 0 if case.findings.description.is_on_sqlite else case.slow_commit_ms(operation)


# ---------------------------------------------------------------- ids, refusals, crashes


async def similar_ids(case: CaseRun) -> None:
    """Branches with similar ids are independent."""
    before = await case.business_state()
    branch = case.branch("b1")
    first = await case.expect_ok(TRY, branch, TRY_MUST)
    tried = await case.business_state()
    others = [
        (branch.xid, "B1"),
        (branch.xid, "b"),
        (f"{branch.xid}b", "1"),
        (branch.xid.upper(), "b1"),
    ]
    for xid, branch_id in others:
        other = branch._replace(xid=xid, branch_id=branch_id)
        await case.expect_ok(CANCEL, other, EMPTY_CANCEL_MUST)
    mixed_up = "The Cancel of a branch with a similar id was applied to this branch."
    again = await case.expect_ok(TRY, branch, mixed_up)
    case.expect_equal([first, again], mixed_up)
    await case.expect_state(tried, mixed_up)
    await case.expect_ok(CANCEL, branch, CANCEL_MUST)
    await case.expect_state(before, "Cancel did not undo the effects of Try.")


async def repeated_refusal(case: CaseRun) -> None:
    """A refused Try is refused again with the same reason, and its Cancel has no effect."""
    branch, before = case.branch(payload=case.subject.refused_payload), await case.business_state()
    reasons = []
    for _ in range(2):
        answer = await case.call_until_final(TRY, branch)
        if not isinstance(answer, Refused):
            raise Failed("Try succeeded. Pass a refused payload that this action refuses.")
        reasons.append(answer.reason.encode())
    case.expect_equal(
        reasons, "The duplicate Try was refused with a different reason than the first."
    )
    await case.expect_state(before, "A refused Try had an effect.")
    await case.expect_ok(
        CANCEL, branch, "Cancel must succeed after a refusal: its reply may have been lost."
    )
    await case.expect_state(before, "The Cancel of a refused Try had an effect.")


async def declined_try(case: CaseRun) -> None:
    """A pending Try that is declined is refused, and its Cancel undoes its effects."""
    subject, before = case.subject, await case.business_state()
    branch = case.branch(payload=subject.pending_payload)
    is_pending = isinstance(await case.call_until_final(TRY, branch, or_pending=True), Pending)
    is_visible = await case.business_state() != before
    if is_pending and subject.decline:
        await subject.decline(branch.xid, case.database)
        case.trace.append("the Try was declined")
        if not isinstance(await case.call_until_final(TRY, branch), Refused):
            raise Failed("A declined Try must be refused, because its report may be lost.")
    await case.expect_ok(CANCEL, branch, CANCEL_MUST)
    if is_pending:
        await case.expect_state(before, "Cancel did not undo the effects of the pending Try.")
    elif subject.decline or subject.pending_payload:
        raise Failed("Try did not return PENDING. Pass a pending payload for which it does.")
    elif case.findings.description.counter_operations:
        raise NotApplicable("the Try of a counter is never pending")
    else:
        raise NotApplicable("the Try did not return PENDING; if it can, supply a pending payload")
    if not (subject.decline and is_visible):
        raise NotChecked(
            "supply a pending payload whose Try changes the probe, and a way to decline that Try",
            "decline",
        )


async def crash_between_calls(case: CaseRun) -> None:
    """Results of Try and Cancel survive a crash."""
    branch, before = case.branch(), await case.business_state()
    first = await case.expect_ok(TRY, branch, TRY_MUST)
    await case.restart()
    again = await case.expect_ok(TRY, branch, "It had succeeded before the crash.")
    case.expect_equal(
        [first, again], "The duplicate Try returned a different result after the crash."
    )
    await case.expect_ok(CANCEL, branch, CANCEL_MUST)
    await case.restart()
    await case.expect_not_ok(
        TRY, branch, "The Cancel was forgotten in the crash, so the effects are never undone."
    )
    await case.expect_ok(CANCEL, branch, RETRY_MUST)
    await case.expect_state(before, "Effects of the Try remain after the crash.")


async def crash_after_confirm(case: CaseRun) -> None:
    """The result of a Confirm survives a crash."""
    branch = await _tried(case)
    await case.restart()
    await case.expect_ok(CONFIRM, branch, "Its Try had succeeded before the crash.")
    confirmed = await case.business_state()
    await case.restart()
    await case.expect_ok(CONFIRM, branch, RETRY_MUST)
    await case.expect_not_ok(CANCEL, branch, "A confirmed branch must not be undone.")
    await case.expect_state(confirmed, "The business state changed after the crash.")


async def crash_after_delivery(case: CaseRun) -> None:
    """A duplicate delivery after a crash has no further effect."""
    branch = case.branch()
    first = await case.expect_ok(DELIVER, branch, DELIVER_MUST)
    delivered = await case.business_state()
    await case.restart()
    again = await case.expect_ok(DELIVER, branch, RETRY_MUST)
    case.expect_equal(
        [first, again], "The duplicate delivery returned a different result after the crash."
    )
    await case.expect_state(delivered, "The duplicate delivery had an effect after the crash.")


# ---------------------------------------------------------------- inspection


async def inspect_branches(case: CaseRun) -> None:
    """Inspect returns the current status of each requested branch that has a row."""
    branch, untouched = case.branch(), case.branch()

    async def expect(*statuses: FenceStatus) -> None:
        before = await case.business_state()
        page = await case.inspect(branch, untouched, branch._replace(branch_id="B"))
        rows = [
            (row.xid, row.branch_id, row.action, row.kind.name, row.status) for row in page.rows
        ]
        columns = (branch.xid, branch.branch_id, case.subject.action, case.kind.name)
        if rows != [(*columns, status) for status in statuses]:
            found = ", ".join(
                f"{row.kind.name} {row.action} {row.status.name}" for row in page.rows
            )
            case.trace.append(f"Inspect returned {found or 'no row'}")
            wanted = "".join(f"one row, in {status.name}" for status in statuses) or "no row"
            raise Failed(f"Inspect must return {wanted}: the coordinator repairs what differs.")
        instants = (page.now, *(row.changed_at for row in page.rows))
        if max(abs(each - wall_clock_us()) for each in instants) > _RECENT_US:
            raise Failed("now_us and changed_at_us must be the current time, in microseconds.")
        await case.expect_state(before, "Inspect had an effect.")

    await expect()
    if error := case.findings.description.error:
        case.trace.append(f"Describe failed before the first case: {error}")
        raise Failed(
            "The suite could not read whether the action is a counter or has batch handlers, so "
            "this report may lack cases and demand needless waivers. Run it again when the "
            "participant is ready. A participant without Describe must answer "
            "UNIMPLEMENTED over gRPC, and the error no_handler over HTTP."
        )
    await case.begin(branch)
    await expect(FenceStatus.DELIVERED if case.kind in _DELIVERIES else FenceStatus.TRIED)
    if not case.subject.has_cancel:
        return
    await case.expect_ok(CANCEL, branch, CANCEL_MUST)
    await expect(FenceStatus.CANCELLED)
    branch = case.branch()
    await case.expect_ok(CANCEL, branch, EMPTY_CANCEL_MUST)
    await expect(FenceStatus.CANCELLED)
    if case.kind is Kind.TCC:
        branch = await _tried(case)
        await case.expect_ok(CONFIRM, branch, CONFIRM_MUST)
        await expect(FenceStatus.CONFIRMED)


async def inspect_changes(case: CaseRun) -> None:
    """Inspect lists a branch that has changed at the given instant or later."""
    change = CANCEL if case.subject.has_cancel else case.first_operation
    # A row that was created before the instant counts too.
    branch = await _tried(case) if change is CANCEL else case.branch()
    try:
        before = await case.inspect(branch)
    finally:
        await case.expect_ok(change, branch, case.why_ok(change))
    rows = (await case.inspect(branch)).rows
    if not rows or rows[0].changed_at < before.now - _CLOCK_DIFFERENCE_US:
        raise Failed("Inspect must return the row, with the time of its last change.")
    cursor, is_listed = "", False
    for _ in range(_PAGES_MAX):
        page = await case.inspect(since_us=rows[0].changed_at, cursor=cursor)
        cursor, is_listed = page.next_cursor, is_listed or rows[0] in page.rows
        if not cursor:
            break
    if cursor or not is_listed:
        raise Failed(
            f"The list of changed rows must contain the branch, and end within {_PAGES_MAX} pages. "
            "Otherwise the coordinator cannot find a transaction that its journal has lost."
        )


async def skip_branch(case: CaseRun) -> None:
    """A skip reports whether its operation was done, and otherwise blocks it."""
    if case.kind in _WITH_TRY:
        done, operation, status = await _tried(case), CANCEL, FenceStatus.CANCELLED
        await case.expect_ok(CANCEL, done, CANCEL_MUST)
    else:
        done, operation, status = case.branch(), DELIVER, FenceStatus.DELIVERED
        await case.expect_ok(DELIVER, done, DELIVER_MUST)
    before = await case.business_state()
    if await case.skip(operation, done) != SkippedRow(False, status):
        raise Failed("A skip must report a finished operation, or the operator applies it again.")
    await case.expect_ok(operation, done, RETRY_MUST)
    # This branch has no Try, because nothing could undo its effects after the skip.
    skipped = case.branch("skipped")
    for late in (TRY, CANCEL) if operation is CANCEL else (DELIVER, DELIVER):
        if await case.skip(operation, skipped) != SkippedRow(True, FenceStatus.MISSING):
            raise Failed("A skip and its retry must close the row, and report it as MISSING.")
        answer = await case.call_until_final(late, skipped, or_pending=True)
        if not (
            isinstance(answer, Refused) and decode_reason(answer.reason)[0] == "BRANCH_SKIPPED"
        ):
            raise Failed(
                "A call after a skip must be refused with the code BRANCH_SKIPPED: the operator "
                "corrects the data by hand."
            )
    await case.expect_state(before, "A skip, or a call after it, had an effect.")


async def _tried(case: CaseRun) -> Branch:
    branch = case.branch()
    await case.expect_ok(TRY, branch, TRY_MUST)
    return branch


async def _gather[ResultT](calls: Sequence[Awaitable[ResultT]]) -> list[ResultT]:
    """Run calls concurrently; raise the first failure once all have ended."""
    results: list[ResultT] = []
    for result in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
        results.append(result)
    return results


_TCC = frozenset({Kind.TCC})
_WITH_TRY = frozenset({Kind.TCC, Kind.SAGA})
_DELIVERIES = frozenset({Kind.MESSAGE, Kind.NOTICE})


def require_probe(subject: ActionUnderTest) -> None:
    """Raise NotChecked without a probe."""
    if subject.probe is None:
        raise NotChecked(NO_PROBE, "probe")


def require_restart(subject: ActionUnderTest) -> None:
    """Raise NotChecked without a way to restart the participant."""
    if subject.restart is None:
        raise NotChecked("supply a way to restart the participant", "restart")


def require_refused_payload(subject: ActionUnderTest) -> None:
    """Raise NotChecked without a refused payload."""
    if subject.refused_payload is None:
        raise NotChecked("supply a payload that the action refuses", "refused-payload")


CASES: tuple[Case, ...] = (
    Case(atomicity, frozenset(Kind), require_probe),
    Case(try_and_cancel, _WITH_TRY, observes=TRY),
    Case(try_and_confirm, _TCC),
    Case(duplicate_try, _WITH_TRY, observes=TRY),
    Case(duplicate_confirm, _TCC, observes=CONFIRM),
    Case(duplicate_cancel, _WITH_TRY, observes=CANCEL),
    Case(try_after_confirm, _TCC, observes=TRY),
    Case(cancel_without_try, _WITH_TRY, observes=CANCEL),
    Case(try_after_cancel, _WITH_TRY),
    Case(confirm_without_try, _TCC),
    Case(confirm_after_cancel, _TCC),
    Case(cancel_after_confirm, _TCC),
    Case(expired_try, _WITH_TRY),
    Case(concurrent_tries, _WITH_TRY, observes=TRY),
    Case(concurrent_cancels, _WITH_TRY, observes=CANCEL),
    Case(concurrent_try_and_cancel, _WITH_TRY, applies_to=is_local),
    Case(external_steps.late_effect, _WITH_TRY, applies_to=is_external, observes=TRY),
    Case(external_steps.repeated_poll, _WITH_TRY, applies_to=is_external),
    Case(similar_ids, _WITH_TRY),
    Case(repeated_refusal, _WITH_TRY, require_refused_payload),
    Case(declined_try, _WITH_TRY),
    Case(duplicate_delivery, _DELIVERIES, observes=DELIVER),
    Case(concurrent_deliveries, _DELIVERIES),
    Case(inspect_branches, frozenset(Kind)),
    Case(inspect_changes, frozenset(Kind)),
    Case(skip_branch, frozenset(Kind)),
    Case(crash_between_calls, _WITH_TRY, require_restart),
    Case(crash_after_confirm, _TCC, require_restart),
    Case(crash_after_delivery, _DELIVERIES, require_restart, observes=DELIVER),
    Case(amounts.decimal_places, frozenset(Kind)),
    Case(lost_updates.lost_update_in_try, _WITH_TRY, require_probe, is_local),
    Case(lost_updates.lost_update_in_cancel, _WITH_TRY, require_probe, is_local),
    Case(batches.duplicates_in_batch, frozenset(Kind), applies_to=batches.can_send_batch),
    Case(batches.late_tries_in_batch, _WITH_TRY, applies_to=batches.can_send_batch),
    Case(batches.refusals_in_batch, frozenset(Kind), applies_to=batches.has_batch_handler),
    Case(batches.results_in_batch, frozenset(Kind), applies_to=batches.has_batch_handler),
    # These come late, because they may use up most of a limited stock.
    Case(lost_updates.lost_update_in_confirm, _TCC, require_probe, is_local),
    Case(lost_updates.lost_update_in_delivery, _DELIVERIES, require_probe, is_local),
    Case(overselling.overselling, _WITH_TRY, applies_to=is_local, runs_last=True),
)

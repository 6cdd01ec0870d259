"""The cases for a local pivot: a saga step whose local commit decides its transaction.

No Cancel undoes a local pivot, and its Try may consume the rows that its payload names, such as a
cart. So each branch has a new payload, and the cases cannot return to the initial business state.
"""

# ruff: noqa: D401 - the docstrings are descriptions for the report

from dataclasses import replace

from trypact_coordinator.core.events import Ok
from trypact_coordinator.core.transaction import Kind
from trypact_coordinator.testing.conformance import amounts, cases, lost_updates
from trypact_coordinator.testing.conformance.case_run import (
    CaseRun,
    Failed,
    IsLocalPivot,
    NotApplicable,
)
from trypact_coordinator.testing.conformance.cases import CANCEL, RETRY_MUST, TRY, Case
from trypact_coordinator.testing.conformance.overlap import Overlap

_SPENT_TWICE = (
    "The action accepts a payload only once in sequence, but two concurrent transactions both "
    "succeeded with it, so a cart or a coupon can be used twice. Put the condition into the DELETE "
    "or UPDATE and check the number of its rows, or read the rows with SELECT ... FOR UPDATE."
)


async def duplicate_pivot(case: CaseRun) -> None:
    """A duplicate Try returns the first result and has no further effect."""
    await _check_duplicate(case, after_crash=False)


async def crash_after_pivot(case: CaseRun) -> None:
    """The result of the Try survives a crash."""
    await _check_duplicate(case, after_crash=True)


async def _check_duplicate(case: CaseRun, *, after_crash: bool) -> None:
    branch = case.branch()
    first = await case.begin(branch)
    committed = await case.business_state()
    if after_crash:
        await case.restart()
    again = await case.expect_ok(TRY, branch, RETRY_MUST)
    case.expect_equal(
        [first, again], "The duplicate Try returned a different result than the first."
    )
    await case.expect_state(committed, "The duplicate Try had an effect of its own.")


async def concurrent_tries(case: CaseRun) -> None:
    """Two concurrent calls of a Try have one effect and one result."""
    await cases.check_concurrent_duplicates(case, "Try")


async def cancellable_try(case: CaseRun) -> None:
    """A Try that could still be cancelled is refused and has no effect."""
    branch = case.branch()
    before = await case.business_state()
    as_step = CaseRun(case.target, replace(case.subject, is_local_pivot=False), case.findings)
    try:
        await as_step.call_until_final(TRY, branch)
    except IsLocalPivot:
        await case.expect_state(before, "The refused Try had an effect.")
        return
    finally:
        case.trace[:0] = as_step.trace
    raise Failed(
        "A local pivot must refuse such a Try with NOT_A_PIVOT, or a cancelled transaction keeps "
        "its writes. Declare the action as a local pivot, or test it with --kind saga."
    )


async def cancel_after_pivot(case: CaseRun) -> None:
    """A Cancel after the Try is refused and has no effect."""
    branch = case.branch()
    await case.begin(branch)
    committed = await case.business_state()
    await case.expect_not_ok(CANCEL, branch, "A local pivot cannot be undone.")
    await case.expect_state(committed, "The refused Cancel had an effect.")


async def double_spending(case: CaseRun) -> None:
    """Only one of two concurrent transactions consumes the same cart or coupon."""
    spent = case.branch()
    await case.begin(spent)
    if isinstance(await case.call_until_final(TRY, spent.with_new_xid("again")), Ok):
        raise NotApplicable(
            "two sequential transactions succeeded with one payload; if it names a cart or a "
            "coupon for a single use, the handler must refuse the second"
        )
    overlap = Overlap(case, TRY, spent)
    while overlap.needs_pair:
        first = case.branch("rival1")
        answers = await overlap.send([first, first.with_new_xid("rival2")])
        winners = sum(isinstance(answer, Ok) for answer in answers)
        if winners > 1:
            raise Failed(_SPENT_TWICE)
        if not winners:
            # Fails if the test data has run out.
            await case.begin(first)
    overlap.require()


async def lost_update_in_try(case: CaseRun) -> None:
    """Concurrent Tries of different branches all take effect."""
    await lost_updates.check_only_operation(case)


_SAGA = frozenset({Kind.SAGA})
LOCAL_PIVOT_CASES: tuple[Case, ...] = (
    Case(cases.atomicity, _SAGA, cases.require_probe),
    Case(duplicate_pivot, _SAGA, observes=TRY),
    Case(concurrent_tries, _SAGA),
    Case(cancellable_try, _SAGA),
    Case(cancel_after_pivot, _SAGA),
    Case(cases.expired_try, _SAGA),
    Case(cases.repeated_refusal, _SAGA, cases.require_refused_payload),
    Case(cases.inspect_branches, _SAGA),
    Case(cases.inspect_changes, _SAGA),
    Case(crash_after_pivot, _SAGA, cases.require_restart, observes=TRY),
    Case(double_spending, _SAGA),
    Case(amounts.decimal_places, _SAGA),
    Case(lost_update_in_try, _SAGA, cases.require_probe),
)

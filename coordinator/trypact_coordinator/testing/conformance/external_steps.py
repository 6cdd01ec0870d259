"""The cases for an action whose effect is in another system, such as a payment provider."""

# ruff: noqa: D401 - the docstrings are descriptions for the report

import asyncio

from trypact._shared.protocol.slow_commits import SLOW_COMMIT_MS_MAX

from trypact_coordinator.core.events import Pending
from trypact_coordinator.core.transaction import Operation
from trypact_coordinator.testing.conformance.case_run import (
    CANCEL_MUST,
    Branch,
    CaseRun,
    NotApplicable,
    NotChecked,
)

TRY, CANCEL = Operation.TRY, Operation.CANCEL
WAIVER = "late-effect"
# The pauses between the intent of a Try and its handler, of which one must outlast a Cancel.
_PAUSES_MS = (250, SLOW_COMMIT_MS_MAX, SLOW_COMMIT_MS_MAX)
_INSPECT_INTERVAL_S = 0.01
_POLLS = 2

LATE_EFFECT = (
    "The request of a Try reached the other system after the Cancel had found nothing there, and "
    "its effect remains. A Cancel without a stored result must not accept 'not found'. Repeat the "
    "Try's request with its idempotency key, and then undo it; see "
    "docs/how-to/payment-providers.md."
)
_PREFIX_NOT_STORED = (
    "Cancel did not undo an interrupted Try when its call had another `key_prefix`. Store the "
    "prefix with the first intent, and use that one; see docs/reference/http.md."
)
_NOT_OVERTAKEN = (
    f"no Cancel overtook its Try; supply a Cancel that takes less than {SLOW_COMMIT_MS_MAX} ms, "
    "two workers, and a fence that waits for `slow_commit_ms` between its intent and the handler"
)


def is_external(case: CaseRun) -> bool:
    """Whether the case `atomicity` has found an external step."""
    return case.findings.has_external_effects


def is_local(case: CaseRun) -> bool:
    """Whether the effects commit with the fence's row, so that delaying that commit tests locks."""
    return not is_external(case)


async def cancel_interrupted_tries(case: CaseRun) -> None:
    """Require that a Cancel finds the effect of a Try that has stored only its intent."""
    before = await case.business_state()
    first, second = case.branch(), case.branch()
    for tried, cancelled, problem in (
        (first, first, "Cancel did not undo an interrupted Try."),
        (second, second._replace(key_prefix="9876543210/"), _PREFIX_NOT_STORED),
    ):
        await case.rehearse(TRY, tried)
        await case.expect_ok(CANCEL, cancelled, CANCEL_MUST)
        await case.expect_state(before, problem)


async def late_effect(case: CaseRun) -> None:
    """A Try whose request arrives after its Cancel leaves no effect."""
    if WAIVER in case.subject.waived:
        raise NotChecked("the case is waived, because it could leave an effect behind", WAIVER)
    for pause_ms in _PAUSES_MS:
        branch, before = case.branch(), await case.business_state()
        has_overtaken = await _cancel_during_pause(case, branch, pause_ms)
        await case.expect_ok(CANCEL, branch, CANCEL_MUST)
        await case.expect_state(before, LATE_EFFECT)
        if has_overtaken:
            return
    raise NotChecked(_NOT_OVERTAKEN, WAIVER)


async def _cancel_during_pause(case: CaseRun, branch: Branch, pause_ms: int) -> bool:
    """Send a Try, and a Cancel after its intent. Return whether the Cancel's handler was first."""
    clock = asyncio.get_running_loop().time
    resumes_at = clock() + pause_ms / 1000
    tried = asyncio.create_task(case.call(TRY, branch, slow_commit_ms=pause_ms))
    try:
        while not tried.done() and not await case.has_intent(TRY, branch):  # noqa: ASYNC110
            await asyncio.sleep(_INSPECT_INTERVAL_S)
        await case.call(CANCEL, branch)
        cancelled_at = clock()
    finally:
        await tried
    return cancelled_at < resumes_at <= clock()


async def repeated_poll(case: CaseRun) -> None:
    """Each poll of a pending Try returns the first provisional result and has no further effect."""
    branch, before = case.branch(payload=case.subject.pending_payload), await case.business_state()
    first = await case.call_until_final(TRY, branch, or_pending=True)
    if isinstance(first, Pending):
        pending = await case.business_state()
        for _ in range(_POLLS):
            again = await case.call_until_final(TRY, branch, or_pending=True)
            if not isinstance(again, Pending):
                break
            case.expect_equal(
                [first.result, again.result] if first.result else [],
                "A poll returned another provisional result, so a buyer would pay on a page that "
                "the polls do not read.",
            )
            await case.expect_state(
                pending, "A poll had an effect of its own. Create the payment once, then read it."
            )
    await case.expect_ok(CANCEL, branch, CANCEL_MUST)
    await case.expect_state(before, "Cancel did not undo the effects of the polled Try.")
    if not isinstance(first, Pending):
        raise NotApplicable("the Try did not return PENDING; if it can, supply a pending payload")

"""Conformance suite: calls a participant in every order that a coordinator may produce.

The cases cover atomicity, crashes, lost updates, overselling, rounded amounts, batch handlers, and
duplicate, reordered, concurrent and late calls. The command `trypact conformance` runs them against
a participant in any language, and `trypact.testing.conformance` against one in the same process.
"""

import asyncio
from collections.abc import Sequence
from functools import partial

from trypact._shared.testing.conformance import ActionUnderTest, LocalParticipant
from trypact._shared.testing.report import CaseResult, CaseStatus, Report

from trypact_coordinator.testing.conformance.case_run import (
    CaseRun,
    Failed,
    Findings,
    NotApplicable,
    NotChecked,
    NotServed,
    kind_of,
)
from trypact_coordinator.testing.conformance.cases import CASES, Case
from trypact_coordinator.testing.conformance.target import Description, LocalTarget, Target

# If one of these cases fails, the later cases do not run.
_PREREQUISITES = ("try-and-cancel", "duplicate-delivery", "duplicate-pivot")
# The delays before the retries of a failed request for the description.
_DESCRIBE_DELAYS_S = (0.05, 0.25)


async def run_conformance(
    participant: LocalParticipant, subjects: Sequence[ActionUnderTest]
) -> Report:
    """Run all cases against a participant in this process, and close it.

    Args:
        participant: receives the calls.
        subjects: one action, once for each of its kinds.
    """
    target = LocalTarget(participant)
    try:
        return await _run_for_each(target, subjects, CASES)
    finally:
        await target.close()


async def run_cases(
    target: Target, subject: ActionUnderTest, cases: Sequence[Case] = CASES
) -> Report:
    """Run the cases for the kind of the action.

    Raises Unreachable, NotServed if the participant does not have the action, and IsLocalPivot
    if a local pivot is tested as an ordinary step.
    """
    return await _run_for_each(target, [subject], cases)


async def _run_for_each(
    target: Target, subjects: Sequence[ActionUnderTest], cases: Sequence[Case]
) -> Report:
    """Run the cases for subjects that differ only in their kind."""
    await target.wait_ready(subjects[0].request_timeout)
    findings = {each.kind: Findings(await _describe(target, each)) for each in subjects}
    steps = [(case, each) for each in subjects for case in cases if kind_of(each) in case.kinds]
    results: list[CaseResult] = []
    for case, subject in sorted(steps, key=lambda step: step[0].runs_last):
        run = CaseRun(target, subject, findings[subject.kind])
        if case.applies_to(run):
            results.append(await _run(case, run))
            if case.name in _PREREQUISITES and results[-1].status is CaseStatus.FAILED:
                run.findings.failed_prerequisite = case.name
    return Report(
        subjects[0].action,
        tuple(results),
        frozenset(subjects[0].waived),
        needs_production_database=any(
            each.description.is_on_sqlite and not each.description.counter_operations
            for each in findings.values()
        ),
    )


async def _describe(target: Target, subject: ActionUnderTest) -> Description:
    """Request the action's description. A lasting error fails the case `inspect-branches`."""
    for delay_s in _DESCRIBE_DELAYS_S:
        description = await target.describe(subject.action, kind_of(subject))
        if not description.error:
            return description
        await asyncio.sleep(delay_s)
    return await target.describe(subject.action, kind_of(subject))


async def _run(case: Case, run: CaseRun) -> CaseResult:
    result = partial(CaseResult, case.name, run.subject.kind, case.description)
    if failed := run.findings.failed_prerequisite:
        return result(CaseStatus.NOT_CHECKED, f"fix the failure of {failed} first")
    try:
        case.require(run.subject)
        await case.run(run)
        if case.observes:
            run.require_visible(case.observes)
    except NotApplicable as reason:
        return result(CaseStatus.NOT_APPLICABLE, str(reason))
    except NotChecked as missing:
        return result(CaseStatus.NOT_CHECKED, str(missing), unchecked=missing.waivers)
    except Failed as failure:
        # A plain Try or delivery was not served, so no case can run.
        if isinstance(failure, NotServed) and case.name in _PREREQUISITES and len(run.trace) == 1:
            raise
        return result(CaseStatus.FAILED, str(failure), tuple(map(str, run.trace)))
    return result(CaseStatus.PASSED)

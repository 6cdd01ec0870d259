"""The conformance cases that only participants over HTTP have: the check of signatures."""

# ruff: noqa: D401 - the docstrings are descriptions for the report

from trypact._shared.protocol.signatures import TOLERANCE_S

from trypact_coordinator.core.events import Unknown
from trypact_coordinator.core.transaction import Failure, Kind
from trypact_coordinator.testing.conformance.case_run import CANCEL_MUST, CaseRun, Failed
from trypact_coordinator.testing.conformance.cases import CANCEL, TRY, Case
from trypact_coordinator.testing.conformance.http_target import HttpTarget, Signing

_OTHER_KEY = b"the key of another participant"


async def unsigned_call(case: CaseRun) -> None:
    """A call without a signature is rejected and has no effect."""
    await _expect_rejected(case, "without a signature", Signing([]))


async def wrong_signature(case: CaseRun) -> None:
    """A call with the signature of another key or body is rejected and has no effect."""
    await _expect_rejected(case, "signed with another key", Signing([_OTHER_KEY]))
    other_body = Signing([_target(case).key], suffix=b" ")
    await _expect_rejected(case, "with the signature of another body", other_body)


async def replayed_call(case: CaseRun) -> None:
    """A call that was signed more than 5 minutes ago is rejected and has no effect."""
    old = Signing([_target(case).key], age_s=2 * TOLERANCE_S)
    await _expect_rejected(case, "signed 10 minutes ago", old)


async def two_signatures(case: CaseRun) -> None:
    """A call with two signatures succeeds if either matches, as during a rotation."""
    target = _target(case)
    operation = CANCEL if case.subject.has_cancel else case.first_operation
    for keys in ([target.key, _OTHER_KEY], [_OTHER_KEY, target.key]):
        branch = case.branch()
        with target.signing_with(Signing(keys)):
            if _is_rejected(await case.call(operation, branch)):
                raise Failed("The call was rejected, although one of its two signatures is valid.")
            await case.expect_ok(operation, branch, "One of its two signatures is valid.")


async def _expect_rejected(case: CaseRun, how: str, signing: Signing) -> None:
    """Forge a Cancel, whose effect the next Try shows even without a probe, or the only call."""
    branch, before = case.branch(), await case.business_state()
    has_cancel = case.subject.has_cancel
    with _target(case).signing_with(signing):
        answer = await case.call(CANCEL if has_cancel else case.first_operation, branch)
    # An instance answers with 503 until it has reached a coordinator, and received its keys.
    if not (_is_rejected(answer) or _target(case).last_status == 503):
        raise Failed(
            f"A call {how} must get the status 401. Otherwise every process that reaches the URL "
            "can confirm and cancel branches."
        )
    if has_cancel:
        await case.expect_ok(TRY, branch, f"The Cancel {how} has reached the fence.")
        await case.expect_ok(CANCEL, branch, CANCEL_MUST)
    await case.expect_state(before, f"A call {how} had an effect.")


def _is_rejected(answer: object) -> bool:
    return isinstance(answer, Unknown) and answer.failure is Failure.CALL_KEY_REJECTED


def _target(case: CaseRun) -> HttpTarget:
    if not isinstance(case.target, HttpTarget):
        raise Failed("Only calls over HTTP have signatures.")
    return case.target


SIGNATURE_CASES = tuple(
    Case(run, frozenset(Kind))
    for run in (unsigned_call, wrong_signature, replayed_call, two_signatures)
)

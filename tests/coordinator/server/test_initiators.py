"""TransactionService over gRPC: execution, interactive transactions and validation."""

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace
from trypact._shared.protocol import limits
from trypact.v1 import initiator_pb2
from trypact.v1.transaction_pb2 import Answer, Decision, Operation

from tests.support.harness import (
    ALL_KINDS,
    MESSAGE,
    NOTICE,
    POLICY,
    SAGA,
    TCC,
    Harness,
    branch,
    refused,
    run_harness,
)
from tests.support.scripted_participant import hangs, ok, pends, refuses
from tests.support.waiting import SECONDS_MAX

TRYING, CANCELLING, CONFIRMED, CANCELLED = 1, 3, 4, 5


async def test_execute_supports_all_branch_kinds(harness: Harness) -> None:
    harness.participant.on("stock", "Try", ok(b'{"left": 3}'))

    outcome = await harness.execute(
        branch("stock"), branch("ship", SAGA), branch("points", MESSAGE), branch("sms", NOTICE)
    )

    assert outcome.state == CONFIRMED
    assert outcome.decision == Decision.DECISION_CONFIRM
    assert outcome.branches[0].result == b'{"left": 3}'
    await harness.participant.called("points", "Deliver")
    await harness.participant.called("sms", "Deliver")
    assert harness.participant.count("stock", "Confirm") == 1
    assert harness.participant.count("ship", "Confirm") == 0


async def test_outcome_names_refused_branch_and_reason(harness: Harness) -> None:
    harness.participant.on("money", "Try", refuses("balance_low"))

    outcome = await harness.execute(branch("stock"), branch("money"))

    assert outcome.state == CANCELLED
    assert (outcome.refused_branch_id, outcome.reason) == ("money", "balance_low")
    assert harness.participant.count("money", "Cancel") == 0


async def test_repeated_execute_returns_same_outcome(harness: Harness) -> None:
    both = await asyncio.gather(harness.execute(branch()), harness.execute(branch()))
    again = await harness.execute(branch())

    assert both[0] == both[1] == again
    assert harness.participant.count("b", "Try") == 1


async def test_labels_trace_parent_and_timeout_are_not_compared(harness: Harness) -> None:
    first = await harness.execute(branch(), labels={"a": "1"}, trace_parent="00-a")

    again = await harness.execute(branch(), labels={"a": "2"}, trace_parent="00-b", timeout_ms=999)

    assert again == first


async def test_metadata_is_part_of_the_identity(harness: Harness) -> None:
    await harness.execute(branch(), metadata={"tenant": "acme", "locale": "de"})

    await harness.execute(branch(), metadata={"locale": "de", "tenant": "acme"})
    for metadata in ({}, {"tenant": "other", "locale": "de"}):
        with refused("ALREADY_EXISTS", "XID_CONFLICT") as conflict:
            await harness.execute(branch(), metadata=metadata)
        assert "it has other metadata" in conflict[0].message


@pytest.mark.parametrize(
    ("other", "difference"),
    [
        ([branch(payload=b"other")], "branch 'b' has another payload"),
        ([branch(), branch("second")], "it has no branch 'second'"),
        ([branch(kind=SAGA)], "branch 'b' has another kind"),
        ([branch("c")], "it has a branch 'b'"),
        ([branch(action="inventory.tell", kind=MESSAGE)], "branch 'b' has another kind"),
    ],
)
async def test_xid_conflict_names_the_difference(
    harness: Harness, other: Any, difference: str
) -> None:
    first = await harness.execute(branch())

    with refused("ALREADY_EXISTS", "XID_CONFLICT") as conflict:
        await harness.execute(*other)
    assert (
        conflict[0].message
        == f"transaction x (confirmed) exists with different content: {difference}"
    )

    outcome = (await harness.transactions.Get(initiator_pb2.GetRequest(xid="x"))).outcome
    assert outcome == first


@pytest.mark.parametrize(
    ("branches", "field", "reason"),
    [
        ([], "branches", "INVALID_ARGUMENT"),
        ([branch("a"), branch("a")], "branches[1].id", "INVALID_ARGUMENT"),
        ([branch("")], "branches[0].id", "INVALID_ARGUMENT"),
        ([branch("a b")], "branches[0].id", "INVALID_ARGUMENT"),
        ([branch("a" * 65)], "branches[0].id", "LIMIT_EXCEEDED"),
        ([branch("a"), branch(kind=0)], "branches[1].kind", "INVALID_ARGUMENT"),
        ([branch(kind=99, action="inventory.reserve")], "branches[0].kind", "INVALID_ARGUMENT"),
        ([branch(kind=MESSAGE, on=9)], "branches[0].on", "INVALID_ARGUMENT"),
        ([branch(on=2)], "branches[0].on", "INVALID_ARGUMENT"),
        ([branch(delay_ms=1)], "branches[0].delay_ms", "INVALID_ARGUMENT"),
        ([branch(kind=MESSAGE, delay_ms=-1)], "branches[0].delay_ms", "INVALID_ARGUMENT"),
        ([branch(action="inventory")], "branches[0].action", "INVALID_ARGUMENT"),
        ([branch(action="Inventory.Reserve")], "branches[0].action", "INVALID_ARGUMENT"),
        ([branch(after=["nobody"])], "branches[0].after", "INVALID_ARGUMENT"),
        ([branch("a", after=["a"])], "branches.after", "INVALID_ARGUMENT"),
        (
            [branch("a", after=["c"]), branch("b", after=["a"]), branch("c", after=["b"])],
            "branches.after",
            "INVALID_ARGUMENT",
        ),
        ([branch("a", after=["m"]), branch("m", MESSAGE)], "branches[0].after", "INVALID_ARGUMENT"),
        ([branch(f"b{i}") for i in range(257)], "branches", "LIMIT_EXCEEDED"),
        ([branch(payload=b"p" * (256 * 1024 + 1))], "branches[0].payload", "LIMIT_EXCEEDED"),
        (
            [branch(f"b{i}", payload=b"p" * 256 * 1024) for i in range(9)],
            "branches.payload",
            "LIMIT_EXCEEDED",
        ),
    ],
)
async def test_invalid_branch_error_names_field(
    harness: Harness, branches: Any, field: str, reason: str
) -> None:
    with refused("INVALID_ARGUMENT", reason) as errors:
        await harness.execute(*branches)

    assert errors[0].fields == [field]
    with refused("NOT_FOUND", "UNKNOWN_TRANSACTION"):
        await harness.transactions.Get(initiator_pb2.GetRequest(xid="x"))


@pytest.mark.long
@pytest.mark.long_timeouts
async def test_execute_accepts_request_at_every_limit() -> None:
    most = limits.PAYLOAD_BYTES_MAX
    full = [branch(f"b{i}", payload=b"p" * most) for i in range(8)]
    small = [branch(f"s{i}") for i in range(limits.BRANCHES_MAX - 8)]

    # On a busy machine, 256 concurrent calls take longer than the call timeout of other tests.
    async with run_harness(policy=replace(POLICY, call_timeout_ms=30_000)) as harness:
        outcome = await harness.execute(*full, *small, xid="x" * limits.XID_BYTES_MAX)

    assert outcome.state == CONFIRMED
    assert len(outcome.branches) == limits.BRANCHES_MAX


@pytest.mark.parametrize(
    ("begin", "field", "reason"),
    [
        ({"name": ""}, "name", "INVALID_ARGUMENT"),
        ({"name": "n" * 129}, "name", "LIMIT_EXCEEDED"),
        ({"timeout_ms": -1}, "timeout_ms", "INVALID_ARGUMENT"),
        ({"timeout_ms": 2**62}, "timeout_ms", "INVALID_ARGUMENT"),
        ({"labels": {"": "v"}}, "labels", "INVALID_ARGUMENT"),
        ({"labels": {f"k{i}": "v" for i in range(17)}}, "labels", "LIMIT_EXCEEDED"),
        ({"trace_parent": "t" * 65}, "trace_parent", "LIMIT_EXCEEDED"),
        ({"xid": ""}, "xid", "INVALID_ARGUMENT"),
        ({"xid": "a\nb"}, "xid", "INVALID_ARGUMENT"),
        ({"xid": "a b"}, "xid", "INVALID_ARGUMENT"),
        ({"xid": "ä"}, "xid", "INVALID_ARGUMENT"),
        ({"xid": "a\x00"}, "xid", "INVALID_ARGUMENT"),
        ({"xid": "x" * 129}, "xid", "LIMIT_EXCEEDED"),
        ({"xid": "x" * 4096}, "xid", "LIMIT_EXCEEDED"),
        ({"wait_until": 7}, "wait_until", "INVALID_ARGUMENT"),
    ],
)
async def test_invalid_begin_error_names_field(
    harness: Harness, begin: Any, field: str, reason: str
) -> None:
    with refused("INVALID_ARGUMENT", reason) as errors:
        await harness.execute(branch(), **begin)

    assert errors[0].fields == [field]


@pytest.mark.parametrize(
    ("invalid", "reason", "message"),
    [
        (branch(action="stranger.reserve"), "UNKNOWN_PARTICIPANT", "registered: inventory"),
        (branch(action="inventory.resreve"), "UNKNOWN_ACTION", "it has: reserve, tell"),
        (branch(kind=TCC, action="inventory.tell"), "KIND_NOT_SERVED", "message, notice"),
    ],
)
async def test_unregistered_action_is_rejected(
    harness: Harness, invalid: Any, reason: str, message: str
) -> None:
    with refused("FAILED_PRECONDITION", reason) as errors:
        await harness.execute(invalid)

    assert message in errors[0].message


@pytest.mark.parametrize("xid", ["it's", 'say"hello"', "100%;DROP--", "a/b?c=d", "\\n", "{}"])
async def test_xid_may_contain_special_characters(harness: Harness, xid: str) -> None:
    outcome = await harness.execute(branch(), xid=xid)

    assert (outcome.xid, outcome.state) == (xid, CONFIRMED)
    assert (await harness.transactions.Get(initiator_pb2.GetRequest(xid=xid))).outcome.xid == xid


async def test_xid_prefix_is_another_transaction(harness: Harness) -> None:
    harness.participant.on("long", "Try", refuses("no"))

    short, long = await asyncio.gather(
        harness.execute(branch("short"), xid="order-1"),
        harness.execute(branch("long"), xid="order-17"),
    )

    assert (short.state, long.state) == (CONFIRMED, CANCELLED)


@pytest.mark.parametrize(
    "method",
    [
        "Get",
        "Wait",
        "EndCall",
        "Commit",
        "Rollback",
        "Extend",
        "GetDecision",
        "Try",
        "ReportBranch",
    ],
)
@pytest.mark.parametrize("xid", ["", "a\nb", "x" * 4096])
async def test_every_method_rejects_invalid_xid(harness: Harness, method: str, xid: str) -> None:
    name = f"TransactionService{method}Request" if method == "Try" else f"{method}Request"
    request = getattr(initiator_pb2, name)(xid=xid)
    if method == "ReportBranch":
        # Without an operation, the request would be a wake, which accepts any xid.
        request.operation = 1

    with pytest.raises(Exception, match="xid") as raised:
        await getattr(harness.transactions, method)(request)

    assert raised.value.code().name == "INVALID_ARGUMENT"  # type: ignore[attr-defined]


async def test_interactive_transaction_tries_each_branch(harness: Harness) -> None:
    await harness.begin()
    harness.participant.on("stock", "Try", ok(b"reserved"))

    tried = await harness.try_(branch("stock"))
    assert (tried.state, tried.result) == (3, b"reserved")

    request = initiator_pb2.CommitRequest(
        xid="x", branch_ids=["stock"], deliveries=[branch("points", MESSAGE)]
    )
    outcome = (await harness.transactions.Commit(request)).outcome
    assert outcome.state == CONFIRMED
    assert harness.participant.count("stock", "Try") == 1
    await harness.participant.called("points", "Deliver")


async def test_first_try_can_start_transaction(harness: Harness) -> None:
    request = initiator_pb2.TransactionServiceTryRequest(
        xid="x", begin=initiator_pb2.Begin(xid="x", name="test"), branch=branch()
    )

    assert (await harness.transactions.Try(request)).branch.state == 3

    with refused("ALREADY_EXISTS", "XID_CONFLICT"):
        await harness.begin(name="another")


async def test_commit_and_rollback_exclude_each_other(harness: Harness) -> None:
    await harness.begin("cancelled")
    await harness.transactions.Rollback(initiator_pb2.RollbackRequest(xid="cancelled", reason="no"))
    with refused("FAILED_PRECONDITION", "ALREADY_CANCELLED") as errors:
        await harness.transactions.Commit(initiator_pb2.CommitRequest(xid="cancelled"))
    assert "no" in errors[0].message

    await harness.begin("confirmed")
    await harness.transactions.Commit(initiator_pb2.CommitRequest(xid="confirmed"))
    with refused("FAILED_PRECONDITION", "ALREADY_CONFIRMED"):
        await harness.transactions.Rollback(initiator_pb2.RollbackRequest(xid="confirmed"))

    for method, xid in (("Rollback", "cancelled"), ("Commit", "confirmed")):
        request = getattr(initiator_pb2, f"{method}Request")(xid=xid)
        again = await getattr(harness.transactions, method)(request)
        assert again.outcome.state in (CONFIRMED, CANCELLED)


async def test_try_after_decision_is_rejected(harness: Harness) -> None:
    await harness.begin()
    await harness.transactions.Commit(initiator_pb2.CommitRequest(xid="x"))

    with refused("ALREADY_EXISTS", "XID_CONFLICT"):
        await harness.try_(branch("late"))

    assert harness.participant.count("late", "Try") == 0


async def test_commit_with_unsettled_try_is_rejected(harness: Harness) -> None:
    await harness.begin()
    release = harness.participant.hold("b", "Try")
    trying = asyncio.create_task(harness.try_(branch()))
    await harness.participant.called("b", "Try")

    commit = initiator_pb2.CommitRequest(xid="x", branch_ids=["b"])
    with refused("FAILED_PRECONDITION", "TRY_UNSETTLED"):
        await harness.transactions.Commit(commit)

    release.set()
    assert (await trying).state == 3
    outcome = (await harness.transactions.Commit(commit)).outcome
    assert outcome.state == CONFIRMED


async def test_commit_rejects_branch_id_over_its_limit(harness: Harness) -> None:
    await harness.begin()
    too_long = "b" * (limits.BRANCH_ID_BYTES_MAX + 1)

    with refused("INVALID_ARGUMENT", "LIMIT_EXCEEDED") as errors:
        await harness.transactions.Commit(
            initiator_pb2.CommitRequest(xid="x", branch_ids=[too_long])
        )

    assert errors[0].fields == ["branch_ids"]


async def test_branch_id_with_other_content_is_a_conflict(harness: Harness) -> None:
    await harness.begin()
    await harness.try_(branch(payload=b"one"))

    with refused("ALREADY_EXISTS", "BRANCH_CONFLICT"):
        await harness.try_(branch(payload=b"two"))
    assert (await harness.try_(branch(payload=b"one"))).state == 3


@pytest.mark.parametrize("reason", ["r" * limits.REASON_BYTES_MAX, "", "line\nbreak"])
async def test_rollback_accepts_reason_up_to_its_limit(harness: Harness, reason: str) -> None:
    await harness.begin()

    request = initiator_pb2.RollbackRequest(xid="x", reason=reason)
    outcome = (await harness.transactions.Rollback(request)).outcome

    assert outcome.reason == (reason or "rolled back by the initiator")


async def test_rollback_rejects_reason_over_its_limit(harness: Harness) -> None:
    await harness.begin()
    request = initiator_pb2.RollbackRequest(xid="x", reason="r" * (limits.REASON_BYTES_MAX + 1))

    with refused("INVALID_ARGUMENT", "LIMIT_EXCEEDED") as errors:
        await harness.transactions.Rollback(request)

    assert errors[0].fields == ["reason"]
    assert (await harness.transactions.Get(initiator_pb2.GetRequest(xid="x"))).outcome.state == 1


@pytest.mark.parametrize("kind", ALL_KINDS)
async def test_commit_accepts_only_messages_and_notices(harness: Harness, kind: int) -> None:
    await harness.begin()
    request = initiator_pb2.CommitRequest(xid="x", deliveries=[branch("d", kind)])

    if kind in (MESSAGE, NOTICE):
        assert (await harness.transactions.Commit(request)).outcome.state == CONFIRMED
    else:
        with refused("INVALID_ARGUMENT", "INVALID_ARGUMENT") as errors:
            await harness.transactions.Commit(request)
        assert errors[0].fields == ["deliveries[0].kind"]


async def test_get_decision_cancels_unknown_xid_on_request(harness: Harness) -> None:
    unknown = await harness.transactions.GetDecision(initiator_pb2.GetDecisionRequest(xid="x"))
    assert (unknown.decision, unknown.settled) == (Decision.DECISION_UNKNOWN, False)

    settle = initiator_pb2.GetDecisionRequest(xid="x", cancel_if_unknown=True)
    settled = await harness.transactions.GetDecision(settle)
    assert settled.decision == Decision.DECISION_CANCEL

    with refused("FAILED_PRECONDITION", "ALREADY_CANCELLED"):
        await harness.execute(branch())


async def test_execute_returns_cancel_before_its_branches_are_cancelled(harness: Harness) -> None:
    harness.participant.on("money", "Try", refuses("balance_low"))
    harness.participant.on("stock", "Cancel", hangs())

    after = ["stock"]
    outcome = await harness.execute(branch("stock"), branch("money", after=after), wait_until=0)

    assert outcome.decision == Decision.DECISION_CANCEL
    assert outcome.state == CANCELLING
    assert (outcome.refused_branch_id, outcome.reason) == ("money", "balance_low")


async def test_execute_returns_confirm_after_its_branches_are_confirmed(harness: Harness) -> None:
    assert (await harness.execute(branch(), wait_until=0)).state == CONFIRMED


async def test_wait_until_begun_does_not_wait_for_try(harness: Harness) -> None:
    harness.participant.on("b", "Try", hangs())

    outcome = await harness.execute(branch(), wait_until=initiator_pb2.WAIT_UNTIL_BEGUN)

    assert outcome.state == TRYING
    assert outcome.decision == Decision.DECISION_UNDECIDED
    assert (await harness.coordinator.initiators.get("x")).spec.name == "test"


async def test_wait_until_decided_does_not_wait_for_confirm(harness: Harness) -> None:
    harness.participant.on("b", "Confirm", hangs())

    outcome = await harness.execute(branch(), wait_until=initiator_pb2.WAIT_UNTIL_DECIDED)

    assert outcome.decision == Decision.DECISION_CONFIRM
    waiting = initiator_pb2.WaitRequest(xid="x", wait_until=initiator_pb2.WAIT_UNTIL_DECIDED)
    assert (await harness.transactions.Wait(waiting)).outcome.decision == Decision.DECISION_CONFIRM


async def test_report_branch_completes_pending_operation(harness: Harness) -> None:
    harness.participant.on("b", "Try", pends())
    executing = asyncio.create_task(harness.execute(branch()))
    await harness.participant.called("b", "Try")
    report = initiator_pb2.ReportBranchRequest(
        xid="x",
        branch_id="b",
        operation=Operation.OPERATION_TRY,
        answer=Answer(ok=Answer.Ok(result=b"later")),
    )

    first = await harness.transactions.ReportBranch(report)
    outcome = await executing
    second = await harness.transactions.ReportBranch(report)

    assert first.accepted
    assert (outcome.state, outcome.branches[0].result) == (CONFIRMED, b"later")
    assert (second.accepted, second.decision) == (False, Decision.DECISION_CONFIRM)


@pytest.mark.parametrize(
    ("change", "status", "reason"),
    [
        ({"operation": 0}, "INVALID_ARGUMENT", "INVALID_ARGUMENT"),
        ({"operation": 77}, "INVALID_ARGUMENT", "INVALID_ARGUMENT"),
        ({"answer": Answer()}, "INVALID_ARGUMENT", "INVALID_ARGUMENT"),
        ({"answer": Answer(pending=Answer.Pending())}, "INVALID_ARGUMENT", "INVALID_ARGUMENT"),
        ({"branch_id": ""}, "INVALID_ARGUMENT", "INVALID_ARGUMENT"),
        ({"branch_id": "c"}, "NOT_FOUND", "UNKNOWN_BRANCH"),
        ({"xid": "y"}, "NOT_FOUND", "UNKNOWN_TRANSACTION"),
        (
            {"answer": Answer(ok=Answer.Ok(result=b"r" * (limits.RESULT_BYTES_MAX + 1)))},
            "INVALID_ARGUMENT",
            "LIMIT_EXCEEDED",
        ),
        (
            {"answer": Answer(refused=Answer.Refused(reason="r" * 1025))},
            "INVALID_ARGUMENT",
            "LIMIT_EXCEEDED",
        ),
    ],
)
async def test_invalid_report_is_rejected(
    harness: Harness, change: Any, status: str, reason: str
) -> None:
    await harness.execute(branch())
    fields = {"xid": "x", "branch_id": "b", "operation": 1, "answer": Answer(ok=Answer.Ok())}

    with refused(status, reason):
        await harness.transactions.ReportBranch(
            initiator_pb2.ReportBranchRequest(**(fields | change))
        )


async def test_transaction_continues_after_call_is_cancelled(harness: Harness) -> None:
    release = harness.participant.hold("b", "Try")
    calling = asyncio.create_task(harness.execute(branch()))
    await harness.participant.called("b", "Try")

    calling.cancel()
    # The coordinator receives this request after the cancellation.
    await harness.begin("later")
    release.set()

    waited = await harness.transactions.Wait(initiator_pb2.WaitRequest(xid="x"))
    assert waited.outcome.state == CONFIRMED


async def test_stopping_coordinator_accepts_branches_of_active_transactions() -> None:
    async with run_harness() as harness:
        release = harness.participant.hold("a", "Try")
        await harness.begin()
        first = asyncio.create_task(harness.try_(branch("a")))
        await harness.participant.called("a", "Try")
        stopping = asyncio.create_task(harness.coordinator.stop(600_000))

        await harness.try_(branch("b"))
        release.set()
        await first
        async with asyncio.timeout(SECONDS_MAX):
            await stopping


async def test_stopping_coordinator_rejects_new_transactions() -> None:
    async with run_harness() as harness:
        await harness.execute(branch())
        harness.coordinator.starter.is_stopping = True
        with refused("UNAVAILABLE", "SHUTTING_DOWN"):
            await harness.execute(branch(), xid="y")
        assert (await harness.execute(branch())).state == CONFIRMED

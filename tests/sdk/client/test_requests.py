"""The requests of clients and of interactive transactions, without I/O."""

from functools import partial
from typing import Any

import pytest
from trypact import errors, tcc
from trypact._client import requests as _requests
from trypact._client.rpc import RpcFailure
from trypact._client.sync_transaction import SyncTransaction
from trypact._enums import Decision, State
from trypact.v1 import initiator_pb2, transaction_pb2

from tests.sdk.client.scripted_rpc import DOWN, NO_CONNECTION, OVERLOADED, Script, refusal


def outcome(state: int = transaction_pb2.TRANSACTION_STATE_CONFIRMED) -> Any:
    decision = {4: 1, 5: 2, 1: 3}[state]
    return transaction_pb2.TransactionOutcome(
        xid="17", name="order", state=state, decision=decision, reason="why"
    )


CANCELLED = transaction_pb2.TRANSACTION_STATE_CANCELLED
TRIED = initiator_pb2.TransactionServiceTryResponse(
    branch=transaction_pb2.BranchOutcome(id="freeze", kind=1, action="bank.freeze", state=3)
)
BRANCH_REFUSED = initiator_pb2.TransactionServiceTryResponse(
    branch=transaction_pb2.BranchOutcome(
        id="freeze", kind=1, action="bank.freeze", state=4, reason="no money"
    )
)
BEGUN = initiator_pb2.BeginResponse(outcome=outcome(transaction_pb2.TRANSACTION_STATE_TRYING))
COMMITTED = initiator_pb2.CommitResponse(outcome=outcome())
ROLLED_BACK = initiator_pb2.RollbackResponse(outcome=outcome(CANCELLED))
GOT_CANCELLED = initiator_pb2.GetResponse(outcome=outcome(CANCELLED))
SETTLED = initiator_pb2.GetDecisionResponse(decision=transaction_pb2.DECISION_CANCEL)


def opened(script: Script, request_timeout: float = 10.0) -> SyncTransaction:
    begin = _requests.build_begin("order", "17", 5.0, {"order": "17"}, "")
    tx = SyncTransaction(
        script.rpc_client(request_timeout), begin, True, "settled", perform_requests=script.run
    )
    # As `_enter` does, without the context managers.
    tx._entered = True
    return tx


def try_(tx: SyncTransaction, branch_id: str = "") -> Any:
    return tx._try("bank.freeze", {"amount": 1}, Any, kind="tcc", id=branch_id)


def test_interactive_first_try_contains_begin() -> None:
    script = Script([TRIED, TRIED, COMMITTED])
    tx = opened(script)
    script.run(try_(tx))
    script.run(try_(tx))
    script.run(tx._end_steps(None))

    assert script.methods == ["Try", "Try", "Commit"]
    requests: Any = [send.request for send in script.sent]
    assert [requests[0].HasField("begin"), requests[1].HasField("begin")] == [True, False]
    assert requests[0].begin.timeout_ms == 5000
    assert [requests[0].branch.id, requests[1].branch.id] == ["freeze", "freeze-2"]
    assert tx.outcome.state is State.CONFIRMED


def test_interactive_try_is_retried_with_the_same_request() -> None:
    script = Script([DOWN, TRIED])
    script.run(try_(opened(script)))

    assert script.sent[0].request == script.sent[1].request


def test_interactive_empty_block_sends_nothing() -> None:
    script = Script([])
    tx = opened(script)
    tx.require()
    script.run(tx._end_steps(None))
    script.run(tx._rollback("why"))

    assert script.sent == []
    with pytest.raises(errors.NotDecided, match="17"):
        _ = tx.outcome


def test_interactive_block_with_only_deliveries_is_committed() -> None:
    script = Script([BEGUN, COMMITTED])
    tx = opened(script)
    assert [tx.message("m.mail"), tx.notice("n.mail", on="any")] == ["mail", "mail-2"]
    script.run(tx._end_steps(None))

    assert script.methods == ["Begin", "Commit"]
    request: Any = script.sent[1].request
    assert [(d.id, d.kind, d.on) for d in request.deliveries] == [("mail", 3, 1), ("mail-2", 4, 3)]


def test_interactive_block_stores_only_deliveries_for_cancel_before_its_rollback() -> None:
    script = Script([BEGUN, TRIED, ROLLED_BACK])
    tx = opened(script)
    tx.message("m.paid")
    tx.message("m.sorry", on="cancel")
    script.run(try_(tx))
    script.run(tx._rollback("KeyError: 'x'" + "é" * 1000))

    requests: Any = [send.request for send in script.sent]
    assert [[d.id for d in each.deliveries] for each in requests] == [["sorry"], [], []]
    request = requests[-1]
    assert len(request.reason.encode()) <= 1024
    assert tx.outcome.decision is Decision.CANCEL


def test_interactive_refused_try_raises_and_rolls_back_once() -> None:
    script = Script([BRANCH_REFUSED, ROLLED_BACK])
    tx = opened(script)
    with pytest.raises(errors.BranchRefused, match=r"bank\.freeze refused branch 'freeze'"):
        script.run(try_(tx))
    script.run(tx._rollback("BranchRefused"))

    assert script.methods == ["Try", "Rollback"]


@pytest.mark.parametrize(
    "failure",
    [
        refusal("XID_CONFLICT"),
        refusal("BRANCH_CONFLICT"),
        refusal("UNKNOWN_ACTION"),
        refusal("INVALID_ARGUMENT"),
        refusal("ALREADY_CONFIRMED"),
    ],
)
def test_interactive_rejected_begin_is_not_rolled_back(failure: RpcFailure) -> None:
    script = Script([failure])
    tx = opened(script)
    with pytest.raises(errors.RequestRefused):
        script.run(try_(tx))
    script.run(tx._rollback("why"))

    assert script.methods == ["Try"]


def test_interactive_overloaded_first_try_is_not_rolled_back() -> None:
    script = Script([OVERLOADED])
    tx = opened(script, request_timeout=0.1)
    with pytest.raises(errors.Overloaded):
        script.run(try_(tx))
    script.run(tx._rollback("why"))

    assert script.methods == ["Try"]


def test_interactive_lost_try_is_rolled_back_or_cancelled_if_unknown() -> None:
    script = Script([DOWN])
    tx = opened(script, request_timeout=0.01)
    with pytest.raises(errors.OutcomeUnknown):
        script.run(try_(tx))
    script.replies = [refusal("UNKNOWN_TRANSACTION", "NOT_FOUND"), SETTLED]
    script.run(tx._rollback("why"))

    assert script.methods == ["Try", "Rollback", "GetDecision"]
    assert script.sent[2].request == initiator_pb2.GetDecisionRequest(
        xid="17", cancel_if_unknown=True
    )


def test_interactive_abandoned_try_is_rolled_back() -> None:
    script = Script([ROLLED_BACK])
    tx = opened(script)
    abandoned = try_(tx)
    next(abandoned)
    abandoned.close()
    script.run(tx._rollback("the initiator's task was cancelled"))

    assert script.methods == ["Rollback"]


def test_interactive_block_with_unsettled_try_is_rolled_back() -> None:
    script = Script([TRIED, RpcFailure("INTERNAL", ""), ROLLED_BACK])
    tx = opened(script)
    script.run(try_(tx))
    with pytest.raises(errors.OutcomeUnknown):
        script.run(try_(tx, "lost"))
    with pytest.raises(errors.TryUnsettled, match="the Try of lost has no result"):
        script.run(tx._end_steps(None))

    assert script.methods == ["Try", "Try", "Rollback"]


def test_interactive_swallowed_refusal_is_raised_at_commit() -> None:
    script = Script([BRANCH_REFUSED, ROLLED_BACK])
    tx = opened(script)
    with pytest.raises(errors.BranchRefused):
        script.run(try_(tx))
    with pytest.raises(errors.TryUnsettled) as caught:
        script.run(tx._end_steps(None))

    message = "cannot commit: bank.freeze refused branch 'freeze': no money"
    assert str(caught.value) == f"this run of transaction 17 {message}"
    assert script.methods == ["Try", "Rollback"]


def test_interactive_transaction_repr_has_its_state() -> None:
    script = Script([TRIED, COMMITTED])
    tx = opened(script)
    seen = [repr(tx)]
    script.run(try_(tx))
    seen.append(repr(tx))
    script.run(tx._end_steps(None))
    seen.append(repr(tx))

    assert seen == [
        "<SyncTransaction 17 'order': not begun>",
        "<SyncTransaction 17 'order': trying>",
        "<SyncTransaction 17 'order': confirmed>",
    ]


@pytest.mark.parametrize("when", ["try", "commit"])
def test_interactive_cancel_by_others_raises_with_its_outcome(when: str) -> None:
    replies = [refusal("ALREADY_CANCELLED"), GOT_CANCELLED]
    script = Script([TRIED, *replies] if when == "commit" else replies)
    tx = opened(script)
    if when == "commit":
        script.run(try_(tx))

    with pytest.raises(errors.TransactionCancelled, match="why"):
        script.run(tx._end_steps(None) if when == "commit" else try_(tx))
    assert tx.outcome.cancelled


def test_interactive_rejected_commit_is_rolled_back() -> None:
    script = Script([TRIED, refusal("UNKNOWN_ACTION"), ROLLED_BACK])
    tx = opened(script)
    tx.message("unknown.mail")
    script.run(try_(tx))
    with pytest.raises(errors.UnknownAction):
        script.run(tx._end_steps(None))

    assert script.methods == ["Try", "Commit", "Rollback"]


def test_interactive_commit_of_unknown_outcome_is_not_rolled_back() -> None:
    script = Script([TRIED, DOWN])
    tx = opened(script, request_timeout=0.5)
    script.run(try_(tx))
    with pytest.raises(errors.OutcomeUnknown):
        script.run(tx._end_steps(None))

    assert set(script.methods) == {"Try", "Commit"}


@pytest.mark.parametrize(
    ("replies", "error", "methods"),
    [
        ([NO_CONNECTION], errors.CoordinatorUnavailable, {"Try"}),
        ([DOWN, NO_CONNECTION], errors.OutcomeUnknown, {"Try", "Rollback"}),
        ([DOWN, refusal("UNKNOWN_ACTION")], errors.OutcomeUnknown, {"Try", "Rollback"}),
    ],
)
def test_interactive_rollback_is_sent_only_if_a_request_may_have_arrived(
    replies: list[Any], error: type[errors.TrypactError], methods: set[str]
) -> None:
    script = Script(replies)
    tx = opened(script, request_timeout=0.5)
    with pytest.raises(error):
        script.run(try_(tx))
    script.run(tx._rollback("why"))

    assert set(script.methods) == methods


@pytest.mark.default_timeouts
def test_interactive_rollback_has_a_short_timeout() -> None:
    script = Script([TRIED, DOWN])
    tx = opened(script, request_timeout=60.0)
    script.run(try_(tx))
    script.run(tx._rollback("why"))

    assert script.now <= 5.0


def test_interactive_rollback_after_confirm_is_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    script = Script([TRIED, refusal("ALREADY_CONFIRMED"), refusal("INTERNAL")])
    tx = opened(script)
    script.run(try_(tx))
    script.run(tx._rollback("why"))

    assert script.methods == ["Try", "Rollback", "Get"]
    assert "was decided before this rollback" in caplog.text


def test_interactive_branch_ids_are_unique() -> None:
    script = Script([TRIED])
    tx = opened(script)
    script.run(try_(tx, "stock"))

    with pytest.raises(errors.BranchConflict, match="'stock' is used twice"):
        tx.message("m.mail", id="stock")
    with pytest.raises(errors.InvalidRequest, match="a message has no Try"):
        script.run(tx._try("bank.freeze", None, Any, kind="message", id=""))


def test_execute_sends_generated_ids() -> None:
    script = Script([initiator_pb2.ExecuteResponse(outcome=outcome())])
    begin = _requests.build_begin("order", None, None, None, "")
    branches = [tcc("bank.freeze"), tcc("bank.freeze")]
    found = script.execute(10.0, begin, branches, "decided", None, None)

    request: Any = script.sent[0].request
    assert request.begin.xid == begin.xid != ""
    assert request.begin.timeout_ms == 0
    assert [b.id for b in request.branches] == ["freeze", "freeze-2"]
    assert request.wait_until == initiator_pb2.WAIT_UNTIL_DECIDED
    assert found.confirmed


@pytest.mark.parametrize(
    ("before", "is_new"), [([OVERLOADED, OVERLOADED], True), ([DOWN, OVERLOADED], False)]
)
def test_execute_marks_xid_as_new_until_a_request_may_have_arrived(
    before: list[Any], is_new: bool
) -> None:
    script = Script([*before, initiator_pb2.ExecuteResponse(outcome=outcome())])
    begin = _requests.build_begin("order", None, None, None, "")
    branches = [tcc("bank.freeze")]
    script.execute(10.0, begin, branches, "settled", None, None)

    request: Any = script.sent[-1].request
    assert len(script.sent) == 3
    assert request.xid_is_new is is_new


def test_outcome_with_unsupported_state_is_a_coordinator_fault() -> None:
    newer: Any = 99
    reply = initiator_pb2.GetResponse(outcome=transaction_pb2.TransactionOutcome(state=newer))
    script = Script([reply])

    with pytest.raises(errors.CoordinatorFault, match="State 99"):
        script.run(_requests.get(script.rpc_client(), "17"))


@pytest.mark.parametrize("timeout", [0, -1, 0.0001, float("inf"), float("nan")])
def test_transaction_rejects_invalid_timeout(timeout: float) -> None:
    with pytest.raises(errors.InvalidRequest, match="timeout"):
        _requests.build_begin("order", None, timeout, None, "")


def test_wait_until_rejects_other_values() -> None:
    with pytest.raises(errors.InvalidRequest, match="must be one of settled, decided"):
        _requests.parse_wait_until("done")


def test_report_rejects_ok_together_with_refused() -> None:
    script = Script([])

    with pytest.raises(errors.InvalidRequest, match="pass either ok or refused, not both"):
        script.run(_requests.report(script.rpc_client(), "17", "b", "try", ok=1, refused="no"))


def test_report_rejects_invalid_operation() -> None:
    script = Script([])

    with pytest.raises(
        errors.InvalidRequest, match=r"operation must be one of try, conf.*, got 'tried'"
    ):
        script.run(_requests.report(script.rpc_client(), "17", "b", "tried", None, None))


@pytest.mark.parametrize(
    "call", [_requests.get, partial(_requests.decision, cancel_if_unknown=True)]
)
def test_get_and_decision_reject_an_xid_that_is_not_a_string(call: Any) -> None:
    with pytest.raises(errors.InvalidRequest, match="xid must be a string, got 17"):
        Script([]).run(call(Script([]).rpc_client(), 17))


@pytest.mark.parametrize("request_timeout", [0, -1.0, float("inf"), float("nan"), "5"])
def test_client_rejects_invalid_request_timeout(request_timeout: Any) -> None:
    script = Script([])

    with pytest.raises(errors.InvalidRequest, match="request_timeout must be between"):
        script.rpc_client(request_timeout)
    with pytest.raises(errors.InvalidRequest, match="request_timeout must be between"):
        script.run(_requests.wait_for(script.rpc_client(), "17", "settled", request_timeout))


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"labels": {"order": 17}}, "labels must have string keys and values, got 'order': 17"),
        ({"xid": "a\ud800"}, "surrogates not allowed"),
        ({"xid": 17}, "xid must be a string, got 17"),
        ({"name": None}, "name must be a string, got None"),
        ({"labels": "order"}, "labels must be a dict of strings, got 'order'"),
        (
            {"metadata": {"tenant": None}},
            "metadata must have string keys and values, got 'tenant': None",
        ),
        ({"metadata": {"tenant": "\ud800"}}, "surrogates not allowed"),
        ({"timeout": 1e9}, "timeout must be between 0.001 and 2592000 seconds, got 1000000000.0"),
        ({"timeout": "10"}, "timeout must be between 0.001 and 2592000 seconds, got '10'"),
    ],
)
def test_transaction_rejects_values_that_protobuf_cannot_encode(
    fields: dict[str, Any], message: str
) -> None:
    full: dict[str, Any] = {
        "name": "order", "xid": None, "timeout": None, "labels": None, "trace_parent": "", **fields
    }  # fmt: skip

    with pytest.raises(errors.InvalidRequest, match=message):
        _requests.build_begin(**full)


def test_outgoing_calls_get_their_ids_before_the_replies_to_begin() -> None:
    tx = opened(Script([]))
    tx.require("bank")
    first, second = tx._outgoing("sell"), tx._outgoing("sell")
    next(first), next(second)

    for steps, call_id in ((second, "sell-2"), (first, "sell")):
        with pytest.raises(StopIteration) as done:
            steps.send(initiator_pb2.BeginResponse())
        assert done.value.value.headers["trypact-call"] == call_id

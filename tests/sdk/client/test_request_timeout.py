"""The errors after a request timeout, which name the branches without an answer."""

from typing import Any

import pytest
from trypact import Client, SyncClient, errors, tcc
from trypact._client import requests, rpc
from trypact._client.interactive import InitiatedTransaction
from trypact._client.rpc import RpcFailure
from trypact._enums import BranchState, Decision
from trypact.v1 import initiator_pb2, transaction_pb2

from tests.sdk.client.scripted_rpc import NO_CONNECTION, Script, refusal

pytestmark = pytest.mark.default_timeouts

REQUEST = initiator_pb2.ExecuteRequest()
LATE = RpcFailure("DEADLINE_EXCEEDED", "Deadline Exceeded")
NO_JOURNAL = RpcFailure("UNAVAILABLE", "PostgreSQL: connection refused", "JOURNAL_UNAVAILABLE")


def branch(id_: str, state: BranchState, reason: str = "", kind: int = 1) -> Any:
    return transaction_pb2.BranchOutcome(
        id=id_, kind=kind, action="balance.freeze", state=state.wire, reason=reason
    )


def got(state: int, decision: Decision, *branches: Any) -> initiator_pb2.GetResponse:
    outcome = transaction_pb2.TransactionOutcome(
        xid="order-3", name="order", state=state, decision=decision.wire, branches=branches
    )
    return initiator_pb2.GetResponse(outcome=outcome)


UNDECIDED = got(
    transaction_pb2.TRANSACTION_STATE_TRYING,
    Decision.UNDECIDED,
    branch("stock", BranchState.TRIED),
    branch("money", BranchState.TRYING, "UNAVAILABLE: no route"),
    branch("mail", BranchState.REGISTERED, kind=3),
)


def unknown(script: Script, request_timeout: float = 30.0) -> errors.OutcomeUnknown:
    with pytest.raises(errors.OutcomeUnknown) as caught:
        script.run(
            script.rpc_client(request_timeout).call_for_outcome(rpc.EXECUTE, REQUEST, "order-3")
        )
    return caught.value


@pytest.mark.parametrize("client", [Client, SyncClient])
@pytest.mark.parametrize("timeout", [None, 300.0])
def test_client_reports_the_xid_within_30_s_by_default_when_the_coordinator_is_silent(
    client: type[Client | SyncClient], timeout: float | None
) -> None:
    """After 30 s, gunicorn kills the worker, and the caller receives a bare 500."""
    begin = requests.build_begin("order", "order-3", timeout, None, "")
    request_timeout = client("127.0.0.1:1")._rpc_client.request_timeout
    one_shot, interactive = Script([LATE], latency=60), Script([LATE], latency=60)
    tx = InitiatedTransaction(interactive.rpc_client(request_timeout), begin, True, None)

    with pytest.raises(errors.OutcomeUnknown, match="order-3"):
        one_shot.execute(request_timeout, begin, [], None, None, None)
    with pytest.raises(errors.OutcomeUnknown, match="order-3") as caught:
        interactive.run(tx._register(tcc("inventory.reserve", id="stock")))
    interactive.run(tx._end_steps(caught.value))

    for script in (one_shot, interactive):
        assert 20 <= script.now < 30


def test_execute_without_connection_fails_within_10_s_as_not_started() -> None:
    script = Script([NO_CONNECTION], latency=0.5)
    request = initiator_pb2.ExecuteRequest(xid_is_new=True)

    with pytest.raises(errors.CoordinatorUnavailable, match="was not started") as caught:
        script.run(
            script.rpc_client(rpc.REQUEST_TIMEOUT_S).call_for_outcome(
                rpc.EXECUTE, request, "order-3"
            )
        )
    assert caught.value.sent is False
    assert 5.0 < script.now < 10.0


def test_commit_waits_for_a_connection_until_its_request_timeout() -> None:
    script = Script([NO_CONNECTION], latency=0.5)

    with pytest.raises(errors.OutcomeUnknown):
        script.run(script.rpc_client(60.0).call_for_outcome(rpc.COMMIT, REQUEST, "order-3"))
    assert script.now > 55.0


def test_request_timeout_names_the_branch_without_an_answer() -> None:
    script = Script([LATE, UNDECIDED], latency=30.0)
    error = unknown(script)

    assert str(error) == (
        "transaction order-3 is undecided after 30 s: branch money (balance.freeze) has no answer "
        "yet: UNAVAILABLE: no route; retry with the same xid or key"
    )
    assert error.outcome is not None
    assert error.outcome.branch("money").state is BranchState.TRYING
    assert isinstance(error.__cause__, errors.CoordinatorUnavailable)
    assert [send.timeout for send in script.sent] == [30.0, 1.0]
    assert script.sent[1].request == initiator_pb2.GetRequest(xid="order-3")


def test_request_timeout_of_try_names_the_branch() -> None:
    script = Script([LATE, UNDECIDED], latency=30.0)
    rpc_client = script.rpc_client(30.0)
    with pytest.raises(errors.OutcomeUnknown) as caught:
        script.run(
            rpc_client.call_for_branch(rpc.TRY, REQUEST, initiator_pb2.GetRequest(xid="order-3"))
        )
    assert "branch money (balance.freeze) has no answer yet" in str(caught.value)

    script = Script([RpcFailure("UNAVAILABLE", "connection refused")], latency=30.0)
    with pytest.raises(errors.OutcomeUnknown, match="connection refused"):
        script.run(
            script.rpc_client(20.0).call_for_branch(
                rpc.TRY, REQUEST, initiator_pb2.GetRequest(xid="order-3")
            )
        )


def test_request_timeout_returns_a_confirmed_outcome_that_is_not_settled(
    caplog: pytest.LogCaptureFixture,
) -> None:
    decided = got(
        transaction_pb2.TRANSACTION_STATE_CONFIRMING,
        Decision.CONFIRM,
        branch("stock", BranchState.CONFIRMED),
        branch("money", BranchState.CONFIRMING, "pending"),
        branch("mail", BranchState.DELIVERING, kind=3),
    )

    script = Script([LATE, decided], latency=4.0)
    outcome = script.run(script.rpc_client(4.0).call_for_outcome(rpc.EXECUTE, REQUEST, "order-3"))

    assert outcome.confirmed
    assert not outcome.settled
    (warning,) = caplog.messages
    assert warning == (
        "transaction order-3 is decided confirm but not settled after 4 s: branch money "
        "(balance.freeze) is confirming: pending"
    )


def test_request_timeout_names_at_most_three_branches() -> None:
    branches = [branch(f"b{n}", BranchState.TRYING) for n in range(5)]
    trying = got(transaction_pb2.TRANSACTION_STATE_TRYING, Decision.UNDECIDED, *branches)

    message = str(unknown(Script([LATE, trying])))
    assert "branch b2 (balance.freeze) has no answer yet; and 2 more; retry" in message
    assert "b3" not in message


def test_request_timeout_returns_the_outcome_of_a_transaction_settled_meanwhile() -> None:
    ended = got(transaction_pb2.TRANSACTION_STATE_CONFIRMED, Decision.CONFIRM)
    script = Script([LATE, ended])

    assert script.run(script.rpc_client().call_for_outcome(rpc.EXECUTE, REQUEST, "order-3")).settled


def test_request_timeout_reports_a_transaction_that_was_not_started() -> None:
    script = Script([LATE, refusal("UNKNOWN_TRANSACTION", "NOT_FOUND")])

    assert "coordinator:7000 has not started it after" in str(unknown(script))


@pytest.mark.parametrize(
    "replies",
    [[NO_JOURNAL], [LATE, NO_JOURNAL], [NO_JOURNAL, LATE, UNDECIDED], [NO_JOURNAL, LATE]],
)
def test_request_timeout_reports_an_unavailable_journal(replies: list[Any]) -> None:
    script = Script(replies, latency=10.0)

    assert "JOURNAL_UNAVAILABLE: PostgreSQL: connection refused" in str(unknown(script))


def test_request_timeout_reports_a_silent_coordinator() -> None:
    error = unknown(Script([LATE]))

    assert "the coordinator at coordinator:7000 does not answer (DEADLINE_EXCEEDED" in str(error)
    assert error.outcome is None


def test_request_timeout_reports_an_unsupported_state() -> None:
    assert "State 99" in str(unknown(Script([LATE, got(99, Decision.CONFIRM)])))

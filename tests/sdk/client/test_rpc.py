"""RpcClient: retries, deadlines and errors, without I/O and in virtual time."""

import pickle

import pytest
from google.protobuf.any_pb2 import Any as AnyMessage
from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message
from google.rpc import error_details_pb2, status_pb2
from trypact import errors
from trypact._client import rpc
from trypact._client.rpc import RpcFailure, failure_of, retry_wait
from trypact.v1 import initiator_pb2

from tests.sdk.client.scripted_rpc import DOWN, OVERLOADED, Script, refusal

REQUEST = initiator_pb2.GetRequest(xid="17")
REPLY = initiator_pb2.GetResponse()


def test_rpc_returns_response_and_uses_request_timeout_as_deadline() -> None:
    script = Script([REPLY])

    assert script.run(script.rpc_client(7.0).call(rpc.GET, REQUEST)) is REPLY
    assert [send.timeout for send in script.sent] == [7.0]


def test_rpc_retries_unavailable_with_exponential_backoff() -> None:
    script = Script([DOWN] * 8 + [REPLY])

    assert script.run(script.rpc_client(60.0).call(rpc.GET, REQUEST)) is REPLY
    assert script.sleeps == [0.05, 0.1, 0.2, 0.4, 0.8, 1.0, 1.0, 1.0]
    assert all(send.request is REQUEST for send in script.sent)


def test_rpc_retry_has_the_remaining_time_as_deadline() -> None:
    script = Script([DOWN, DOWN, REPLY], latency=1.0)

    script.run(script.rpc_client(10.0).call(rpc.GET, REQUEST))

    assert [send.timeout for send in script.sent] == pytest.approx([10.0, 8.95, 7.85])


def test_rpc_timeout_ends_without_a_last_backoff() -> None:
    script = Script([DOWN], latency=0.4)

    with pytest.raises(errors.CoordinatorUnavailable, match="coordinator:7000 does not answer"):
        script.run(script.rpc_client(1.0).call(rpc.GET, REQUEST))
    assert script.now == pytest.approx(1.0)
    assert [send.timeout for send in script.sent] == pytest.approx([1.0, 0.55, 0.05])


def test_rpc_backoff_has_full_jitter() -> None:
    script = Script([DOWN, DOWN, REPLY], random=0.25)

    script.run(script.rpc_client().call(rpc.GET, REQUEST))

    assert script.sleeps == [0.0125, 0.025]


def test_rpc_backoff_is_at_least_the_retry_info() -> None:
    script = Script([OVERLOADED, OVERLOADED, REPLY])

    assert script.run(script.rpc_client().call(rpc.GET, REQUEST)) is REPLY
    assert script.sleeps == [0.55, 0.6]


def test_rpc_raises_overloaded_if_every_attempt_was_rejected() -> None:
    script = Script([OVERLOADED])

    with pytest.raises(errors.Overloaded, match="too many") as caught:
        script.run(script.rpc_client(1.0).call_for_outcome(rpc.EXECUTE, REQUEST, "17"))
    assert caught.value.retry_after == 0.5


def test_rpc_raises_outcome_unknown_if_an_attempt_may_have_arrived() -> None:
    script = Script([DOWN, OVERLOADED])

    with pytest.raises(errors.OutcomeUnknown) as caught:
        script.run(script.rpc_client(1.0).call_for_outcome(rpc.EXECUTE, REQUEST, "17"))
    assert caught.value.xid == "17"
    assert "connection refused" in caught.value.reason


@pytest.mark.parametrize(
    "failure",
    [
        DOWN,
        RpcFailure("DEADLINE_EXCEEDED", "Deadline Exceeded"),
        RpcFailure("CANCELLED", "channel closed"),
        RpcFailure("INTERNAL", "a bug", "INTERNAL"),
        RpcFailure("UNKNOWN", ""),
        refusal("INVARIANT_VIOLATED", "INTERNAL"),
        refusal("JOURNAL_UNAVAILABLE", "UNAVAILABLE"),
        refusal("SHUTTING_DOWN", "UNAVAILABLE"),
    ],
)
def test_rpc_raises_outcome_unknown_after_ambiguous_failures(failure: RpcFailure) -> None:
    script = Script([failure])

    with pytest.raises(errors.OutcomeUnknown, match="retry with the same xid") as caught:
        script.run(script.rpc_client(0.1).call_for_outcome(rpc.COMMIT, REQUEST, "17"))
    assert isinstance(caught.value.__cause__, errors.TrypactError)


@pytest.mark.parametrize("failure", [refusal("XID_CONFLICT"), refusal("TRY_UNSETTLED")])
def test_rpc_raises_request_refused_after_rejections(failure: RpcFailure) -> None:
    script = Script([DOWN, failure])

    with pytest.raises(errors.RequestRefused):
        script.run(script.rpc_client().call_for_outcome(rpc.COMMIT, REQUEST, "17"))


@pytest.mark.parametrize(
    "failure",
    [
        RpcFailure("DEADLINE_EXCEEDED", ""),
        RpcFailure("RESOURCE_EXHAUSTED", "Received message larger than max"),
        RpcFailure("INTERNAL", ""),
        RpcFailure("UNAVAILABLE", "no instance", "PARTICIPANT_UNAVAILABLE"),
        refusal("XID_CONFLICT", "ALREADY_EXISTS"),
    ],
)
def test_rpc_does_not_retry_other_failures(failure: RpcFailure) -> None:
    assert retry_wait(failure, failures=1, random=1.0) is None


@pytest.mark.parametrize(
    ("failure", "error", "message"),
    [
        (
            RpcFailure("UNIMPLEMENTED", "unknown service"),
            errors.CoordinatorUnavailable,
            "not a trypact",
        ),
        (RpcFailure("RESOURCE_EXHAUSTED", "too big"), errors.LimitExceeded, "too large"),
        (RpcFailure("INVALID_ARGUMENT", "odd"), errors.InvalidRequest, "odd"),
        (RpcFailure("INTERNAL", "broken"), errors.CoordinatorFault, "INTERNAL: broken"),
        (RpcFailure("DATA_LOSS", "", "SOMETHING_NEW"), errors.CoordinatorFault, "DATA_LOSS"),
        (RpcFailure("UNAVAILABLE", "", "SOMETHING_NEW"), errors.CoordinatorUnavailable, "7000"),
    ],
)
def test_rpc_maps_failures_without_known_code_by_status(
    failure: RpcFailure, error: type[errors.TrypactError], message: str
) -> None:
    found = Script([]).rpc_client().error(failure)

    assert type(found) is error
    assert message in str(found)


@pytest.mark.parametrize(
    ("code", "error"),
    [
        ("STARTING", errors.CoordinatorUnavailable),
        ("SHUTTING_DOWN", errors.CoordinatorUnavailable),
        ("NOT_READY", errors.CoordinatorUnavailable),
        ("OWNERSHIP_LOST", errors.JournalUnavailable),
        ("RECORD_REJECTED", errors.CoordinatorFault),
        ("UNREADABLE_ROW", errors.CoordinatorFault),
        ("TRANSACTION_FROZEN", errors.CoordinatorFault),
        ("INVARIANT_VIOLATED", errors.CoordinatorFault),
    ],
)
def test_rpc_error_keeps_its_code_when_codes_share_a_class(code: str, error: type) -> None:
    raised = Script([]).rpc_client().error(RpcFailure("UNKNOWN", "why", code))

    for found in (raised, pickle.loads(pickle.dumps(raised))):
        assert (type(found), found.code, str(found)) == (error, code, "why")


# ---------------------------------------------------------------- google.rpc details


def metadata(*details: Message) -> list[tuple[str, str | bytes]]:
    status = status_pb2.Status(code=3, message="no")
    for detail in details:
        packed = AnyMessage()
        packed.Pack(detail)
        status.details.append(packed)
    return [("server", "x"), ("grpc-status-details-bin", status.SerializeToString())]


def test_rpc_failure_has_the_error_details() -> None:
    violation = error_details_pb2.BadRequest.FieldViolation(field="xid", description="is missing")
    found = failure_of(
        "RESOURCE_EXHAUSTED",
        "no",
        metadata(
            error_details_pb2.ErrorInfo(reason="OVERLOADED", domain="trypact"),
            error_details_pb2.RetryInfo(retry_delay=Duration(seconds=1, nanos=500_000_000)),
            error_details_pb2.BadRequest(field_violations=[violation]),
            error_details_pb2.DebugInfo(detail="ignored"),
        ),
    )

    assert found == RpcFailure(
        "RESOURCE_EXHAUSTED",
        "no",
        "OVERLOADED",
        1.5,
        (errors.FieldViolation("xid", "is missing"),),
    )


@pytest.mark.parametrize(
    "trailing",
    [None, [], [("grpc-status-details-bin", b"\xff\xff")], [("grpc-status-details-bin", "text")]],
)
def test_rpc_failure_tolerates_missing_or_invalid_details(
    trailing: list[tuple[str, str | bytes]] | None,
) -> None:
    assert failure_of("UNKNOWN", None, trailing) == RpcFailure("UNKNOWN", "")

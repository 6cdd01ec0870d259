"""The error of a request that may have reached the coordinator, for any sequence of replies."""

from collections.abc import Callable, Sequence
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from trypact import errors, tcc
from trypact._client import requests
from trypact._client.rpc import RpcFailure
from trypact.v1 import initiator_pb2, transaction_pb2

from tests.sdk.client.scripted_rpc import DOWN, NO_CONNECTION, OVERLOADED, Script, refusal

# Replies after which the coordinator may have started or decided the transaction.
AMBIGUOUS: tuple[Any, ...] = (
    DOWN,
    RpcFailure("DEADLINE_EXCEEDED", "Deadline Exceeded"),
    RpcFailure("CANCELLED", "channel closed"),
    RpcFailure("INTERNAL", "RuntimeError: Event loop is closed"),
    RpcFailure("RESOURCE_EXHAUSTED", "a proxy's limit"),
    RpcFailure("INVALID_ARGUMENT", "a proxy's error"),
    refusal("INVARIANT_VIOLATED", "INTERNAL"),
    refusal("JOURNAL_UNAVAILABLE", "UNAVAILABLE"),
    refusal("CODE_OF_A_NEWER_VERSION", "FAILED_PRECONDITION"),
    # With the enum number of a newer version.
    initiator_pb2.ExecuteResponse(
        outcome=transaction_pb2.TransactionOutcome(state=99)  # type: ignore[arg-type]
    ),
)
# Replies that prove that this attempt started nothing.
HARMLESS = (
    NO_CONNECTION,
    OVERLOADED,
    refusal("UNKNOWN_PARTICIPANT", "NOT_FOUND"),
    refusal("PARTICIPANT_UNAVAILABLE", "UNAVAILABLE"),
)


def execute(script: Script) -> None:
    begin = requests.build_begin("order", "17", None, None, "")
    script.execute(3.0, begin, [tcc("bank.freeze")], "settled", None, None)


def wait(script: Script) -> None:
    script.run(requests.wait_for(script.rpc_client(3.0), "17", "settled", None))


@pytest.mark.parametrize("call", [execute, wait])
@given(
    before=st.lists(st.sampled_from(HARMLESS), max_size=2),
    ambiguous=st.sampled_from(AMBIGUOUS),
    after=st.lists(st.sampled_from(HARMLESS + AMBIGUOUS), min_size=1, max_size=3),
)
def test_client_raises_outcome_unknown_if_any_attempt_may_have_arrived(
    call: Callable[[Script], None],
    before: Sequence[Any],
    ambiguous: Any,
    after: Sequence[Any],
) -> None:
    script = Script([*before, ambiguous, *after])

    with pytest.raises(errors.TrypactError) as caught:
        call(script)
    if len(script.sent) > len(before):
        assert isinstance(caught.value, errors.OutcomeUnknown)
        assert caught.value.xid == "17"
    else:
        assert isinstance(caught.value, errors.RequestRefused)

"""The functions that describe branches, and their ids."""

import dataclasses
import inspect
import re
from collections.abc import Callable
from typing import Any, cast

import pytest
import trypact
from trypact import message, notice, saga, tcc
from trypact._client.branches import to_wire, with_ids
from trypact._client.interactive import TryOptions
from trypact._enums import DeliverOn, Kind
from trypact.errors import InvalidRequest, LimitExceeded, PayloadError
from trypact.v1 import transaction_pb2

MAKERS = "tcc(), saga(), message() or notice()"


def test_branch_functions_set_kind_and_defaults() -> None:
    branches = [tcc("a.b"), saga("a.b"), message("a.b"), notice("a.b")]

    assert [b.kind for b in branches] == [Kind.TCC, Kind.SAGA, Kind.MESSAGE, Kind.NOTICE]
    assert [b.is_delivery for b in branches] == [False, False, True, True]


def test_branch_is_immutable() -> None:
    with pytest.raises(dataclasses.FrozenInstanceError):
        tcc("a.b").id = "x"  # type: ignore[misc]


def test_branch_fields_are_written_to_the_request() -> None:
    branch = notice("sms.send", {"n": 1}, id="sms", after=["stock"], on="any", delay=5.0)

    assert to_wire(branch) == transaction_pb2.Branch(
        id="sms",
        kind=transaction_pb2.BRANCH_KIND_NOTICE,
        action="sms.send",
        payload=b'{"n":1}',
        after=["stock"],
        on=transaction_pb2.DELIVER_ON_ANY,
        delay_ms=5000,
    )
    assert to_wire(tcc("a.b", id="x")).on == transaction_pb2.DELIVER_ON_UNSPECIFIED


def test_branch_ids_are_derived_from_verbs_deterministically() -> None:
    branches = [
        tcc("stock.reserve"),
        tcc("stock.reserve", id="reserve-2"),
        saga("other.reserve"),
        message("mail.send"),
    ]

    ids = [b.id for b in with_ids(branches)]

    assert ids == ["reserve", "reserve-2", "reserve-3", "send"]
    assert [b.id for b in with_ids(branches)] == ids
    assert [b.id for b in with_ids([tcc("a.send")], taken=["send"])] == ["send-2"]


def test_branch_id_of_a_long_verb_stays_within_its_limit() -> None:
    branches = with_ids([tcc("a." + "v" * 64)] * 256)

    assert max(len(b.id) for b in branches) <= 64
    assert len({b.id for b in branches}) == 256


def test_branch_functions_accept_enum_values_as_strings() -> None:
    assert message("a.b", on="cancel").on is DeliverOn.CANCEL
    with pytest.raises(InvalidRequest, match="on must be one of confirm, cancel, any, got 'maybe'"):
        message("a.b", on="maybe")


def test_branch_rejects_payload_over_its_limit() -> None:
    assert len(tcc("a.b", b"x" * 262_144).payload) == 262_144
    with pytest.raises(
        LimitExceeded, match=r"payload of a\.b must be at most 262144 bytes, got 262145"
    ):
        tcc("a.b", b"x" * 262_145)


def test_branch_payload_error_names_field_and_action() -> None:
    with pytest.raises(PayloadError, match=r"payload\.when is of type object, .* \(for a\.b\)"):
        tcc("a.b", {"when": object()})


def test_branch_rejects_a_string_as_after() -> None:
    with pytest.raises(
        InvalidRequest, match="after must be a list of branch ids, got the string 'stock'"
    ):
        tcc("a.b", after="stock")


def test_branch_in_after_is_rejected_with_its_id() -> None:
    with pytest.raises(InvalidRequest, match=r"of stock\.hold; pass its id, such as 'hold'"):
        tcc("a.b", after=[tcc("stock.hold")])


@pytest.mark.parametrize("delay", [-1.0, float("inf"), float("nan")])
def test_branch_rejects_invalid_delay(delay: float) -> None:
    with pytest.raises(InvalidRequest, match="delay must be between 0 and"):
        notice("a.b", delay=delay)


def test_branch_rejects_values_that_protobuf_cannot_encode() -> None:
    with pytest.raises(InvalidRequest, match="surrogates not allowed"):
        to_wire(tcc("a.b", id="\ud800"))


@pytest.mark.parametrize(
    ("branches", "pattern"),
    [
        (["lab.step"], f"branches[0] must be a value from {MAKERS}, got str"),
        ([tcc("lab.step"), None], f"branches[1] must be a value from {MAKERS}, got NoneType"),
        (saga("lab.step"), f"branches must be a list of values from {MAKERS}, got a single Branch"),
        ("lab.step", f"branches must be a list of values from {MAKERS}, got a single str"),
        ({"lab.step": {}}, f"branches must be a list of values from {MAKERS}, got a single dict"),
        (None, f"branches must be a list of values from {MAKERS}, got a single NoneType"),
    ],
)
def test_execute_rejects_items_that_are_not_branches(branches: Any, pattern: str) -> None:
    with pytest.raises(InvalidRequest, match=re.escape(pattern)):
        with_ids(branches)


def test_execute_accepts_branches_from_a_generator() -> None:
    assert [b.id for b in with_ids(tcc("lab.step") for _ in range(2))] == ["step", "step-2"]


def test_branch_request_has_only_the_fields_that_are_set() -> None:
    assert to_wire(saga("a.b", id="p", pivot=True)).pivot
    budget = to_wire(notice("a.b", id="n", attempts=2, retry_for=1.5))
    assert (budget.attempts_max, budget.retry_for_ms) == (2, 1500)
    assert to_wire(tcc("a.b", id="t", retry_for=0.0001)).retry_for_ms == 1
    plain = to_wire(saga("a.b", id="s"))
    assert [field.name for field, _ in plain.ListFields()] == ["id", "kind", "action"]


def test_branch_rejects_budget_out_of_range() -> None:
    with pytest.raises(InvalidRequest, match="attempts must be between 0 and 1000, got -1"):
        tcc("a.b", attempts=-1)
    with pytest.raises(
        InvalidRequest, match="retry_for must be between 0 and 2592000 seconds, got nan"
    ):
        saga("a.b", retry_for=float("nan"))


@pytest.mark.parametrize(
    ("fields", "pattern"),
    [
        ({"attempts": True}, "attempts must be between 0 and 1000, got True"),
        ({"attempts": 1.0}, "attempts must be an integer, got 1.0"),
        ({"attempts": None}, "attempts must be between 0 and 1000, got None"),
        ({"retry_for": "0"}, "retry_for must be between 0 and 2592000 seconds, got '0'"),
        ({"retry_for": None}, "retry_for must be between 0 and 2592000 seconds, got None"),
    ],
)
def test_branch_rejects_budget_that_is_not_a_number(fields: dict[str, Any], pattern: str) -> None:
    with pytest.raises(InvalidRequest, match=pattern):
        tcc("a.b", **fields)


def test_branch_accepts_any_zero_as_no_budget() -> None:
    wire = to_wire(tcc("a.b", id="t", attempts=False, retry_for=0))
    assert (wire.attempts_max, wire.retry_for_ms) == (0, 0)


@pytest.mark.parametrize(
    ("fields", "pattern"),
    [
        ({"action": 3}, "action must be a string, got 3"),
        ({"id": 3}, "id must be a string, got 3"),
        ({"after": ["a", 3]}, "after must be a string, got 3"),
        ({"attempts": "3"}, "attempts must be between 0 and 1000, got '3'"),
        ({"attempts": 1.5}, "attempts must be an integer, got 1.5"),
        ({"attempts": 1001}, "attempts must be between 0 and 1000, got 1001"),
        ({"retry_for": "3"}, "retry_for must be between 0 and 2592000 seconds, got '3'"),
        ({"retry_for": True}, "retry_for must be between 0 and 2592000 seconds, got True"),
    ],
)
def test_branch_error_names_the_argument_of_wrong_type(
    fields: dict[str, Any], pattern: str
) -> None:
    with pytest.raises(InvalidRequest, match=re.escape(pattern)):
        tcc(**{"action": "a.b", **fields})
    with pytest.raises(InvalidRequest, match="topic must be a string, got 3"):
        message(topic=cast("str", 3))


def test_message_needs_either_an_action_or_a_topic() -> None:
    (paid,) = with_ids([message(topic="order.paid", payload={"order": "17"})])
    wire = to_wire(paid)
    assert (wire.id, wire.topic, wire.action) == ("paid", "order.paid", "")
    for wrong in ({}, {"action": "a.b", "topic": "order.paid"}):
        with pytest.raises(InvalidRequest, match="needs either an action or a topic"):
            message(**wrong)


def described(build: Callable[..., Any]) -> dict[str, Any]:
    """Return the keyword arguments of a function with their defaults."""
    parameters = inspect.signature(build).parameters.values()
    return {one.name: one.default for one in parameters if one.kind is one.KEYWORD_ONLY}


@pytest.mark.parametrize("block", [trypact.Transaction, trypact.SyncTransaction])
def test_transaction_methods_have_the_arguments_of_branch_functions(block: type[Any]) -> None:
    """Except `pivot`, which is for `execute` only."""
    assert {*TryOptions.__annotations__} == {"kind", *described(tcc)}
    assert described(saga) == described(tcc) | {"pivot": False}
    assert described(block.message) == described(message)
    assert described(block.notice) == described(notice)

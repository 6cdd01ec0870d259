"""Payloads with fields that their reader does not have, as during a rolling deploy."""

import json
from dataclasses import dataclass
from typing import Any

import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st
from trypact.errors import PayloadError
from trypact.payload import decode, encode
from trypact.v1 import transaction_pb2

texts = st.text(st.characters(exclude_categories=["Cs"]), max_size=4)
anything = st.recursive(
    st.none() | st.booleans() | st.integers() | texts,
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(texts, inner, max_size=2),
    max_leaves=3,
)


@dataclass
class Cash:
    cents: int


@dataclass
class Card:
    cents: int
    number: str


class StructLine(msgspec.Struct):
    sku: str
    pieces: int = 1


class ModelLine(pydantic.BaseModel):
    sku: str
    pieces: int = 1


@dataclass
class Order:
    payment: Cash | Card
    coupon: Card | None
    refunds: list[Cash]
    by_day: dict[str, Cash]
    pair: tuple[int, Card]
    struct: StructLine
    model: ModelLine
    message: transaction_pb2.TransactionOutcome


cash = st.builds(Cash)
card = st.builds(Card, number=texts)
orders = st.builds(
    Order,
    payment=cash | card,
    coupon=st.none() | card,
    refunds=st.lists(cash, max_size=2),
    by_day=st.just({}),
    pair=st.tuples(st.integers(), card),
    struct=st.builds(StructLine, sku=texts),
    model=st.builds(ModelLine, sku=texts),
    message=st.builds(
        transaction_pb2.TransactionOutcome,
        xid=texts,
        branches=st.lists(st.builds(transaction_pb2.BranchOutcome, id=texts), max_size=2),
    ),
)


def grown(value: Any, added: Any) -> Any:
    """Add a field to every object except for the dict, whose keys are data."""
    if isinstance(value, list):
        return [grown(item, added) for item in value]
    if not isinstance(value, dict):
        return value
    fields = {
        name: item if name == "by_day" else grown(item, added) for name, item in value.items()
    }
    return {**fields, "added_later": added}


# A loaded machine generates orders slowly.
@given(orders, anything)
def test_payload_decoding_ignores_added_fields(order: Order, added: Any) -> None:
    newer = json.dumps(grown(json.loads(encode(order)), added)).encode()

    assert decode(newer, Order) == order


@pytest.mark.parametrize("value", [Cash(1), transaction_pb2.TransactionOutcome(xid="x")])
def test_strict_payload_decoding_rejects_added_fields(value: Any) -> None:
    newer = json.dumps(grown(json.loads(encode(value)), 1)).encode()

    with pytest.raises(PayloadError, match="added_later is not a field of"):
        decode(newer, type(value), strict=True)


def test_payload_decoding_rejects_unknown_enum_value_of_protobuf_message() -> None:
    """protobuf's own option for unknown fields would replace the value by the first one."""
    with pytest.raises(PayloadError, match="state"):
        decode(b'{"state":"TRANSACTION_STATE_NEW"}', transaction_pb2.TransactionOutcome)

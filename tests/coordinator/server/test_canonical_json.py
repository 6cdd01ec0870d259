"""Payloads over HTTP have the bytes of the Python SDK, and keep the values of their numbers."""

import json
from decimal import Decimal

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from trypact import payload
from trypact.errors import PayloadError
from trypact_coordinator.core.comparison import comparable
from trypact_coordinator.core.errors import LimitExceeded
from trypact_coordinator.core.transaction import BranchSpec, Kind
from trypact_coordinator.server.http_api import canonical_json

pytestmark = pytest.mark.long

SCALARS = st.none() | st.booleans() | st.integers() | st.text()
VALUES = st.recursive(
    SCALARS | st.floats(allow_nan=False, allow_infinity=False),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=8,
)


def canonical(text: str) -> bytes:
    return canonical_json.encode(canonical_json.parse(text.encode()), "payload")


def compared(text: str) -> str:
    spec = BranchSpec(id="a", kind=Kind.TCC, action="a.b", payload=canonical(text))
    return comparable(spec).payload.decode()


@settings(max_examples=60)
@given(VALUES)
def test_payload_has_the_bytes_of_the_sdk(value: object) -> None:
    assert canonical(json.dumps(value, indent=1)) == payload.encode(value)


def test_characters_are_escaped_and_sorted_as_by_the_sdk() -> None:
    characters = [*map(chr, range(0x100)), "\u2028", "\uffff", "😀"]
    value = {each: each for each in reversed(characters)}
    assert canonical(json.dumps(value)) == payload.encode(value)


@pytest.mark.parametrize(
    ("expected", "texts"),
    [
        ("0.1", ["0.10", "1e-1", "0.01E+1"]),
        ("1", []),
        ("1.0", ["1.00", "1e0", "10e-1"]),
        ("1e+400", ["1e400", "10.0E399"]),
        ("-1.5e-400", ["-0.150e-399"]),
        (str(2**70), []),
        ("1.0000000000000000000000000000001e-1", ["0.100000000000000000000000000000010"]),
        ("9.007199254740993e+15", ["9007199254740993.0"]),
    ],
)
def test_number_keeps_its_text_and_is_compared_in_one_form(expected: str, texts: list[str]) -> None:
    for text in (expected, *texts):
        assert canonical(text).decode() == text
        assert compared(text) == expected
        assert compared(f'["\\":1.50",{text}]') == f'["\\":1.50",{expected}]'
        assert Decimal(text) == Decimal(expected)


def test_nesting_has_the_limit_of_the_sdk() -> None:
    deepest, too_deep = ("[" * depth + "]" * depth for depth in (65, 66))
    assert canonical(deepest) == payload.encode(json.loads(deepest))
    with pytest.raises(PayloadError):
        payload.encode(json.loads(too_deep))
    with pytest.raises(LimitExceeded):
        canonical(too_deep)

"""The encoding of results in fence rows."""

from hypothesis import example, given
from hypothesis import strategies as st
from trypact._call import _FRAME_PREFIX, decode_result, encode_result
from trypact.payload import encode


@given(st.binary(), st.integers(1, 2**63 - 1), st.booleans())
@example(_FRAME_PREFIX + b"\0" * 8, 7, False)
def test_result_encoding_round_trips_the_expiry(
    result: bytes, expires_at_us: int, is_coordinator_time: bool
) -> None:
    stored = encode_result(result, expires_at_us, is_coordinator_time=is_coordinator_time)
    assert decode_result(stored) == (result, expires_at_us, is_coordinator_time)


@given(st.binary())
@example(_FRAME_PREFIX)
def test_result_encoding_round_trips_results_without_expiry(result: bytes) -> None:
    assert decode_result(encode_result(result)) == (result, 0, False)


@given(st.text() | st.integers() | st.none())
def test_result_encoding_leaves_results_without_expiry_unchanged(value: str | int | None) -> None:
    assert encode_result(encode(value)) == encode(value)

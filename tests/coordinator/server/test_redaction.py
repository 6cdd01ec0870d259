"""Secrets in the results of branches."""

import pytest
from trypact_coordinator.server.admin.redaction import redact, redact_message


@pytest.mark.parametrize(
    ("result", "shown"),
    [
        (b'{"CardNumber": "4711", "id": 1}', b'{"CardNumber": "***", "id": 1}'),
        (b'[{"a": {"card": {"number": 4711}}}]', b'[{"a": {"card": "***"}}]'),
        ('{"card": 1, "name": "茶"}'.encode(), '{"card": "***", "name": "茶"}'.encode()),
        (rb'{"card": 1, "name": "\ud800"}', b'{"card": "***", "name": "?"}'),
        (b'{"card":' * 100_000, b"***"),
        (b"card=4711", b"***"),
        (b"\xff\x00", b"***"),
    ],
)
def test_secret_fields_are_masked(result: bytes, shown: bytes) -> None:
    assert redact(result, ("card",)) == shown


@pytest.mark.parametrize("result", [b"", b'{"id":1}', b'"card"'])
def test_result_without_secret_fields_is_unchanged(result: bytes) -> None:
    assert redact(result, ("card",)) == result


@pytest.mark.parametrize(
    ("message", "shown"),
    [
        ("4111 of ann has expired on 1.50", "*** of ann has expired on ***"),
        ("no row for {'Card_no': '4-1-1-1', 'user': 'ann'}", "no row for {'Card_no': '***"),
        ("'card_no'", "'card_no'"),
    ],
)
def test_message_lacks_the_values_of_secret_fields(message: str, shown: str) -> None:
    data = [b'{"user": "ann", "cards": [{"no": 4111, "until": 1.50, "note": ""}]}', b"\xff", b""]

    assert redact_message(message, data, ["card"]) == shown


def test_other_format_is_shown_only_if_masking_is_off() -> None:
    form = b"pan=4111000011110001&n=1"

    assert redact_message("cannot charge 4111000011110001", [form], ["card"]) == "cannot charge ***"
    assert redact(form, ()) == form

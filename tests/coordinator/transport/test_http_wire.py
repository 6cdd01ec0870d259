"""The bodies of calls over HTTP, and the responses that count as answers."""

import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from trypact._participant.http.json_calls import call_of
from trypact._shared.protocol import limits
from trypact_coordinator.core.events import Answer, Ok, Pending, Refused, Retry, Unknown
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import (
    BranchSpec,
    Decision,
    Failure,
    HandlerException,
    Kind,
    Operation,
)
from trypact_coordinator.transport.http_wire import JSON, NotJson, answer_of, body_of, headers_of

NEW_YEAR_S = 1_767_225_600
REFERENCE = Path(__file__).parents[3] / "docs/reference/http.md"


def call_with(payload: bytes, trace_parent: str = "") -> Call:
    spec = BranchSpec("use", Kind.TCC, "limits.use", payload)
    not_after = (NEW_YEAR_S + 5) * 1_000_000
    return Call(
        "t-1",
        spec,
        Operation.TRY,
        1,
        Decision.UNDECIDED,
        5_000,
        not_after,
        trace_parent,
        (),
        "shop",
    )


def test_body_is_that_of_the_reference() -> None:
    documented = REFERENCE.read_text().partition("```http")[2].partition("```")[0]

    body = json.loads(body_of(call_with(b'{"cents":500}')))

    assert list(body.items()) == list(json.loads(documented.partition("\n\n")[2]).items())


@pytest.mark.parametrize("payload", [b'1,"operation":"cancel"', b'"\xff"', b" ", b"[" * 100_000])
def test_payload_that_is_not_json_is_not_sent(payload: bytes) -> None:
    with pytest.raises(NotJson):
        body_of(call_with(payload))


def test_cancel_states_its_cause() -> None:
    call = replace(call_with(b"1"), operation=Operation.CANCEL, cause="expired")

    assert json.loads(body_of(call))["cause"] == "expired"


def test_call_has_its_key_prefix_before_the_metadata() -> None:
    call = replace(call_with(b"1"), key_prefix="a1/")
    body, keys = body_of(call), [b"key"]
    received = call_of(headers_of(call, body, keys, NEW_YEAR_S), body, keys, NEW_YEAR_S)

    assert received.key_prefix == "a1/"
    assert b'"key_prefix":"a1/"' in body.partition(b'"metadata"')[0]


def test_try_of_a_pivot_states_that_no_cancel_follows() -> None:
    call = replace(call_with(b""), branch=BranchSpec("pay", Kind.SAGA, "bank.pay", pivot=True))
    body, keys = body_of(call), [b"key"]
    received = call_of(headers_of(call, body, keys, NEW_YEAR_S), body, keys, NEW_YEAR_S)

    assert received.no_cancel
    # The routines parse only the fields before the metadata.
    assert b'"no_cancel":true' in body.partition(b'"metadata"')[0]
    assert b"follows_pivot" not in body


def test_try_after_a_pivot_states_that_its_refusal_cancels_nothing() -> None:
    call = replace(call_with(b""), decision=Decision.CONFIRM)

    assert b'"no_cancel":true,"follows_pivot":true' in body_of(call)


def test_trace_parent_cannot_add_a_header() -> None:
    assert "traceparent" not in headers_of(call_with(b"", "a\r\nb: c"), b"", [], 0)


@pytest.mark.parametrize(
    ("status", "body", "expected"),
    [
        (200, b'{"ok": null}', Ok()),
        (200, b'{"ok": [0.10, 1e400] }', Ok(b"[0.10, 1e400]")),
        (200, b'{"ok": 1, "expires_at": "1970-01-01T01:00:01+01:00"}', Ok(b"1", 1_000_000)),
        (200, rb'{"ok": "\ud83d\uD83D\uDE00\\ud83d"}', Ok(rb'"\ufffd\uD83D\uDE00\\ud83d"')),
        (200, rb'{"refused": "\ude00"}', Refused("\ufffd")),
        (200, b'{"refused": "NO"}', Refused("NO")),
        (409, b'{"refused": "NO", "failed": true}', Refused("NO", failed=True)),
        (202, b'{"pending": true}', Pending()),
        (202, b'{"pending": true, "result": null}', Pending()),
        (202, b'{"pending": true, "result": {"id": 1}}', Pending(b'{"id": 1}')),
        (500, b'{"error": "no_handler"}', Unknown("HTTP 500: no_handler", Failure.NO_HANDLER)),
    ],
)
def test_specified_response_is_an_answer(status: int, body: bytes, expected: Answer) -> None:
    assert answer_of(status, f"{JSON}; charset=utf-8", "", body, 0) == expected


@pytest.mark.parametrize(
    ("exception", "shown"),
    [
        ("Shop$Gone:pgconn.PgError:42P01", "Shop$Gone:pgconn.PgError:42P01"),
        ("库存不足", "库存不足"),
        ("E" * limits.EXCEPTION_BYTES_MAX, "E" * limits.EXCEPTION_BYTES_MAX),
        ("E" * (limits.EXCEPTION_BYTES_MAX + 1), "E" * (limits.EXCEPTION_BYTES_MAX - 3) + "…"),
        *((text, "") for text in ("", "card 4111 is blocked", "E\n", "\x1b[2J", "<b>", "E\u202e")),
    ],
)
def test_exception_is_shown_only_if_it_is_a_name(exception: str, shown: str) -> None:
    body = json.dumps({"error": "handler_failed", "exception": exception}).encode()
    raised = f"the handler raised {shown}"
    expected = Unknown(raised if shown else "HTTP 500: handler_failed", Failure.HANDLER_FAILED)
    expected = replace(expected, exception=HandlerException(shown) if shown else None)
    assert answer_of(500, JSON, "", body, 0) == expected


@pytest.mark.parametrize(
    ("details", "kept"),
    [
        ({"file": "a.go", "line": 7, "host": None, "newer": 1}, {"file": "a.go", "line": 7}),
        ({"message": "a\n\x1b[2J\0\u202e\ud83d"}, {"message": "a \ufffd[2J?\ufffd\ufffd"}),
        ({"message": "m" * 1024, "file": "f" * 256}, {"message": "m" * 1024, "file": "f" * 256}),
        ({"message": "m" * 1025}, {"message": "m" * 1021 + "…"}),
        ({"function": "\x1b" * 256}, {"function": "\ufffd" * 84 + "…"}),
        *(
            (invalid, {})
            for invalid in ("text", None, {"line": 2**31}, {"line": 2**64}, {"line": -1})
        ),
    ],
)
def test_details_of_an_exception_are_limited_and_do_not_change_its_error(
    details: object, kept: dict[str, Any]
) -> None:
    body = json.dumps({"error": "handler_failed", "exception": "E", "exception_details": details})

    assert answer_of(500, JSON, "", body.encode(), 0) == Unknown(
        "the handler raised E", Failure.HANDLER_FAILED, exception=HandlerException("E", **kept)
    )


@pytest.mark.parametrize(
    ("status", "content_type", "body"),
    [
        (200, "text/html", b"<h1>secret</h1>"),
        (200, "text/html", b'{"ok": null}'),
        (200, JSON, b""),
        (200, JSON, b"{}"),
        (200, JSON, b'{"ok": false, "error": "secret"}'),
        (200, JSON, b'{"ok": null, "exception_details": {"message": "secret"}}'),
        (200, JSON, b'{"ok": true, "secret": 1}'),
        (200, JSON, b'{"ok": null, "refused": "secret"}'),
        (200, JSON, b'{"ok": null, "retry": "secret"}'),
        (200, JSON, b'{"ok": null, "exception": "secret"}'),
        (200, JSON, b'{"ok": "\xff"}'),
        (200, JSON, b'{"ok": "' + b"x" * 65_535 + b'"}'),
        (200, JSON, b'{"ok": ' + b"[" * 60_000),
        (200, JSON, b'{"refused": null}'),
        (200, JSON, b'{"pending": true}'),
        (200, JSON, b'{"ok": null, "result": "secret"}'),
        (202, JSON, b'{"pending": true, "ok": "secret"}'),
        (202, JSON, b'{"pending": true, "result": "' + b"x" * 65_535 + b'"}'),
        (201, JSON, b'{"ok": null}'),
        (202, JSON, b'{"ok": null}'),
        (307, JSON, b'{"ok": null}'),
        (409, JSON, b'{"ok": null}'),
        (409, JSON, b'{"message": "secret"}'),
        (500, JSON, b'{"error": "secret"}'),
        (500, JSON, b'{"refused": "secret"}'),
        (503, JSON, b'{"ok": null}'),
    ],
    ids=lambda value: str(value)[:40],
)
def test_other_response_decides_nothing_and_is_not_quoted(
    status: int, content_type: str, body: bytes
) -> None:
    answer = answer_of(status, content_type, "", body, 0)

    assert isinstance(answer, Unknown)
    assert "secret" not in answer.error


@pytest.mark.parametrize(
    ("status", "remedy"), [(400, "ALLOWED_HOSTS"), (403, "CSRF"), (413, "bytes")]
)
def test_rejection_by_a_proxy_names_its_remedy(status: int, remedy: str) -> None:
    answer = answer_of(status, "text/html", "", b"", 0)

    assert isinstance(answer, Unknown)
    assert remedy in answer.error


@pytest.mark.parametrize(
    ("header", "after_ms"),
    [("2", 2_000), ("Thu, 01 Jan 2026 00:00:03 GMT", 3_000), ("9" * 400, 3_600_000)],
    ids=["seconds", "date", "too long"],
)
def test_retry_after_delays_the_next_call(header: str, after_ms: int) -> None:
    assert answer_of(503, "", header, b"", NEW_YEAR_S) == Retry(after_ms)


def test_body_of_a_retry_gives_its_reason_and_an_exact_delay() -> None:
    assert answer_of(503, JSON, "1", b'{"retry": "NO", "after_ms": 250}', 0) == Retry(250, "NO")


@pytest.mark.parametrize(
    ("content_type", "body"), [(JSON, b'{"message": "secret"}'), ("text/html", b"<h1>secret</h1>")]
)
def test_retry_with_a_foreign_body_may_come_from_a_proxy(content_type: str, body: bytes) -> None:
    reason = "HTTP 503 with Retry-After, possibly from a proxy"

    assert answer_of(503, content_type, "1", body, 0) == Retry(1_000, reason, is_foreign=True)


@given(st.sampled_from([200, 202, 409, 429, 500, 503]), st.text(), st.binary())
def test_any_response_is_converted(status: int, retry_after: str, body: bytes) -> None:
    assert isinstance(answer_of(status, JSON, retry_after, body, 0), Answer)

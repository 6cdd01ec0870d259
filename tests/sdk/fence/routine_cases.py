"""Fixtures, rows and calls with which tests compare the SQL routines and the Python fence."""

import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine, make_url
from trypact._call import PENDING as RETURNS_PENDING
from trypact._call import Answer, Expiry, IncomingCall, Ok, Pending, Refused
from trypact._enums import Kind
from trypact.errors import (
    Refuse,
    TryTooLate,
)
from trypact.fence import SqlAlchemyFence
from trypact.fence._rules import Status

from tests.sdk.fence.stock import server_of
from tests.support.calls import run_call
from tests.support.routines import (
    SERVERS,
    Session,
    body,
    installed,
    instant,
)

Connect = Callable[..., Session]
# In the hour that the time zone of the MySQL servers repeats at the end of summer time.
FUTURE_US = 4_096_574_999_123_456
TOO_LATE = '{"error": "try_too_late"}'
FINAL = ("CONFIRMED", "CANCELLED", "DELIVERED")
LEVELS = ("READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE")


@pytest.fixture(scope="module", params=SERVERS)
def server(request: pytest.FixtureRequest) -> Any:
    return request.getfixturevalue(f"{server_of(request.param)}_server")


@pytest.fixture(scope="module")
def url(server: Any) -> Iterator[str]:
    with installed(server) as url:
        yield url


@pytest.fixture
def connect(url: str) -> Iterator[Connect]:
    """Opens sessions of a database whose tables are empty at the start of the test."""
    with closing(Session(url)) as first, first.transaction():
        first.execute("DELETE FROM trypact_fence; DELETE FROM effects")
    with ExitStack() as stack:
        yield lambda to=url, **options: stack.enter_context(closing(Session(to, **options)))


@pytest.fixture
def session(connect: Connect) -> Session:
    return connect()


def engine_of(url: str) -> Engine:
    driver = "postgresql+psycopg" if url.startswith("postgresql") else "mysql+pymysql"
    return create_engine(make_url(url).set(drivername=driver))


@pytest.fixture
def fence(url: str) -> Iterator[SqlAlchemyFence]:
    engine = engine_of(url)
    yield SqlAlchemyFence(engine)
    engine.dispose()


# What a Python handler returns or raises, and the routine with the same meaning.
HANDLERS: dict[str, tuple[Any, tuple[Any, ...]]] = {
    "nothing": (b"", ("ok", None)),
    "result": (b'{"b": 1.50,"a":2}', ("ok", '{"b": 1.50,"a":2}')),
    "expiry": (Ok(b"[7]", Expiry(FUTURE_US)), ("ok_until", "[7]", instant(FUTURE_US))),
    "pending": (RETURNS_PENDING, ("pending",)),
    "page": (Pending(b'{"id": "\xc3\xbc"}'), ("pending_with", '{"id": "ü"}')),
    "refusal": (Refuse('no "stock"'), ("refuse", 'no "stock"')),
    "failure": (Refuse("unfit", failed=True), ("fail", "unfit")),
}
# A detail that only a later release knows.
LATER = {"hold": {"until": None, "parts": [1, 'ü"']}}
SKIPPED_STATES = [
    ("TRIED", b"", "", {"skipped_from": "TRY_PENDING"}),
    ("CONFIRMED", b"7", "", {"skipped_from": "TRIED"}),
    ("CONFIRMED", b"7", "", {"skipped_from": "CONFIRM_PENDING"}),
    ("CONFIRMED", b"", "", {"skipped_from": "MISSING"}),
    ("CANCELLED", b"7", "", {"skipped_from": "TRIED"}),
    ("DELIVERED", b"", "", {"skipped_from": "REFUSED"}),
]
# The status, result and reason of a stored row, and its details if it has any.
STATES = [
    None,
    *((str(status), b"", "") for status in Status),
    ("TRY_PENDING", b"", "", {"no_cancel": True, **LATER}),
    ("TRY_PENDING", b"", "", {"declined": True}),
    ("TRY_PENDING", b"", 'no: "ü😀"', {"declined": True, "failed": True, **LATER}),
    ("TRY_PENDING", b'"page"', "", LATER),
    ("TRY_PENDING", b'"page"', "", {"repeated": True, "key_prefix": "a1/"}),
    ("TRY_PENDING", b'"page"', "", {"no_cancel": True, "repeated": True}),
    ("TRIED", b"7", "", {"run_number": 2, "key_prefix": "a1/", **LATER}),
    ("TRIED", b"7", "", {"run_number": 10, "required": ["run_number", "key_prefix"]}),
    ("REFUSED", b"", "", {"run_number": 3, **LATER}),
    *(
        (status, b"", "", {"run_number": 3, "generated": '{"id": 1}', **LATER})
        for status in ("TRIED", "CONFIRM_PENDING")
    ),
    *((status, b"", "", {"run_number": 2}) for status in ("CANCEL_PENDING", "DELIVER_PENDING")),
    *((status, b'{"n": 1}', "") for status in ("TRIED", "CONFIRMED", "CANCELLED", "DELIVERED")),
    ("TRIED", b"1", "", {"expires_at": FUTURE_US, "coordinator_clock": True}),
    *((status, b"", "", {"expires_at": FUTURE_US}) for status in ("TRIED", "CONFIRMED")),
    ("REFUSED", b"", "ü😀\n\\", {"failed": True}),
    *SKIPPED_STATES,
]
# Changes of the call that fits a stored row.
VARIANTS: list[dict[str, Any]] = [
    {},
    {"not_after_us": FUTURE_US},
    {"not_after_us": 1_000},
    {"action": "inventory.Reserve"},
    {"kind": Kind.SAGA},
    {"no_cancel": True},
]
DEEP = "[" * 200 + "]" * 200
UNUSUAL_JSON = [
    r'"\u0000"',
    r'["\ud800", "\udc00x", "\\ud800"]',
    DEEP,
    "[1e999999, -0.10, 1E2, " + "9" * 400 + "]",
    '{"z": 1,  "xid": "other", "operation":"cancel", "metadata": {"payload": 1}, "z": 2}',
    '"ü中😀 \' %s ? \\\\"',
    '{"ok": 1, "expires_at": "2030-01-01T00:00:00Z"}',
    '"NULL"',
]


def store(session: Session, state: tuple[Any, ...] | None, *xids: str, kind: str = "tcc") -> None:
    if state:
        details = json.dumps(state[3]) if state[3:] else None
        values = f"%s, 'b', 'inventory.reserve', '{kind}', %s, %s, %s, 1, 1, 5, %s"
        for xid in xids:
            session.execute(
                f"INSERT INTO trypact_fence VALUES ({values})", xid, *state[:3], details
            )
    session.commit()


def rows_of(session: Session, xid: str) -> list[tuple[Any, ...]]:
    """Return fence rows with decoded details, except those that an earlier status has left."""
    rows = []
    for *columns, text in session.rows(xid):
        assert text != "{}"
        details = json.loads(text or "{}")
        left = ("run_number", "generated", "expires_at", "coordinator_clock")
        for name in left if columns[3] in FINAL else ():
            details.pop(name, None)
        rows.append((*columns, details))
    return rows


def as_json(answer: Answer) -> dict[str, Any]:
    if isinstance(answer, Ok):
        result, until = answer
        expiry = {"expires_at": instant(until.at_us)} if until else {}
        return {"ok": json.loads(result or b"null"), **expiry}
    if isinstance(answer, Refused):
        return {"refused": answer.reason, **({"failed": True} if answer.failed else {})}
    return {"pending": True, **({"result": json.loads(answer.result)} if answer.result else {})}


def through_python(fence: SqlAlchemyFence, call: IncomingCall, outcome: Any) -> tuple[Any, ...]:
    """Return the answer, and the results of the Try that the handler has received."""
    received = []

    def handler(connection: object, try_result: bytes) -> Any:
        received.append(try_result.decode() or "null")
        if isinstance(outcome, Refuse):
            raise outcome
        return outcome

    try:
        return as_json(run_call(fence, call, handler)), received
    except TryTooLate:
        return json.loads(TOO_LATE), received


def body_of(call: IncomingCall) -> str:
    not_after = instant(call.not_after_us) if call.not_after_us else None
    fields = {"action": call.action, "kind": call.kind, "no_cancel": call.no_cancel}
    # The routines let only a retry begin a later run.
    fields["attempt"] = 2
    if call.key_prefix:
        fields["key_prefix"] = call.key_prefix
    return body(call.operation, call.xid, not_after=not_after, **fields)


def set_level(session: Session, level: str) -> Session:
    scope = "SESSION CHARACTERISTICS AS" if session.is_postgresql else "SESSION"
    session.execute(f"SET {scope} TRANSACTION ISOLATION LEVEL {level}")
    session.commit()
    return session

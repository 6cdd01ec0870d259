"""A handler cannot redirect the fence's table by changing the state of its session."""

import json
from collections.abc import Iterator
from contextlib import closing, suppress
from typing import Any

import pytest
from sqlalchemy import Engine, make_url
from trypact._call import IncomingCall, Ok
from trypact._enums import Kind, Operation
from trypact.errors import ParticipantError

from tests.sdk.fence.stock import (
    INDIVIDUALLY,
    LOCKING,
    MYSQL_FAMILY,
    Shop,
    in_all_modes,
    neighbour,
    run_all,
    server_of,
)
from tests.support.calls import BatchCall, run_batch, run_call
from tests.support.databases import execute
from tests.support.routines import OK, SERVERS, DatabaseError, Session, body, installed

pytestmark = pytest.mark.long

TEMPORARY = "CREATE TEMPORARY TABLE trypact_fence AS SELECT * FROM trypact_fence WHERE 1 = 0"


def observer_of(shop: Shop) -> Engine:
    engine: Engine = vars(shop.store)["observer"]
    return engine


def change_session(handle: Any, dialect: str) -> None:
    """Make each change after which the name `trypact_fence` is no longer the fence's table."""
    if dialect in ("postgresql", "sqlite"):
        execute(handle, TEMPORARY)
    else:
        execute(handle, "USE information_schema")
    if dialect == "postgresql":
        execute(handle, "SET search_path = elsewhere")
    if hasattr(handle, "execution_options"):
        handle.execution_options(schema_translate_map={None: "elsewhere", "public": "elsewhere"})


@pytest.mark.parametrize("shop", in_all_modes(LOCKING), indirect=True)
def test_fence_keeps_its_table_when_handler_changes_session(shop: Shop) -> None:
    dialect = observer_of(shop).dialect.name

    def handler(handle: Any) -> bytes:
        change_session(handle, dialect)
        return b"first"

    def run(operation: str, xid: str, handler: Any) -> Any:
        call = IncomingCall(xid, "b", "inventory.reserve", Kind.TCC, Operation(operation))
        if shop.mode == INDIVIDUALLY:
            return run_call(shop.fence, call, shop.for_fence(handler))
        calls = [BatchCall(call, shop.for_fence(handler)), neighbour(xid, lambda _: b"")]
        return run_batch(shop.fence, calls, run_all)[0]

    assert run("try", "x", handler) == Ok(b"first")
    assert run("try", "x", lambda _: b"second") == Ok(b"first")
    assert run("cancel", "x", lambda _: b"") == Ok()
    assert run("try", "y", lambda _: b"later") == Ok(b"later")

    observer_of(shop).dispose()
    with observer_of(shop).connect() as connection:
        query = "SELECT status FROM trypact_fence WHERE branch_id = 'b' ORDER BY xid"
        assert connection.exec_driver_sql(query).scalars().all() == ["CANCELLED", "TRIED"]


@pytest.mark.parametrize("shop", in_all_modes(MYSQL_FAMILY), indirect=True)
def test_mysql_fence_rejects_temporary_table_with_its_name(shop: Shop) -> None:
    with pytest.raises(ParticipantError, match="hides the fence"):
        shop.run("try", lambda handle: execute(handle, TEMPORARY))

    assert shop.run("try") == Ok(b"result of run 1")
    observer_of(shop).dispose()
    assert shop.status == "TRIED"


@pytest.fixture(scope="module", params=SERVERS)
def two_fences(request: pytest.FixtureRequest) -> Iterator[tuple[str, str]]:
    """The URL of a database with the routines, and a statement that selects a second fence."""
    server = request.getfixturevalue(f"{server_of(request.param)}_server")
    with installed(server) as url:
        if request.param == "postgresql":
            with closing(Session(url)) as session:
                session.execute("CREATE SCHEMA other; SET search_path = other")
                session.install()
            yield url, "SET search_path = other"
        else:
            with installed(server) as other:
                yield url, f"USE {make_url(other).database}"


@pytest.mark.parametrize("change", ["schema", "temporary"])
def test_routines_succeed_only_in_their_table_when_handler_changes_session(
    two_fences: tuple[str, str], change: str
) -> None:
    url, select_other = two_fences
    with closing(Session(url)) as session, closing(Session(url)) as observer:
        fence_id = json.loads(session.answer(with_fence("x", "?")))["fence_id"]

        def redirect() -> tuple[str, None]:
            session.execute(select_other if change == "schema" else TEMPORARY)
            return "ok", None

        for xid, handler in ((f"{change}-1", redirect), (f"{change}-2", lambda: ("ok", None))):
            answer = None
            with suppress(*DatabaseError):
                answer = session.answer(with_fence(xid, fence_id), handler)
            assert observer.status(xid) == ("TRIED" if answer == OK else None)


def with_fence(xid: str, fence_id: str) -> str:
    return f'{{"fence_id": "{fence_id}", {body("try", xid)[1:]}'

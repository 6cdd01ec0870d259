"""trypact's pipeline shares a connection, and its prepared statements, with psycopg's cursors."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest
import sqlalchemy as sa
from psycopg import errors
from sqlalchemy.orm import Session
from trypact import Call, Refuse
from trypact._call import Ok, Refused
from trypact._drivers.psycopg.pipeline import run_directly, run_pipeline
from trypact._drivers.sqlalchemy.fence_pool import connect_in_fence_pool

from tests.sdk.fence.inventory import Inventory, call
from tests.support.databases import SqlAlchemyStock

pytestmark = pytest.mark.postgres

Connection = psycopg.Connection[Any]
ADD = "INSERT INTO number VALUES (%s) RETURNING n"


@pytest.fixture
def connection(postgres_address: str) -> Iterator[Connection]:
    with psycopg.connect(postgres_address, autocommit=True) as connection:
        connection.execute("CREATE TEMPORARY TABLE number (n int UNIQUE INITIALLY DEFERRED)")
        yield connection


def prepared(connection: Connection) -> int:
    return connection.execute("TABLE pg_prepared_statements", prepare=False).rowcount


def test_pipeline_begins_with_the_settings_of_the_connection(connection: Connection) -> None:
    connection.autocommit = False
    connection.isolation_level = psycopg.IsolationLevel.SERIALIZABLE

    results = run_pipeline(connection, [(ADD, [1]), ("SHOW transaction_isolation", None)])
    connection.rollback()

    assert [result.rows for result in results] == [[(1,)], [("serializable",)]]
    assert connection.execute("TABLE number").fetchall() == []


@pytest.mark.one_case
@pytest.mark.parametrize("position", range(9))
def test_statement_stays_usable_when_a_pipeline_fails_around_its_preparation(
    connection: Connection, position: int
) -> None:
    adds = [(ADD, [n]) for n in range(8)]
    with pytest.raises(errors.DivisionByZero):
        run_pipeline(connection, [*adds[:position], ("SELECT 1 / %s", [0]), *adds[position:]])

    assert [result.changed for result in run_pipeline(connection, adds)] == [1] * 8
    assert connection.execute(ADD, [8]).fetchall() == [(8,)]
    assert prepared(connection) == 1


@pytest.mark.parametrize(("threshold", "expected"), [(0, 3), (None, 0)])
def test_pipeline_obeys_the_limits_of_prepared_statements(
    connection: Connection, threshold: int | None, expected: int
) -> None:
    connection.prepare_threshold, connection.prepared_max = threshold, 3

    run_pipeline(connection, [(f"SELECT {n} + %s", [1]) for n in range(9)])

    assert prepared(connection) == expected


def test_pipeline_raises_the_error_of_its_implicit_commit(connection: Connection) -> None:
    with pytest.raises(errors.UniqueViolation):
        run_pipeline(connection, [(ADD, [1]), (ADD, [1])])

    assert run_pipeline(connection, [(ADD, [1])])[0].changed == 1


def test_pipeline_raises_the_reason_for_a_closed_connection(connection: Connection) -> None:
    with pytest.raises(errors.AdminShutdown):
        run_pipeline(connection, [("SELECT pg_terminate_backend(pg_backend_pid())", [])] * 2)

    assert connection.broken


def test_pipeline_exchanges_more_than_the_socket_buffers_hold(connection: Connection) -> None:
    value = "x" * 500_000

    results = run_pipeline(connection, [("SELECT CAST(%s AS text)", [value])] * 40)

    assert [result.rows for result in results] == [[(value,)]] * 40


@pytest.mark.parametrize("threshold", [2, None])
@pytest.mark.parametrize("encoding", ["UTF8", "LATIN1"])
def test_first_statement_begins_its_transaction_and_keeps_its_values(
    connection: Connection, threshold: int | None, encoding: str
) -> None:
    connection.execute(f"SET client_encoding = {encoding}; SET standard_conforming_strings = off")
    connection.autocommit, connection.prepare_threshold = False, threshold
    connection.isolation_level = psycopg.IsolationLevel.SERIALIZABLE
    sql = "SELECT %(t)s::text, %(n)s::bigint %% 7, current_setting('transaction_isolation')"
    sent = []

    for text in ("first", "second", "\\'); SELECT ('", "é%s $1", "", None):
        result = run_directly(connection, sql + ", current_query()", {"n": -(2**62), "t": text})
        assert result
        assert result.rows[0][:3] == (text, -4, "serializable")
        sent.append("EXECUTE" in result.rows[0][3])
        connection.commit()

    # Only a statement that psycopg would prepare, so that it works wherever psycopg does.
    assert sent == [False] * 2 + [threshold is not None and encoding == "UTF8"] * 3 + [False]


@pytest.mark.parametrize(("handle", "round_trips"), [(sa.Connection, 3), (Session, 4)])
@pytest.mark.usefixtures("no_timed_queries")
def test_handler_needs_few_round_trips_and_no_planning_after_a_refusal(
    postgres_engine: Any, tmp_path: Path, handle: type, round_trips: int
) -> None:
    inventory = Inventory(SqlAlchemyStock(postgres_engine(pool_size=1)))
    inventory.sql("CREATE TABLE item AS SELECT 1 AS n")

    def read(call: Call[bool], connection: Any) -> None:
        connection.execute(sa.text("TABLE item"))
        if call.request:
            raise Refuse("no")

    def deliver(xid: str, *, refuses: bool = False) -> Any:
        return inventory.individually(call("deliver", xid, refuses, "read"))

    read.__annotations__["connection"] = handle
    inventory.participant.message("read")(read)
    assert [deliver(str(n)) for n in range(7)] == [Ok()] * 7
    assert deliver("refused", refuses=True) == Refused("no")
    with connect_in_fence_pool(inventory.store.engine) as connection:
        wire = connection.connection.driver_connection.pgconn

    with (tmp_path / "trace").open("w") as trace:
        wire.trace(trace.fileno())
        assert deliver("traced") == Ok()
        wire.untrace()

    messages = (tmp_path / "trace").read_text()
    assert messages.count("\tReadyForQuery") == round_trips
    assert "\tParse" not in messages
    # An error still replaces the statement that a migration has outdated.
    inventory.sql("ALTER TABLE item ADD m int")
    deliver("outdated")
    assert deliver("outdated") == Ok()

"""The conversion of the fence's rows of 0.9.0, in each store and through each explicit step."""

import asyncio
import signal
import subprocess
import sys

import pytest
from sqlalchemy import MetaData, inspect, text
from sqlalchemy.exc import DBAPIError
from trypact._call import IncomingCall, Ok
from trypact._database import conversion
from trypact._enums import Kind, Operation
from trypact.errors import ParticipantError, WrongTable
from trypact.fence import SqlAlchemyFence, convert_tables, fence_table
from trypact.fence._inspection import InspectQuery
from trypact.fence._rules import FINISHED

from tests.sdk.fence import migrations
from tests.sdk.fence.former_rows import FORMER, VALUES, assert_converted, by_key, side_row
from tests.sdk.fence.migrations import (
    describe,
    migrate,
    must_not_run,
    with_call,
    with_script,
)
from tests.sdk.fence.old_rows import on
from tests.sdk.fence.stored_rows import SqlRows, stored_rows
from tests.support.calls import run_call

# Fixture.
engine = migrations.engine

SERVERS = ["postgres", "mariadb", "mysql"]
TRY = IncomingCall("0", "b", "inventory.reserve", Kind.TCC, Operation.TRY)
# Converts the database at a URL, and is killed before it commits the second batch.
KILLED = """
import signal, sys
from sqlalchemy import create_engine
from trypact._database import conversion
from trypact.fence import convert_tables

convert_range = conversion.Conversion.convert_range

def convert_and_die(self, connection, table, after, last):
    convert_range(self, connection, table, after, last)
    # PostgreSQL has only one range.
    if after or connection.backend.dialect == "postgresql":
        signal.raise_signal(signal.SIGKILL)

conversion.BATCH_ROWS = 7
conversion.Conversion.convert_range = convert_and_die
with create_engine(sys.argv[1]).begin() as connection:
    convert_tables(connection)
"""


def make_former(engine, rows=FORMER):
    """Give an existing table the form of 0.9.0."""
    with engine.begin() as connection:
        connection.execute(text("ALTER TABLE trypact_fence RENAME COLUMN branch_kind TO kind"))
        connection.execute(text("ALTER TABLE trypact_fence DROP COLUMN details"))
    if rows:
        SqlRows(engine).write(*rows)


@pytest.fixture
def fence(engine):
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    return fence


@pytest.fixture(autouse=True)
def _small_batches(monkeypatch):
    monkeypatch.setattr(conversion, "BATCH_ROWS", 7)
    monkeypatch.setattr("trypact._drivers.redis.fence._PAGE_ROWS", 7)
    monkeypatch.setattr("trypact._drivers.mongodb.fence._PAGE_ROWS", 7)


def test_call_converts_each_row_and_can_be_repeated(engine, fence):
    created, fence_id = describe(engine), fence.identity()
    make_former(engine)

    for _ in range(2):
        with_call(engine)
        assert_converted(SqlRows(engine))

    assert (describe(engine), fence.identity()) == (created, fence_id)
    assert run_call(fence, TRY, must_not_run) == Ok(b"null")


@pytest.mark.one_case
@pytest.mark.processes
@pytest.mark.parametrize(
    ("engine", "resume"),
    [
        ("sqlite", with_call),
        ("postgres", with_script),
        ("mariadb", with_script),
        ("mysql", with_call),
    ],
    indirect=["engine"],
)
def test_killed_conversion_is_unusable_until_it_is_run_again(engine, fence, resume):
    make_former(engine)
    command = [sys.executable, "-c", KILLED, engine.url.render_as_string(hide_password=False)]

    assert subprocess.run(command, check=False).returncode == -signal.SIGKILL

    # Only MySQL and MariaDB have committed the first batch.
    kept = [row for row in SqlRows(engine).all() if row.get("details")]
    assert (0 < len(kept) <= 7) == (engine.name in ("mariadb", "mysql"))
    with pytest.raises(DBAPIError, match="branch_kind"):
        run_call(fence, TRY, must_not_run)
    if engine.name != "sqlite":
        with pytest.raises(WrongTable, match="convert_tables"):
            fence.create_tables()
    resume(engine)
    assert_converted(SqlRows(engine))


@pytest.mark.parametrize("engine", SERVERS, indirect=True)
def test_script_converts_each_row(engine, fence):
    created = describe(engine)
    make_former(engine)

    with_script(engine)

    assert_converted(SqlRows(engine))
    assert describe(engine) == created


@pytest.mark.parametrize("engine", ["sqlite", "postgres"], indirect=True)
def test_conversion_of_a_large_table_leaves_only_unread_reasons(engine, fence, monkeypatch):
    monkeypatch.setattr(conversion, "TIDIED_ROWS", 1)
    make_former(engine)

    with_call(engine)

    rows = SqlRows(engine)
    left = [row for row in rows.all() if row["reason"] and row["status"] in FINISHED]
    assert [row["status"] for row in left] == ["CONFIRMED", "CANCELLED"]
    assert run_call(fence, TRY._replace(xid=left[0]["xid"]), must_not_run) == Ok(b"7")
    rows.write(*(row | {"reason": ""} for row in left))
    assert_converted(rows)


@on("sqlite", "aiosqlite", "django sqlite", "postgresql", "psycopg", "django mariadb", "asyncpg")
def test_create_tables_converts_only_an_empty_table_or_that_of_sqlite(shop):
    engine = shop.store.observer

    def create_tables():
        if fence := getattr(shop.store, "asynchronous", None):
            asyncio.run(fence.create_tables())
        else:
            shop.fence.create_tables()

    created = describe(engine)
    make_former(engine, [])
    create_tables()
    assert describe(engine) == created

    make_former(engine)
    if engine.name == "sqlite":
        create_tables()
        assert_converted(SqlRows(engine))
    else:
        with pytest.raises(WrongTable, match=r"`trypact fence sql`.*`migrate`.*convert_tables"):
            create_tables()
        assert by_key(SqlRows(engine).all()) == by_key(FORMER)


def test_alembic_proposes_the_conversion_and_loses_no_fact(engine, tmp_path):
    migrate(engine, tmp_path / "migrations", "fence")
    make_former(engine)

    proposed = migrate(engine, tmp_path / "migrations", "upgrade").read_text()

    assert "trypact.fence.convert_tables(op.get_bind(), fence='trypact_fence')" in proposed
    assert "_column" not in proposed
    assert_converted(SqlRows(engine))
    assert migrate(engine, tmp_path / "migrations", "nothing").read_text().count("pass") == 2


@pytest.mark.parametrize("engine", ["postgres", "mariadb"], indirect=True)
def test_call_converts_a_table_with_another_name_and_skips_a_missing_one(engine, fence):
    make_former(engine)
    schema = "public" if engine.name == "postgresql" else engine.url.database
    quoted = engine.dialect.identifier_preparer.quote("Own fence")
    with engine.begin() as connection:
        connection.execute(text(f"ALTER TABLE trypact_fence RENAME TO {quoted}"))
        convert_tables(connection)
        convert_tables(connection, fence=f"{schema}.Own fence")

    assert inspect(engine).get_table_names() == ["Own fence"]
    own = SqlAlchemyFence(engine, table=fence_table(MetaData(), "Own fence"))
    assert run_call(own, TRY, must_not_run) == Ok(b"null")


@on("redis", "redis cluster", "mongodb")
def test_fence_refuses_former_rows_until_a_conversion_that_can_be_repeated(shop):
    rows = stored_rows(shop.store)
    rows.write(*FORMER)
    for use in (
        shop.fence.create_tables,
        lambda: shop.run("confirm", xid="0"),
        lambda: shop.fence.inspect(InspectQuery("inventory")),
        lambda: shop.fence.list_expired("inventory", 0, ""),
    ):
        with pytest.raises(ParticipantError, match=r"0\.9\.0 .* `convert_rows\(\)`"):
            use()
    assert by_key(rows.all()) == by_key(FORMER)

    shop.fence.convert_rows()
    assert_converted(rows)

    # An instance that was not stopped has written further rows.
    rows.write(*FORMER[::2], side_row("p", "pay", VALUES), side_row("p", "ship", "{}"))
    shop.fence.convert_rows()
    assert_converted(rows)
    shop.fence.create_tables()
    assert (shop.run("try", xid="0"), shop.ran) == (Ok(b"null"), [])

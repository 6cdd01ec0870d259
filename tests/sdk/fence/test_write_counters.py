"""The routine and the Python fence see the same writes in the counters of a database."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from trypact._database.dialects import backend_of
from trypact._database.queries import result_of

from tests.sdk.fence import routine_cases
from tests.support.routines import Session, body

pytestmark = pytest.mark.long

# Fixtures.
server = routine_cases.server
url = routine_cases.url
connect = routine_cases.connect
session = routine_cases.session
only_postgresql = pytest.mark.parametrize("server", ["postgresql"], indirect=True)

STOCK = "CREATE TEMPORARY TABLE stock (id INT PRIMARY KEY, free INT)"
READS = (
    "SELECT * FROM stock ORDER BY id FOR UPDATE",
    "UPDATE stock SET free = free - 9 WHERE free >= 9",
    "DELETE FROM stock WHERE id = 7",
)
WRITES = ("INSERT INTO stock VALUES (2, 5)", "UPDATE stock SET free = 4", "DELETE FROM stock")
# A driver reports no changed row for these statements.
HIDDEN_WRITES = (
    "WITH taken AS (UPDATE parts SET free = free - 9 RETURNING free) SELECT FROM taken LIMIT 0",
    "DO $$ BEGIN UPDATE parts SET free = 0; EXCEPTION WHEN check_violation THEN END $$",
)


def counts(session: Session) -> list[object]:
    """Return the count of the routine, and that of the Python fence."""
    with session.connection.cursor() as cursor:

        def send(text: str):
            cursor.execute(text)
            return result_of(cursor)

        backend = backend_of("postgresql" if session.is_postgresql else "mysql")
        return [session.call("count_writes"), backend.count_writes(send)]


def are_changed_by(session: Session, statement: str) -> list[bool]:
    before = counts(session)
    session.execute(statement)
    after = counts(session)
    assert None not in (*before, *after)
    return [first != second for first, second in zip(before, after, strict=True)]


@contextmanager
def batch_of(session: Session) -> Iterator[None]:
    """Claim a call, and roll back after the block."""
    assert session.enter_all([body("try")]) == "1"
    yield
    session.rollback()


def test_counters_change_only_when_a_statement_writes_a_row(session: Session) -> None:
    session.execute(f"{STOCK}; INSERT INTO stock VALUES (1, 5)")
    session.commit()

    with batch_of(session):
        for statement in (*READS, *WRITES):
            assert are_changed_by(session, statement) == [statement in WRITES] * 2, statement


@only_postgresql
def test_counters_see_partitions_common_table_expressions_and_subtransactions(
    session: Session,
) -> None:
    with batch_of(session):
        session.execute("CREATE TABLE parts (id INT, free INT) PARTITION BY LIST (id)")
        session.execute("CREATE TABLE part PARTITION OF parts DEFAULT")
        session.execute("INSERT INTO parts VALUES (1, 5); SAVEPOINT handler")

        for statement in HIDDEN_WRITES:
            assert are_changed_by(session, statement) == [True, True], statement


@only_postgresql
def test_counts_are_missing_without_track_counts(session: Session) -> None:
    with batch_of(session):
        session.execute("SET LOCAL track_counts = off")

        assert counts(session) == [None, None]


@only_postgresql
def test_counts_are_missing_when_a_foreign_table_may_have_changed(session: Session) -> None:
    with batch_of(session):
        session.execute(
            "CREATE EXTENSION postgres_fdw; CREATE SERVER other FOREIGN DATA WRAPPER postgres_fdw;"
            " CREATE USER MAPPING FOR CURRENT_USER SERVER other;"
            " CREATE FOREIGN TABLE remote (free INT) SERVER other"
        )
        assert None not in counts(session)

        # EXPLAIN takes the lock of a write, and connects to no server.
        session.execute("EXPLAIN UPDATE remote SET free = 0")

        assert counts(session) == [None, None]

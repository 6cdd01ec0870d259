"""SQL statements that a handler in a batch must not run."""

import pytest
from trypact._database.adapters.sql_text import find_transaction_end


@pytest.mark.parametrize(
    ("statement", "words"),
    [
        ("COMMIT", "COMMIT"),
        (" ;\n\tcommit work", "COMMIT"),
        ("-- why\n/* and */ End;", "END"),
        ("ABORT", "ABORT"),
        ("begin immediate", "BEGIN"),
        ("START TRANSACTION READ ONLY", "START TRANSACTION"),
        ("PREPARE TRANSACTION 'x'", "PREPARE TRANSACTION"),
        ("ROLLBACK", "ROLLBACK"),
        ("ROLLBACK AND CHAIN", "ROLLBACK"),
        ("UPDATE stock SET sold = 1; COMMIT", "COMMIT"),
        ("SELECT 'it''s; here'; /* ; */ ROLLBACK; SELECT 1", "ROLLBACK"),
        ("ROLLBACK TO SAVEPOINT mine; COMMIT", "COMMIT"),
    ],
)
def test_find_transaction_end_detects_transaction_control(statement: str, words: str) -> None:
    assert find_transaction_end(statement) == words


@pytest.mark.parametrize(
    "statement",
    [
        "",
        "SELECT 1",
        "UPDATE notes SET text = '; COMMIT'",
        'SELECT "a; ROLLBACK" FROM t; SELECT 1',
        "DO $body$ BEGIN PERFORM 1; END $body$",
        "SELECT 1 -- ; COMMIT",
        "ROLLBACK TO mine",
        "rollback work to savepoint mine",
        "ROLLBACK TRANSACTION TO SAVEPOINT mine",
        "COMMITMENTS",
        "PREPARE plan AS SELECT 1",
    ],
)
def test_find_transaction_end_ignores_other_statements(statement: str) -> None:
    assert find_transaction_end(statement) is None


def test_find_transaction_end_does_not_join_two_comments() -> None:
    assert find_transaction_end("/* app */ SELECT CASE WHEN a THEN 1 /* none */ END") is None

"""SQL statements that a handler in a batch must not run."""

import pytest
from trypact._database.adapters.sql_text import find_transaction_end
from trypact.fence.sql.shared_commit.patterns import find_lasting_effect, sorted_by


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


@pytest.mark.parametrize(
    ("statement", "words"),
    [
        ("SELECT pg_notify('orders', '')", {"pg_notify"}),
        ("INSERT INTO audit VALUES (txid_current())", {"txid_current"}),
        ("SELECT pg_current_xact_id()", {"pg_current_xact_id"}),
        ("CALL debit(1)", {"CALL"}),
        ("SELECT 1; create temporary table lines (n int)", {"CREATE"}),
        ("UPDATE account SET note = 'set_config; SET x' -- pg_notify", set()),
    ],
)
def test_lasting_effects_are_found_outside_of_strings_and_comments(
    statement: str, words: set[str]
) -> None:
    assert find_lasting_effect(statement) == words


@pytest.mark.parametrize(
    ("statement", "is_sorted"),
    [
        ('SELECT "at", balance FROM ledger ORDER BY 1 DESC', True),
        ("SELECT at FROM ledger ORDER BY id", False),
        ("SELECT max(id) FROM ledger WHERE at IS NULL", False),
    ],
)
def test_sorting_includes_a_column_by_its_position_but_not_by_its_mention(
    statement: str, is_sorted: bool
) -> None:
    assert ("at" in sorted_by(statement)) == is_sorted

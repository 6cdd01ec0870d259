"""The accounts of the two banks: their table, the SQL of a transfer, and the audit."""

from collections.abc import Mapping

import psycopg
from trypact.fence import SqlAlchemyFence, postgresql_engine

ACCOUNTS = 10_000
MONEY = 1_000_000_000
# Bank -> operation -> its statement.
SQL = {
    "debit": {
        "try": "UPDATE account SET free = free - :n, held = held + :n"
        " WHERE id = :id AND free >= :n",
        "confirm": "UPDATE account SET held = held - :n WHERE id = :id",
        "cancel": "UPDATE account SET free = free + :n, held = held - :n WHERE id = :id",
    },
    "credit": {
        "try": "UPDATE account SET held = held + :n WHERE id = :id",
        "confirm": "UPDATE account SET free = free + :n, held = held - :n WHERE id = :id",
        "cancel": "UPDATE account SET held = held - :n WHERE id = :id",
    },
}
_SCHEMA = """
CREATE TABLE account (id int PRIMARY KEY, free bigint NOT NULL, held bigint NOT NULL);
INSERT INTO account SELECT n, {money}, 0 FROM generate_series(1, {accounts}) n;
ANALYZE account"""
_CHANGED = "SELECT id, free - %(money)s, held FROM account WHERE free <> %(money)s OR held <> 0"


def create_tables(url: str) -> None:
    """Create the accounts and the fence's table of a bank."""
    engine = postgresql_engine(url)
    SqlAlchemyFence(engine).create_tables()
    with engine.begin() as connection:
        connection.exec_driver_sql(_SCHEMA.format(money=MONEY, accounts=ACCOUNTS))
    engine.dispose()


def audit(url: str, moved: Mapping[int, int]) -> None:
    """Require that each account has changed by its amount in `moved`, and holds no money."""
    with psycopg.connect(url) as connection:
        found = set(connection.execute(_CHANGED, {"money": MONEY}))
    expected = {(account, amount, 0) for account, amount in moved.items()}
    if found != expected:
        raise AssertionError(
            f"the audit failed; (account, change, held) is {sorted(found - expected)[:5]} "
            f"instead of {sorted(expected - found)[:5]}"
        )

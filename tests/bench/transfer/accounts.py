"""The accounts of a bank, and their audit."""

from collections.abc import Mapping
from contextlib import closing

from tests.bench.transfer.loads import ACCOUNTS, MONEY
from tests.support.routines import Session

_TABLE = "CREATE TABLE account (id int PRIMARY KEY, free bigint NOT NULL, held bigint NOT NULL)"
_CHANGED = f"SELECT id, free - {MONEY}, held FROM account WHERE free <> {MONEY} OR held <> 0"


def create_tables(url: str, *scripts: str) -> None:
    """Create the accounts of a bank, and run further scripts."""
    rows = ", ".join(f"({number}, {MONEY}, 0)" for number in range(1, ACCOUNTS + 1))
    with closing(Session(url, autocommit=True)) as session:
        for script in (*scripts, _TABLE, f"INSERT INTO account VALUES {rows}"):
            session.execute(script)
        session.execute("ANALYZE account" if session.is_postgresql else "ANALYZE TABLE account")


def audit(url: str, moved: Mapping[int, int]) -> None:
    """Require that each account has changed by its amount in `moved`, and holds no money."""
    with closing(Session(url)) as session:
        found = set(session.execute(_CHANGED))
    expected = {(account, amount, 0) for account, amount in moved.items() if amount}
    if found != expected:
        raise AssertionError(
            f"the audit failed; (account, change, held) is {sorted(found - expected)[:5]} "
            f"instead of {sorted(expected - found)[:5]}"
        )

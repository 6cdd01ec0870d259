"""Counters: actions that take an amount from a number in a row, or add one to it.

You name the table, its key and the column, and trypact generates Try, Confirm and Cancel as
statements. They work with each fence in a SQL database, and share commits as other statements do.
The participant does not start unless the table can keep the amounts exactly. The attribute `sql` of
a counter has its statements, by the names of their operations.

    >>> from dataclasses import dataclass
    >>> from trypact import counter
    >>> @dataclass
    ... class Move:
    ...     id: int
    ...     n: int
    >>> rows = fence.SqlAlchemyFence(engine)
    >>> rows.create_tables()
    >>> with engine.begin() as db:
    ...     _ = db.exec_driver_sql("CREATE TABLE purse (id INT PRIMARY KEY, cents INT NOT NULL)")
    ...     _ = db.exec_driver_sql("INSERT INTO purse VALUES (1, 100), (2, 0)")
    >>> bank = Participant("bank", fence=rows)
    >>> debit = counter.take("purse", key="id", column="cents", amount="n", refuse="no_money")
    >>> credit = counter.add("purse", key="id", column="cents", amount="n")
    >>> _ = bank.tcc("debit", request=Move, handler=debit)
    >>> _ = bank.tcc("credit", request=Move, handler=credit)
    >>> transfer = [tcc("bank.debit", Move(1, 60)), tcc("bank.credit", Move(2, 60))]
    >>> async with trypact.testing.Environment([bank]) as env:
    ...     for _ in range(2):
    ...         try:
    ...             print((await env.execute("transfer", transfer)).state)
    ...         except TransactionCancelled as error:
    ...             print(error.reason)
    confirmed
    no_money
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Literal

from trypact._optional_imports import requires_extra
from trypact.participant.sql.counter_declaration import Declaration, declaration

if TYPE_CHECKING:
    from trypact.participant.sql.counter import Counter

__all__ = ["add", "take"]


def take(
    table: str,
    *,
    key: str | Sequence[str] | Mapping[str, str],
    column: str,
    amount: str,
    reserved: str | None = None,
    each: str | None = None,
    version: str | Literal[False] | None = None,
    refuse: str | tuple[str, str] | None = None,
    missing: str | tuple[str, str] | None = None,
) -> "Counter":
    """Return the handler of a tcc or saga action whose Try subtracts an amount from a column.

    Cancel gives the amount back. The Try is refused if the amount is not positive
    (`invalid_amount`), if the row does not exist (`not_found`), or if the column has less than the
    amount (`insufficient`).

    Args:
        table: the table's name without quotes, optionally after its schema: "bank.account".
        key: the columns of a unique key, whose values are the request's fields of the same names.
            A mapping names another field for each column: `{"id": "payer"}`.
        column: the number, which is an integer or a decimal, and NOT NULL.
        amount: the field of the request with the amount: an `int`, or a `Decimal` with `Places`.
        reserved: for a tcc action, a column that holds the amount from Try to Confirm or Cancel.
        each: a list in the request, such as "lines", whose elements can have the key and the
            amount. All elements take effect or none does.
        version: the column with which your ORM detects concurrent changes. Each change of the
            counter increments it, so that the ORM does not overwrite the amount. If the table has
            a column such as `version` or `lock_version` for another purpose, pass False.
        refuse: replaces `insufficient`: a code, or a code and a text.
        missing: replaces `not_found` in the same way.

    Raises ValueError for an empty name, and for a column or a field with two roles.
    """
    declared = declaration(table, key, column, amount, reserved, each, version)
    return _counter(declared, refuse, missing, takes=True)


def add(
    table: str,
    *,
    key: str | Sequence[str] | Mapping[str, str],
    column: str,
    amount: str,
    each: str | None = None,
    version: str | Literal[False] | None = None,
    missing: str | tuple[str, str] | None = None,
) -> "Counter":
    """Return the handler of a tcc action or a message that adds an amount after the decision.

    The Try only reads the row, so that a Cancel never has to take back an amount that has been
    spent. It is refused if the amount is not positive (`invalid_amount`), if the row does not exist
    (`not_found`), or if the column cannot hold the sum (`overflow`).

    For the arguments and errors, see `take`.
    """
    declared = declaration(table, key, column, amount, each=each, version=version)
    return _counter(declared, None, missing, takes=False)


def _counter(
    declared: Declaration,
    refuse: str | tuple[str, str] | None,
    missing: str | tuple[str, str] | None,
    *,
    takes: bool,
) -> "Counter":
    # Imported here, because this module must load without SQLAlchemy.
    with requires_extra("trypact.counter"):
        from trypact.participant.sql.counter import Counter

    return Counter(declared, takes=takes, refuse=refuse, missing=missing)

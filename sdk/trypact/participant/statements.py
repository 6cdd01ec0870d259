"""Statement handlers: operations that consist of one INSERT, UPDATE or DELETE."""

import dataclasses
import re
from collections.abc import Callable, Mapping
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

from trypact._database.queries import Result
from trypact._local_transactions.sql_text import without_quoted
from trypact._optional_imports import requires_extra
from trypact._result_encoding import decode_result
from trypact.call import Call
from trypact.enums import Operation
from trypact.errors import ParticipantError, PayloadError, Refuse
from trypact.payload import decode, encode

# Parameters that come from the call, whatever the request contains.
_OF_CALL = ("xid", "branch_id")
# In a Confirm or Cancel, `:try_price` is the field `price` of the Try's result.
_TRY_PREFIX = "try_"
_AFTER_TRY = (Operation.CONFIRM, Operation.CANCEL)

_ALLOWED = "allowed: one INSERT, UPDATE or DELETE, as SQL text or a statement of SQLAlchemy Core"
_VERB = re.compile(r"\s*(INSERT|UPDATE|DELETE)\b", re.IGNORECASE)
_TABLE = re.compile(r"\b(?:INTO|UPDATE|FROM)\s+(?:ONLY\s+)?([^\s(]+)", re.IGNORECASE)
_RETURNING = re.compile(r"(?<![:.])\bRETURNING\b", re.IGNORECASE)
_ON_DUPLICATE_KEY = re.compile(r"\bON\s+DUPLICATE\s+KEY\b", re.IGNORECASE)
_WHERE = re.compile(r"\bWHERE\b", re.IGNORECASE)
# "column = :parameter", in both orders, and in the notation of compiled statements.
_PARAMETER = r"(?::|%\()(?P<name>\w+)"
_EQUALITIES = (
    re.compile(rf"(?P<column>\w+)\"?\s*=\s*{_PARAMETER}"),
    re.compile(rf"{_PARAMETER}\S*\s*=\s*(?:\w+\.)?(?P<column>\w+)"),
)
_MISSING: Any = object()


def statement(sql: Any, *, refuse: str | None = None) -> "Statement":
    """Return a handler that runs one INSERT, UPDATE or DELETE.

    On PostgreSQL, the statement and the fence's row need one round trip together, and concurrent
    calls share a commit. With a RETURNING clause, a second round trip stores the results.

    The parameters are the fields of the request, which is a dict or an object. `:xid` and
    `:branch_id` identify the branch. In a Confirm or Cancel, `:try_price` is the field `price` of
    the Try's result. The row that RETURNING gives is the branch's result, as a JSON object.

    Args:
        sql: a string of SQL with parameters such as `:sku`, or a statement of SQLAlchemy Core with
            `bindparam("sku")`.
        refuse: the reason with which the call is refused if the statement changes no row. A refused
            Try cancels the transaction. If a Confirm, Cancel or message is refused, the branch is
            stuck and an operator sees the reason.

    Raises ValueError for anything but one INSERT, UPDATE or DELETE, for a parameter that already
    has a value, and for `refuse` with MySQL's ON DUPLICATE KEY UPDATE.

    >>> rows = fence.SqlAlchemyFence(engine)
    >>> rows.create_tables()
    >>> with engine.begin() as connection:
    ...     _ = connection.exec_driver_sql("CREATE TABLE seat AS SELECT 7 AS number, NULL AS xid")
    >>> hall = Participant("hall", fence=rows)
    >>> @hall.saga("book")
    ... class Book:
    ...     try_ = statement(
    ...         "UPDATE seat SET xid = :xid WHERE number = :seat AND xid IS NULL", refuse="taken"
    ...     )
    ...     cancel = statement("UPDATE seat SET xid = NULL WHERE number = :seat")
    >>> async with trypact.testing.Environment([hall]) as env:
    ...     for _ in range(2):
    ...         try:
    ...             print((await env.execute("visit", [saga("hall.book", {"seat": 7})])).state)
    ...         except TransactionCancelled as error:
    ...             print(error.reason)
    confirmed
    taken
    """
    return Statement(sql, refuse)


class Statement:
    """The handler that `statement` returns. A plain handler can also call it."""

    def __init__(self, sql: Any, refuse: str | None) -> None:
        if refuse is not None and not (isinstance(refuse, str) and refuse):
            raise ValueError(f"refuse: {refuse!r}; allowed: a reason, such as 'out_of_stock'")
        self.sql = _executable(sql)
        self._refuse = refuse
        # Without column keys, an INSERT without `values()` has a parameter for each column.
        compiled = self.sql.compile()
        self.parameters = tuple(
            dict.fromkeys(name for each, name in compiled.bind_names.items() if each.required)
        )
        self._parsers = {
            name: parse
            for each, name in compiled.bind_names.items()
            if each.required and (parse := _parser(each.type))
        }
        text = without_quoted(compiled.string)
        verb = _VERB.match(text)
        if verb is None or ";" in text:
            why = "has several statements" if verb else "begins with another word"
            raise ValueError(f"sql: {compiled.string[:60]!r} {why}; {_ALLOWED}")
        if refuse and _ON_DUPLICATE_KEY.search(text):
            raise ValueError(
                "sql: ON DUPLICATE KEY UPDATE counts an existing row as changed, so it never "
                "refuses; allowed: INSERT IGNORE, or a statement without `refuse`"
            )
        _reject_defaults(self.sql)
        self.verb = verb[1].upper()
        self.returns = _RETURNING.search(text) is not None
        table = _TABLE.search(compiled.string)
        self._table = table[1].rpartition(".")[2].strip('"').lower() if table else ""
        self._row_key = _row_key(compiled.string, self.parameters)

    def __call__(self, call: Call[Any], connection: Any, /) -> dict[str, Any] | None:
        """Run the statement in the connection's transaction, and return its result.

        Raises Refuse if it changes no row, and if the request lacks a parameter.
        """
        from trypact._local_transactions.join import transaction_of

        result = transaction_of(connection).execute(self.sql, self.values(call))
        if not result.changed:
            raise Refuse(self.refusal(call))
        return self.result(call, result)

    def values(self, call: Call[Any]) -> dict[str, Any]:
        """Return the parameters for a call. Raises Refuse if one is missing."""
        values = {}
        for name in self.parameters:
            if name in _OF_CALL:
                values[name] = getattr(call, name)
            elif name.startswith(_TRY_PREFIX) and call.operation in _AFTER_TRY:
                field = name.removeprefix(_TRY_PREFIX)
                values[name] = _field(call.try_result(), field, "result of the Try")
            else:
                values[name] = _field(call.request, name, "payload")
        for name, parse in self._parsers.items():
            if isinstance(values[name], str):
                try:
                    values[name] = parse(values[name])
                except PayloadError as error:
                    raise Refuse(f"invalid payload: {name} {error}", failed=True) from None
        return _plain(values) if not self.sql.is_dml else values

    def request_fields(self, operation: Operation) -> list[str]:
        """Return the parameters that come from the request."""
        return [
            name
            for name in self.parameters
            if name not in _OF_CALL
            and not (name.startswith(_TRY_PREFIX) and operation in _AFTER_TRY)
        ]

    def try_fields(self, operation: Operation) -> list[str]:
        """Return the fields of the Try's result that the statement needs."""
        names = self.parameters if operation in _AFTER_TRY else ()
        return [name.removeprefix(_TRY_PREFIX) for name in names if name.startswith(_TRY_PREFIX)]

    def refusal(self, call: Call[Any]) -> str:
        """Return the reason for a call whose statement changes no row."""
        return self._refuse or f"the {self.verb} of {call.action} {call.operation} changed no row"

    def result(self, call: Call[Any], result: Result) -> dict[str, Any] | None:
        """Return the row of RETURNING. Raises ParticipantError for several rows."""
        if not result.columns:
            return None
        if len(result.rows) > 1:
            raise ParticipantError(
                f"the {self.verb} of {call.action} {call.operation} returned {len(result.rows)} "
                "rows; allowed: one row, or a statement without RETURNING"
            )
        return dict(zip((column[0] for column in result.columns), result.rows[0], strict=True))

    def lock_order(self, values: Mapping[str, Any]) -> tuple[str, ...]:
        """Return a sort key that is the same for all calls that change the same row.

        If all instances run their calls in this order, their groups cannot deadlock. The key is a
        guess from the text; where it is wrong, the lock timeout of a group ends the wait.
        """
        return self._table, *(str(values[name]) for name in self._row_key)


class TryChecks:
    """Fails a Try whose Confirm or Cancel would lack a parameter, and could never succeed."""

    def __init__(self, statements: Mapping[Operation, Statement]) -> None:
        items = statements.items()
        self._of_request = {name: 0 for key, one in items for name in one.request_fields(key)}
        self._of_result = {name: 0 for key, one in items for name in one.try_fields(key)}

    def check_request(self, request: Any) -> None:
        """Raise Refuse for a request without one of the fields."""
        for name in self._of_request:
            _field(request, name, "payload")

    def check_result(self, call: Call[Any], encoded: bytes) -> None:
        """Raise ParticipantError for a result without one of the fields."""
        if not self._of_result:
            return
        result = decode(decode_result(encoded).result, Any)
        for name in self._of_result:
            if not isinstance(result, dict) or name not in result:
                raise ParticipantError(
                    f"the result of {call.action} try has no field {name}, which its Confirm or "
                    f"Cancel needs as :{_TRY_PREFIX}{name}"
                )


def require_runnable(
    action: str, statements: Mapping[Operation, Statement], request: Any, dialect: str
) -> None:
    """Raise TypeError for statements that would fail at each call."""
    known = (
        {field.name for field in dataclasses.fields(request)}.union(dir(request))
        if dataclasses.is_dataclass(request)
        else None
    )
    for operation, one in statements.items():
        for name in one.request_fields(operation):
            if name.startswith(_TRY_PREFIX):
                raise TypeError(
                    f"{action}: its {operation} has the parameter :{name}; allowed: the prefix "
                    f"{_TRY_PREFIX} only in a Confirm or Cancel"
                )
            if known is not None and name not in known:
                raise TypeError(
                    f"{action}: its {operation} has the parameter :{name}; allowed: a field of "
                    f"{request.__name__}, :xid, :branch_id, and :{_TRY_PREFIX}... after the Try"
                )
        if one.returns and one.verb == "UPDATE" and dialect in ("mysql", "mariadb"):
            raise TypeError(
                f"{action}: its {operation} is an UPDATE with RETURNING, which MySQL and MariaDB "
                "do not have; allowed: a statement without it, or a plain handler"
            )
        tried = statements.get(Operation.TRY)
        if one.try_fields(operation) and tried is not None and not tried.returns:
            raise TypeError(
                f"{action}: its {operation} has a parameter :{_TRY_PREFIX}..., but the Try has no "
                "result; allowed: a Try with RETURNING"
            )


def _executable(sql: Any) -> Any:
    with requires_extra("trypact.statement"):
        import sqlalchemy as sa

    if isinstance(sql, str):
        return sa.text(sql.strip().removesuffix(";"))
    if isinstance(sql, sa.Insert):
        # Otherwise SQLAlchemy adds a RETURNING clause for the primary key.
        return sql.inline()
    if isinstance(sql, sa.Update | sa.Delete | sa.TextClause):
        return sql
    raise ValueError(f"sql: is a {type(sql).__name__}; {_ALLOWED}")


def _reject_defaults(sql: Any) -> None:
    """Raise ValueError for a named parameter with a value: a constant or a default, by intent."""
    from sqlalchemy import BindParameter
    from sqlalchemy.sql.visitors import iterate

    for each in iterate(sql):
        if isinstance(each, BindParameter) and not (each.required or each.unique):
            raise ValueError(
                f"sql: the parameter :{each.key} has a value, which a request could not change; "
                "allowed: a parameter without one, or a literal"
            )


def _parser(type_: Any) -> Callable[[str], Any] | None:
    """Return the function that converts a string of JSON to a parameter's declared type."""
    try:
        wanted = type_.python_type
    except NotImplementedError:
        return None
    if wanted not in (date, datetime, Decimal, UUID):
        return None
    return lambda text: decode(encode(text), wanted)


def _row_key(text: str, parameters: tuple[str, ...]) -> tuple[str, ...]:
    """Return the parameters that probably select the row, in the order of their columns."""
    named = [name for name in parameters if name not in _OF_CALL]
    before, *where = _WHERE.split(text, maxsplit=1)
    if not where:
        # A unique key of an INSERT is usually among its first columns.
        return tuple(named)
    assigned = set(re.findall(_PARAMETER, before))
    selecting = [name for name in named if name not in assigned]
    columns = {
        found["column"].lower(): found["name"]
        for pattern in _EQUALITIES
        for found in pattern.finditer(where[0])
        if found["name"] in selecting
    }
    return tuple(columns[column] for column in sorted(columns)) or tuple(selecting)


def _field(source: Any, name: str, what: str) -> Any:
    if isinstance(source, dict):
        value = source.get(name, _MISSING)
    elif isinstance(source, str | bytes | int | float | list):
        value = _MISSING
    else:
        value = getattr(source, name, _MISSING)
    if value is _MISSING:
        raise Refuse(f"invalid {what}: {name} is missing", failed=True)
    return value


def _plain(values: dict[str, Any]) -> dict[str, Any]:
    """Replace enums with their values, because SQL text declares no types."""
    for name, value in values.items():
        if isinstance(value, Enum):
            values[name] = value.value
    return values

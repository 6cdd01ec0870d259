"""Finds the columns to which a statement writes its parameters, and what they would round.

Databases round without an error: a Try and a Cancel of 1.005 turn a balance of 10.00 into 10.01.
The SQL text is read only as far as sums and products; other expressions are the author's concern.
"""

import math
import re
from collections.abc import Iterator, Mapping
from datetime import datetime
from decimal import MAX_PREC, Context, Decimal
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from trypact._database.handlers.guard import SqlConnection

# The type of a column with a domain is the domain's base type.
_POSTGRES_COLUMNS = """SELECT attname,
    format_type(COALESCE(NULLIF(typbasetype, 0), atttypid), GREATEST(typtypmod, atttypmod)),
    (SELECT min(array_position(indkey, attnum) + CASE WHEN indisprimary THEN 1 ELSE 100 END)
        FROM pg_index WHERE indrelid = attrelid AND indisunique)
FROM pg_attribute JOIN pg_type ON pg_type.oid = atttypid
WHERE attrelid = to_regclass($name${table}$name$) AND attnum > 0 ORDER BY attnum"""
_INSERTED = re.compile(r"(?is)\s*INSERT\b[^(]*?(?:\(([^()]*)\)\s*)?\b(VALUES|SELECT)\b(.*)")
_CLAUSE = r"(?<![:.])\b(?:FROM|WHERE|RETURNING|ON|ORDER\s+BY|LIMIT)\b"
_ARITHMETIC = re.compile(r"(?s)\w.*[-+*]")
_ROUND = re.compile(r"(?is)\s*ROUND\s*\(.*?(?:,\s*(\d+)\s*)?\)\s*")
_NUMERIC = re.compile(r"(?:numeric|decimal) ?\(\d+(?:, ?(\d+))?\)|[a-z]*int(?:eger)?\b")
_INSTANT = re.compile(r"(?:timestamp|datetime)(?:\((\d)\))?")
# The decimal places of a number without a declared scale, as in PostgreSQL.
_UNLIMITED = 16_383
_EXACT = Context(prec=MAX_PREC, traps=[])

# The name and the type of each column. A column of a unique key also has a positive rank, which
# follows the order within the key, and is lowest for the primary key.
Catalog = tuple[tuple[str, str, int | None], ...]


class Columns:
    """The columns of a statement's table.

    Args:
        dialect: the name of the database.
        found: the result of `read_catalog`.
        text: the statement, without strings, comments and the quotes of names.
        casts: parameters with the SQL types to which SQLAlchemy casts them.
    """

    def __init__(
        self, dialect: str, found: Catalog, text: str, casts: list[tuple[str, str]]
    ) -> None:
        self._dialect = dialect
        self._casts = casts
        self._types = {name.lower(): type_.lower() for name, type_, _ in found}
        self.unique = [name for _, name in sorted((at, n.lower()) for n, _, at in found if at)]
        assigned = list(_assignments(text, list(self._types)))
        # Each column with the parameters whose product it receives.
        self.terms = [(column, term) for column, value in assigned for term in _terms(value)]
        self._computed = {column for column, value in assigned if _ARITHMETIC.search(value)}
        self._rounded_to = {
            column: int(call[1] or _UNLIMITED)
            for column, value in assigned
            if (call := _ROUND.fullmatch(value))
        }

    def problem(self, values: Mapping[str, Any]) -> str:
        """Return why a column would not receive its exact value; "" if all columns would."""
        for column, names in self.terms:
            if problem := self._column_problem(column, [values.get(name) for name in names]):
                return f"{' * '.join(names)} {problem}"
        for name, type_ in self._casts:
            if decimal_places(values.get(name)) > self._places(type_.lower()):
                return (
                    f"{name} would be rounded, because SQLAlchemy casts it to {type_}; allowed: "
                    f"bindparam({name!r}, type_=Numeric)"
                )
        return ""

    def _column_problem(self, column: str, factors: list[Any]) -> str:
        type_ = self._types.get(column, "")
        needed, places = decimal_places(*factors), self._places(type_)
        if needed > places:
            unit = " of a second" if isinstance(factors[0], datetime) else ""
            return (
                f"would be rounded in the column {column} {type_}; allowed: {places} decimal "
                f"places{unit}, or a column with more"
            )
        if column in self._rounded_to:
            digits = self._rounded_to[column]
            return f"would be rounded by ROUND(..., {digits})" if needed > digits else ""
        # Even a whole amount leaves an error: 100.10 - 100 is 0.09999999999999432.
        has_scale = 0 < places < _UNLIMITED
        has_fractions = any(
            isinstance(f, Decimal) and (places or decimal_places(f)) for f in factors
        )
        if self._dialect == "sqlite" and column in self._computed and (has_scale or has_fractions):
            return (
                "changes a decimal, and SQLite computes with floats; allowed: cents in an integer "
                f"column, or {column} = ROUND(..., {places if has_scale else 2})"
            )
        return ""

    def _places(self, type_: str) -> float:
        if found := _NUMERIC.match(type_):
            return int(found[1] or 0)
        if found := _INSTANT.match(type_):
            return int(found[1] or (0 if self._dialect in ("mysql", "mariadb") else 6))
        return _UNLIMITED if type_.startswith(("numeric", "double", "float", "real")) else math.inf


def decimal_places(*factors: Any) -> float:
    """Return the decimal places of a product, or of an instant's seconds, without trailing zeros.

    NaN and the infinities have infinitely many, so that no numeric column accepts them.
    """
    if all(type(factor) is int for factor in factors):
        return 0
    product = Decimal(1)
    for factor in factors:
        number = f"0.{factor.microsecond:06}" if isinstance(factor, datetime) else factor
        # Decimals are strings in a Try's result, and in protobuf.
        if not isinstance(number, Decimal | float | int | str):
            return 0
        try:
            product = _EXACT.multiply(product, Decimal(str(number)))
        except ArithmeticError:
            return 0
    exponent = product.normalize(_EXACT).as_tuple().exponent
    return max(-exponent, 0) if isinstance(exponent, int) else math.inf


def read_catalog(connection: "SqlConnection", table: str) -> Catalog:
    """Read the columns of a table, whose name is SQL, without starting a snapshot on MySQL."""
    if connection.dialect.name == "postgresql":
        # With parameters, even with none, psycopg prepares the query.
        return tuple(map(tuple, connection.send(_POSTGRES_COLUMNS.format(table=table), ()).rows))
    if connection.dialect.name == "sqlite":
        rows = connection.send(f"PRAGMA table_info({table.rpartition('.')[2]})").rows
        return tuple((name, type_, key) for _, name, type_, _, _, key in rows)
    # SHOW COLUMNS and the information schema would start the handler's snapshot.
    definition = connection.send(f"SHOW CREATE TABLE {table}").rows[0][1].replace('"', "`")
    keys = "".join(re.findall(r"(?m)^ +(?:PRIMARY|UNIQUE) KEY [^(]*(.*)", definition))
    columns = re.findall(r"(?m)^ +`([^`]+)` (\S+?),?(?: |$)", definition)
    return tuple((name, type_, keys.find(f"`{name}`") + 1) for name, type_ in columns)


def _assignments(text: str, columns: list[str]) -> Iterator[tuple[str, str]]:
    """Yield each column that a statement writes, with its expression."""
    if found := _INSERTED.match(text):
        names = re.findall(r"\w+", found[1].lower()) if found[1] else columns
        rows = _split(found[3], _CLAUSE)[:1]
        if found[2].upper() == "VALUES":
            rows = [row.strip()[1:-1] for row in _items(rows[0])]
        for row in rows:
            yield from zip(names, _items(row), strict=False)
    for clause in _split(text, r"(?<![:.])\b(?:SET|KEY\s+UPDATE)\b")[1:]:
        for assignment in _split(_split(clause, _CLAUSE)[0], ","):
            column, _, value = assignment.partition("=")
            yield column.rpartition(".")[2].strip().lower(), value


def _items(text: str) -> list[str]:
    """Return the expressions of a list, without their aliases."""
    return [_split(item, r"\sAS\s")[0] for item in _split(text, ",")]


def _terms(expression: str) -> Iterator[list[str]]:
    """Yield the terms of a sum that are a parameter, or a product of parameters."""
    for term in map(str.strip, _split(expression, "[-+]")):
        if re.fullmatch(r":\w+(\s*\*\s*:\w+)*", term):
            yield re.findall(r"\w+", term)
        # ROUND around a sum removes the error of floats; around one value, rounding is intended.
        inner = re.fullmatch(r"(?is)(?:ROUND(?=.*[-+])|COALESCE|GREATEST|LEAST)?\s*\((.*)\)", term)
        if inner and len(_split(term, "[*/]")) == 1:
            for argument in _split(inner[1], ","):
                yield from _terms(argument)


def _split(text: str, separator: str) -> list[str]:
    """Split a text at the matches of a pattern that are outside of parentheses."""
    parts, start = [], 0
    for found in re.finditer(separator, text, re.IGNORECASE):
        if text.count("(", 0, found.start()) == text.count(")", 0, found.start()):
            parts.append(text[start : found.start()])
            start = found.end()
    return [*parts, text[start:]]

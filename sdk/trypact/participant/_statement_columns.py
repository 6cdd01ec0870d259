"""Finds the columns to which a statement writes its parameters, and what they would round.

Databases round without an error: a Try and a Cancel of 1.005 turn a balance of 10.00 into 10.01.
The SQL text is read only as far as sums and products; other expressions are the author's concern.
"""

import math
import re
from collections.abc import Iterator, Mapping
from datetime import datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from trypact._local_transactions.guard import SqlConnection

# The type of a column with a domain is the domain's base type.
_POSTGRES_COLUMNS = """SELECT attname,
    format_type(COALESCE(NULLIF(typbasetype, 0), atttypid), GREATEST(typtypmod, atttypmod)),
    EXISTS (SELECT FROM pg_index WHERE indrelid = attrelid AND indisunique AND attnum = ANY(indkey))
FROM pg_attribute JOIN pg_type ON pg_type.oid = atttypid
WHERE attrelid = to_regclass($name${table}$name$) AND attnum > 0 ORDER BY attnum"""
_INSERTED = re.compile(r"(?is)\s*INSERT\b[^(]*?(?:\(([^()]*)\)\s*)?\b(VALUES|SELECT)\b(.*)")
_CLAUSE = r"\b(?:FROM|WHERE|RETURNING|ON|ORDER|LIMIT|AS)\b"
_NUMERIC = re.compile(r"(?:numeric|decimal) ?\(\d+(?:, ?(\d+))?\)|[a-z]*int(?:eger)?\b")
_INSTANT = re.compile(r"(?:timestamp|datetime)(?:\((\d)\))?")


class Columns:
    """The columns of a statement's table, read without starting a snapshot on MySQL.

    Args:
        connection: reads the catalog.
        table: the name of the table, as SQL.
        text: the statement, without strings, comments and the quotes of names.
    """

    def __init__(self, connection: "SqlConnection", table: str, text: str) -> None:
        self._dialect = connection.dialect.name
        found = _read_catalog(connection, table)
        self._types = {name.lower(): type_.lower() for name, type_, _ in found}
        self.unique = {name.lower() for name, _, is_unique in found if is_unique}
        assigned = list(_assignments(text, list(self._types)))
        # Each column with the parameters whose product it receives.
        self.terms = [(column, term) for column, value in assigned for term in _terms(value)]
        self._computed = {
            column
            for column, value in assigned
            if re.search(r"\w.*[-+*]", value, re.DOTALL) and not re.match(r"(?i)\s*ROUND\b", value)
        }

    def problem(self, values: Mapping[str, Any]) -> str:
        """Return why a column would not receive its exact value; "" if all columns would."""
        for column, names in self.terms:
            factors = [values.get(name) for name in names]
            subject, needed = " * ".join(names), sum(map(decimal_places, factors))
            if needed > self._places(column):
                return f"{subject} would be rounded in the column {column} {self._types[column]}"
            is_decimal = Decimal in map(type, factors) or self._places(column) < math.inf
            if needed and is_decimal and self._dialect == "sqlite" and column in self._computed:
                return (
                    f"{subject} is a decimal, and SQLite computes with floats; allowed: whole "
                    f"cents, or {column} = ROUND(..., 2)"
                )
        return ""

    def _places(self, column: str) -> float:
        type_ = self._types.get(column, "")
        if found := _NUMERIC.match(type_):
            return int(found[1] or 0)
        if found := _INSTANT.match(type_):
            return int(found[1] or (0 if self._dialect in ("mysql", "mariadb") else 6))
        return math.inf


def decimal_places(value: Any) -> int:
    """Return the decimal places of a number or of an instant's seconds, without trailing zeros."""
    if isinstance(value, datetime):
        value = Decimal(f"0.{value.microsecond:06}")
    # Decimals are strings in a Try's result, and in protobuf.
    is_decimal_text = isinstance(value, str) and re.fullmatch(r"-?\d+\.\d+", value)
    if not (is_decimal_text or isinstance(value, Decimal | float)):
        return 0
    return len(f"{Decimal(str(value)):f}".partition(".")[2].rstrip("0"))


def _read_catalog(connection: "SqlConnection", table: str) -> list[tuple[str, str, bool]]:
    """Return the name and the type of each column, and whether it is part of a unique key."""
    if connection.dialect.name == "postgresql":
        return connection.send(_POSTGRES_COLUMNS.format(table=table)).rows
    if connection.dialect.name == "sqlite":
        rows = connection.send(f"PRAGMA table_info({table.rpartition('.')[2]})").rows
        return [(name, type_, bool(key)) for _, name, type_, _, _, key in rows]
    # SHOW COLUMNS and the information schema would start the handler's snapshot.
    definition = connection.send(f"SHOW CREATE TABLE {table}").rows[0][1].replace('"', "`")
    keys = "".join(re.findall(r"(?m)^ +(?:PRIMARY|UNIQUE) KEY [^(]*(.*)", definition))
    columns = re.findall(r"(?m)^ +`([^`]+)` (\S+?),?(?: |$)", definition)
    return [(name, type_, f"`{name}`" in keys) for name, type_ in columns]


def _assignments(text: str, columns: list[str]) -> Iterator[tuple[str, str]]:
    """Yield each column that a statement writes, with its expression."""
    if found := _INSERTED.match(text):
        names = re.findall(r"\w+", found[1].lower()) if found[1] else columns
        rows = _split(found[3], _CLAUSE)[:1]
        if found[2].upper() == "VALUES":
            rows = [row.strip()[1:-1] for row in _split(rows[0], ",")]
        for row in rows:
            yield from zip(names, _split(row, ","), strict=False)
    for clause in _split(text, r"\b(?:SET|KEY\s+UPDATE)\b")[1:]:
        for assignment in _split(_split(clause, _CLAUSE)[0], ","):
            column, _, value = assignment.partition("=")
            yield column.rpartition(".")[2].strip().lower(), value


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

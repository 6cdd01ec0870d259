"""Compares the declaration of a counter with the type of its request, and with its table."""

import re
from collections.abc import Iterator, Mapping
from datetime import date, datetime
from decimal import MAX_PREC, Context, Decimal
from enum import Enum
from functools import cache
from typing import Literal, NamedTuple, get_args, get_origin
from uuid import UUID

from trypact._database.columns import Column, TableDefinition
from trypact.participant.sql.attribute_types import attribute_types, parameter_types
from trypact.participant.sql.counter_declaration import Declaration
from trypact.participant.sql.values import INTEGER_BITS
from trypact.payload.places import Annotation, allows_null, alternatives

Number = int | Decimal
# Python's default context would round to 28 digits.
EXACT = Context(prec=MAX_PREC)

# The limit of PostgreSQL's NUMERIC without a precision, which has practically none.
_UNLIMITED = Decimal(10) ** 100
_SQLITE_MAX = 2**63 - 1
_PRECISION = re.compile(r"(?i)(?:numeric|decimal)\s*\(\s*(\d+)")
_ENGINES_WITH_ROLLBACK = ("", "innodb", "rocksdb", "ndbcluster", "tokudb")
# The usual names of the column for optimistic locking in Hibernate, Rails and SQLAlchemy.
_VERSION_NAMES = ("version", "lock_version", "version_id", "row_version", "optlock", "revision")
# A subclass comes before its base class.
_KEY_TYPES = {
    bool: "a boolean",
    int: "an integer",
    str: "a string",
    UUID: "a UUID",
    datetime: "a datetime",
    date: "a date",
    bytes: "bytes",
}
# The keys that a column compares exactly, by the start of its type. MySQL converts other values,
# so that "1x" would find the row 1, and 0 would find each row whose key is a word.
_KEYS_OF_COLUMNS: dict[str, tuple[type, ...]] = {
    r"bool|tinyint\(1\)": (bool, int),
    r"(tiny|small|medium|big)?int(eger|\d)?\b|numeric|decimal|real|float|double|year|bit": (int,),
    r"timestamp|datetime": (datetime,),
    r"date": (date,),
    r"binary\(16\)": (UUID, bytes, str),
    r"bytea|(var)?binary|\w*blob": (bytes, str),
    r".": (str, UUID),
}


class RequestFields(NamedTuple):
    """The types of the fields that a counter reads."""

    # The decimal places of the amount.
    places: int
    # By the name of a field; several for a union.
    key_types: Mapping[str, list[type]]


def request_fields(declared: Declaration, fields: Mapping[str, Annotation]) -> RequestFields:
    """Return the types of a counter's fields. Raises TypeError unless the request has them."""
    if declared.each and declared.each not in fields:
        raise TypeError(f"each: {declared.each} is no list of the request; allowed: such a list")
    for name in (*declared.key.values(), declared.amount):
        if name not in fields:
            raise TypeError(
                f"the request has no field {name}; allowed: request= with a dataclass or a model "
                "that has this field, or `each` for a field of a list's elements"
            )
        if allows_null(fields[name]):
            raise TypeError(f"the field {name} is optional; allowed: a required field")
    key_types = {name: _key_types(name, fields[name]) for name in declared.key.values()}
    return RequestFields(_places(declared.amount, fields[declared.amount]), key_types)


def require_unambiguous(declared: Declaration, request: Annotation) -> None:
    """Raise TypeError if both a request and the elements of `each` have a field of the counter."""
    if not declared.each:
        return
    own = attribute_types(request)
    of_element = attribute_types(parameter_types(declared.each, request)[declared.each])
    for name in (*declared.key.values(), declared.amount):
        if name in own and name in of_element:
            raise TypeError(
                f"both the request and the elements of {declared.each} have the field {name}, so "
                "the counter could change the wrong row; allowed: a name that only one of them has"
            )


def _places(name: str, annotation: Annotation) -> int:
    types = alternatives(annotation)
    # The integers of protobuf have the type `str | int`.
    numbers = [(each, places) for each, places in types if each is not str]
    is_exact = (each is int or (each is Decimal and n is not None) for each, n in numbers)
    if not (numbers and all(is_exact)):
        raise TypeError(
            f"the amount {name} is no exact number with known places; allowed: an integer, or a "
            "decimal with the places of its column, as in `Annotated[Decimal, trypact.Places(2)]`"
        )
    return max(places or 0 for _, places in numbers)


def _key_types(name: str, annotation: Annotation) -> list[type]:
    types = [key_type(each) for each in _classes(annotation)]
    if None in types:
        raise TypeError(
            f"the field {name} cannot be a key; allowed: an integer, a string, a UUID, a date or a "
            "datetime"
        )
    return [each for each in types if each]


def _classes(annotation: Annotation) -> Iterator[object]:
    """Yield the classes of the values that the database receives for a field."""
    for each, _ in alternatives(annotation):
        if get_origin(each) is Literal:
            yield from (type(plain_value(value)) for value in get_args(each))
        elif isinstance(each, type) and issubclass(each, Enum):
            yield from (type(member.value) for member in each)
        else:
            yield each


def plain_value(value: object) -> object:
    """Return the value of an enum's member, and anything else unchanged."""
    return value.value if isinstance(value, Enum) else value


@cache
def key_type(class_: object) -> type | None:
    """Return the supported type of key to which a class belongs."""
    bases = (each for each in _KEY_TYPES if isinstance(class_, type) and issubclass(class_, each))
    return next(bases, None)


class KeyColumn:
    """A column of a counter's key in one database."""

    def __init__(self, column: Column, dialect: str) -> None:
        self.column = column
        type_ = column.type.lower()
        self._is_integer = "int" in type_
        self._end = 2**64 if column.is_unsigned else 2**63
        # SQLAlchemy and Django store a UUID without hyphens in a CHAR(32).
        self._omits_hyphens = type_.endswith("(32)")
        self._has_uuids = type_ == "uuid" and dialect != "sqlite"
        # Hibernate stores a UUID as its 16 bytes.
        self._has_binary_uuids = type_ == "binary(16)"
        matching = (keys for start, keys in _KEYS_OF_COLUMNS.items() if re.match(start, type_))
        # A column of SQLite may have no type.
        self.types = next(matching, tuple(_KEY_TYPES))
        if dialect == "sqlite" and str in self.types:
            self.types += (date, datetime)

    def bound(self, value: object) -> object:
        """Return a value in the form that the column has. Raises ValueError if it has none."""
        class_: type = type(value)
        if (key_type(class_) or object) not in self.types:
            raise ValueError(f"is not {_KEY_TYPES[self.types[0]]}")
        if isinstance(value, int) and self._is_integer and not -(2**63) <= value < self._end:
            raise ValueError("has more than 64 bits")
        is_too_long = isinstance(value, str) and self._has_binary_uuids and len(value) > 16
        if isinstance(value, str) and (self._has_uuids or is_too_long):
            try:
                value = UUID(value)
            except ValueError:
                raise ValueError("is not a UUID") from None
        if isinstance(value, UUID) and self._has_binary_uuids:
            return value.bytes
        if isinstance(value, UUID) and not self._has_uuids:
            return value.hex if self._omits_hyphens else str(value)
        return value

    def problem(self, field: str, types: list[type]) -> str:
        """Return why no value of a field could be compared with the column, or ""."""
        if any(each in self.types for each in types):
            return ""
        return (
            f"is {self.column.type}, but the field {field} is {_KEY_TYPES[types[0]]}; allowed: a "
            f"field that is {_KEY_TYPES[self.types[0]]}"
        )


class CounterColumns:
    """The columns of a counter in one database.

    Raises ValueError, with the column and the remedy, for a table that cannot keep it exactly.
    """

    def __init__(
        self,
        declared: Declaration,
        fields: RequestFields,
        table: TableDefinition | None,
        dialect: str,
    ) -> None:
        self._name = name = ".".join(filter(None, (declared.schema, declared.table)))
        self._dialect = dialect
        if table is None:
            raise ValueError(
                f"the table {name} does not exist; allowed: a table that the fence's user can "
                "read, in the exact case of its name and without quotes"
            )
        if table.engine.lower() not in _ENGINES_WITH_ROLLBACK:
            raise ValueError(
                f"the table {name} uses {table.engine}, which cannot roll back; allowed: InnoDB, "
                f"after ALTER TABLE {name} ENGINE=InnoDB"
            )
        # By the name of a column, as are the maxima.
        self.key = {each: KeyColumn(self._column(table, each), dialect) for each in declared.key}
        self.maxima: dict[str, Number] = {}
        for each, field in declared.key.items():
            self._require(each, self.key[each].problem(field, fields.key_types[field]))
        self._require_unique(table)
        for each in declared.counters:
            column = self._column(table, each)
            self._require(each, _counter_problem(column, declared.amount, fields.places, dialect))
            self.maxima[each] = _maximum(column, dialect)
        self._require_version(declared, table)
        in_lower_case = {each.lower(): each for each in declared.key}
        # The columns by which statements sort the rows that they lock.
        self.lock_order = [in_lower_case[c] for c in table.key_order if c in in_lower_case]

    def _column(self, table: TableDefinition, name: str) -> Column:
        column = table.columns.get(name.lower())
        if column is None or (self._dialect == "postgresql" and column.name != name):
            names = ", ".join(each.name for each in table.columns.values())
            raise ValueError(f"the column {self._name}.{name} does not exist; allowed: {names}")
        return column

    def _require(self, column: str, problem: str) -> None:
        if problem:
            raise ValueError(f"the column {self._name}.{column} {problem}")

    def _require_version(self, declared: Declaration, table: TableDefinition) -> None:
        """Reject a table whose ORM would not notice the counter's changes, and overwrite them."""
        if declared.version:
            column = self._column(table, declared.version)
            if column.scale != 0:
                self._require(column.name, f"is {column.type}; allowed: an integer as the version")
        elif declared.version is None:
            others = table.columns.keys() - {n.lower() for n in (*self.key, *declared.counters)}
            for column in (table.columns[name] for name in _VERSION_NAMES if name in others):
                if column.scale == 0:
                    self._require(
                        column.name,
                        "may be the version of an ORM's optimistic locking, and that ORM would "
                        f'overwrite the counter\'s changes; allowed: version="{column.name}" to '
                        "increment it, or version=False if it has another purpose",
                    )

    def _require_unique(self, table: TableDefinition) -> None:
        names = {name.lower() for name in self.key}
        if any(names.issuperset(key) for key in table.unique_keys):
            return
        listed = ", ".join(self.key)
        keys = " or ".join(f"({', '.join(key)})" for key in sorted(table.unique_keys))
        alternative = f"the key {keys}" if keys else "a table (not a view) with a primary key"
        raise ValueError(
            f"the key {self._name} ({listed}) is not unique, so a call could change several rows; "
            f"allowed: {alternative}, or a unique index on ({listed})"
        )


def _counter_problem(column: Column, amount: str, places: int, dialect: str) -> str:
    """Return why a column cannot keep sums of an amount exactly, or ""."""
    subject = f"is {column.type or 'without a type'}"
    if dialect == "sqlite" and (column.scale != 0 or places):
        return (
            f"{subject}, and SQLite computes fractions with floats; allowed: an INTEGER column "
            f"and an integer as {amount}, such as cents"
        )
    is_unlimited = column.type == "numeric"
    if column.is_float or column.type == "money" or (column.scale is None and not is_unlimited):
        return f"{subject}, which is no exact number; allowed: an integer or a DECIMAL column"
    if column.scale is not None and column.scale < places:
        return (
            f"{subject}, and would round {amount}, which declares {places} decimal places; "
            f"allowed: {column.scale} places, or a column with {places}"
        )
    if column.is_nullable:
        return "can be NULL, and so would be each sum with it; allowed: a column that is NOT NULL"
    return ""


def _maximum(column: Column, dialect: str) -> Number:
    """Return the largest number that a column holds exactly."""
    if dialect == "sqlite":
        return _SQLITE_MAX
    if precision := _PRECISION.match(column.type):
        return EXACT.scaleb(10 ** int(precision[1]) - 1, -(column.scale or 0))
    if bits := INTEGER_BITS.get(column.type.partition("(")[0].partition(" ")[0]):
        return (1 << (bits if column.is_unsigned else bits - 1)) - 1
    return _UNLIMITED

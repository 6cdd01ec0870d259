"""Finds the parameters that select a statement's row, by which calls are sorted for locking."""

import re
from collections.abc import Sequence

_WHERE = re.compile(r"\bWHERE\b", re.IGNORECASE)
# "column = :parameter", in both orders.
_PARAMETER = r":(?P<name>\w+)"
_EQUALITIES = (
    re.compile(rf"(?P<column>\w+)\s*=\s*{_PARAMETER}"),
    re.compile(rf"{_PARAMETER}\S*\s*=\s*(?:\w+\.)?(?P<column>\w+)"),
)
_INSERTED = re.compile(r"(?is)\s*INSERT\b[^(]*?(?:\(([^()]*)\)\s*)?\b(?:VALUES\s*\(|SELECT\b)(.*)")


def parameters_by_column(text: str, columns: list[str], named: Sequence[str]) -> dict[str, str]:
    """Return the columns that a statement compares with a parameter, or inserts from one.

    `columns` are those of its table, for an INSERT that lists none.
    """
    condition = _WHERE.split(text, maxsplit=1)[-1]
    return _equalities(condition, named) | _inserted(text, columns, named)


def probable_key(text: str, named: Sequence[str]) -> tuple[str, ...]:
    """Return the parameters that probably select the row, in the order of their columns."""
    before, *where = _WHERE.split(text, maxsplit=1)
    if not where:
        # A unique key of an INSERT is usually among its first columns.
        return tuple(named)
    assigned = set(re.findall(_PARAMETER, before))
    selecting = [name for name in named if name not in assigned]
    columns = _equalities(where[0], selecting)
    return tuple(columns[column] for column in sorted(columns)) or tuple(selecting)


def _inserted(text: str, columns: list[str], parameters: Sequence[str]) -> dict[str, str]:
    """Return the columns that an INSERT fills from one of the parameters, and its name."""
    if not (found := _INSERTED.match(text)):
        return {}
    row = found[2]
    # The commas within parentheses separate no values.
    while inner := re.search(r"\(([^()]*)\)", row):
        row = row.replace(inner[0], f" {inner[1].replace(',', ' ')} ")
    values = re.split(r"(?i)\)|(?<!:)\b(?:FROM|WHERE)\b", row)[0].split(",")
    return {
        column.lower(): name
        for column, value in zip(
            re.findall(r"\w+", found[1] or "") or columns, values, strict=False
        )
        for name in re.findall(_PARAMETER, value)[:1]
        if name in parameters
    }


def _equalities(condition: str, parameters: Sequence[str]) -> dict[str, str]:
    """Return the columns that a condition compares with one of the parameters, and its name."""
    return {
        found["column"].lower(): found["name"]
        for pattern in _EQUALITIES
        for found in pattern.finditer(condition)
        if found["name"] in parameters
    }

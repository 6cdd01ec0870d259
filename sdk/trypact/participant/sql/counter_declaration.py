"""The names with which Python code or a file declares a counter."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True)
class Declaration:
    """The names that `counter.take` and `counter.add` receive."""

    schema: str | None
    table: str
    # Each column of the key, with the field that has its value.
    key: Mapping[str, str]
    column: str
    reserved: str | None
    amount: str
    each: str | None
    # The column of an ORM's optimistic locking; False if the user states that there is none.
    version: str | Literal[False] | None

    @property
    def counters(self) -> list[str]:
        """The columns that change by the amount."""
        return [self.column, self.reserved] if self.reserved else [self.column]


def declaration(
    table: str,
    key: str | Sequence[str] | Mapping[str, str],
    column: str,
    amount: str,
    reserved: str | None = None,
    each: str | None = None,
    version: str | Literal[False] | None = None,
) -> Declaration:
    """Return the arguments of `counter.take` in one form. Raises ValueError for invalid ones."""
    columns = [key] if isinstance(key, str) or not isinstance(key, Sequence | Mapping) else [*key]
    fields = list(key.values()) if isinstance(key, Mapping) else columns
    if not columns:
        raise ValueError("key: is empty; allowed: the columns of a unique key")
    names: list[tuple[str, str | None]] = [("table", table), ("column", column), ("amount", amount)]
    names += [("key", name) for name in (*columns, *fields)]
    names += [one for one in (("reserved", reserved), ("each", each)) if one[1] is not None]
    if version is not None and version is not False:
        names.append(("version", version))
    for argument, name in names:
        if not (isinstance(name, str) and name):
            raise ValueError(f"{argument}: {name!r}; allowed: a name in a string")
    used = [name.lower() for name in (*columns, column, reserved, version) if name]
    if repeated := [name for name in used if used.count(name) > 1]:
        raise ValueError(
            f"the column {repeated[0]} is named twice; allowed: different columns in key, column, "
            "reserved and version"
        )
    if amount in fields:
        raise ValueError(f"amount: {amount} is also a field of the key; allowed: another field")
    schema, _, name = table.rpartition(".")
    by_column = dict(zip(columns, fields, strict=True))
    return Declaration(schema or None, name, by_column, column, reserved, amount, each, version)

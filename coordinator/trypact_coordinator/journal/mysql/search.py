"""Builds the SQL of a search in groups; see `transaction_query.py`.

MariaDB has no lateral joins, and does not skip from one value of an index to the next. So the
groups and their names are found first, with one query for each step in many ranges of the index.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from msgspec.structs import asdict

from trypact_coordinator.journal.transaction_query import SqlFilter

# The values of the column `phase`.
_IN_FLIGHT, _WAITING, _CLOSED = range(3)
# The column `search_group` is a hash of 60 bits, so that each slice has about 1/32 of the groups.
_SLICES = [f"search_group >= {n << 55} AND search_group < {n + 1 << 55}" for n in range(32)]
# With more values in one range, as when names contain ids, the search reads all rows by time.
_STEPS_MAX = 100


class GroupSearch:
    """One search.

    Args:
        sql: the named queries.
        read: runs a query with its parameters.
        where: the conditions.
    """

    def __init__(
        self,
        sql: Mapping[str, str],
        read: Callable[[str, dict[str, Any]], Awaitable[Sequence[Any]]],
        where: SqlFilter,
    ) -> None:
        self._sql = sql
        self._read = read
        self._where = where

    async def page_query(self, parameters: dict[str, Any], has_rows: bool) -> str:
        """Return the query for a page or only for its count, and add its further parameters."""
        names = await self._names_in_groups()
        phases = [_IN_FLIGHT]
        if names is None:
            phases += [_WAITING] * parameters["with_open"] + [_CLOSED] * parameters["with_closed"]
        ranges = [("transactions_phases", f"phase = {phase}") for phase in phases]
        for number, (group, name) in enumerate(names or ()):
            parameters[f"name_{number}"] = name
            ranges.append(("transactions_groups", f"{group} AND name = %(name_{number})s"))
        if len(ranges) == 1:
            # Vitess can count the rows of a sorted range across shards only within a union.
            ranges.append(("transactions_phases", "false"))
        union = " UNION ALL ".join(
            self._sql["find_in_range"].format(index=index, range=condition, **asdict(self._where))
            for index, condition in ranges
        )
        page = self._sql["find" if has_rows else "find_unsorted"]
        return page.format(source=f"({union}) AS found", index_condition="true", conditions="true")

    async def _names_in_groups(self) -> list[tuple[str, str]] | None:
        """Return the condition of each matching group with each name; None if they are too many."""
        if not self._where.parameters["ranges_max"]:
            return None
        found = await self._values("search_group", _SLICES)
        if found is None:
            return None
        groups = [f"search_group = {group:d}" for _, group in found]
        if name := self._where.parameters["name"]:
            return [(group, name) for group in groups]
        return await self._values("name", groups)

    async def _values(self, column: str, ranges: Sequence[str]) -> list[tuple[str, Any]] | None:
        """Return each range with each value of a column in it, if the value's group matches."""
        found: list[tuple[str, Any]] = []
        last: dict[int, Any] = dict.fromkeys(range(len(ranges)))
        for _ in range(_STEPS_MAX):
            if not last:
                return found
            if len(found) > self._where.parameters["ranges_max"]:
                break
            steps = [
                self._sql["find_next_value"].format(
                    number=number,
                    column=column,
                    range=ranges[number],
                    after="true" if value is None else f"{column} > %(last_{number})s",
                    **asdict(self._where),
                )
                for number, value in last.items()
            ]
            cursors = {f"last_{number}": value for number, value in last.items()}
            rows = await self._read(" UNION ALL ".join(steps), self._where.parameters | cursors)
            found += [(ranges[number], value) for number, value, matches in rows if matches]
            last = {number: value for number, value, _ in rows}
        return None

"""Follows a column of a derived table to the expressions that fill it, in sqlglot's tree.

A derived table is a subquery or a VALUES list in FROM, or a query of WITH.
"""

from collections.abc import Iterator
from typing import Any

from sqlglot import exp

# A node of sqlglot's tree, whose children have no static types.
type Node = Any


def origins_of(column: Node, queries: list[Node]) -> list[Node]:
    """Return a column's expression in each row of its derived table; none for another column.

    Args:
        column: a reference to the column.
        queries: the statements in whose FROM to look for it, from the innermost outwards.
    """
    owner = column.table.lower()
    for query in queries:
        sources = [one for one in _sources_of(query) if owner in ("", one.alias_or_name.lower())]
        for source in sources:
            if origins := _columns_of(source, column).get(column.name.lower()):
                return origins
        # The search stops, because a stored table may have this column and hide the outer ones.
        if sources:
            break
    return []


def values_of(row: Node) -> Iterator[Node]:
    """Yield the values of a row, up to a `*` after which a position does not show its column."""
    for value in row.expressions:
        if not value.is_star:
            yield value
            continue
        sources = _sources_of(row)
        columns = _columns_of(sources[0], value) if len(sources) == 1 else {}
        if not columns or any(len(origins) > 1 for origins in columns.values()):
            return
        yield from (origins[0] for origins in columns.values())


def rows_of(source: Node) -> Iterator[Node]:
    """Yield each row of VALUES, and each SELECT, whose `expressions` are the result of a query."""
    match source:
        case exp.Values():
            for row in source.expressions:
                # MySQL's `VALUES ROW(a, b)` looks like a row with a single call.
                match row.expressions:
                    case [exp.Anonymous() as call] if call.name.upper() == "ROW":
                        yield call
                    case _:
                        yield row
        case exp.Select():
            yield source
        case exp.SetOperation() | exp.Subquery() | exp.Lateral() | exp.CTE():
            yield from rows_of(source.this)
            yield from rows_of(source.expression)


def _sources_of(query: Node) -> list[Node]:
    """Return the tables and the derived tables that a SELECT or an UPDATE reads."""
    clauses = (
        clause
        for clause in query.find_all(exp.From, exp.Join)
        if clause.find_ancestor(exp.Select, exp.Update) is query
    )
    target = [query.this] if isinstance(query, exp.Update) else []
    return [*target, *(clause.this for clause in clauses)]


def _ctes_in_scope(node: Node) -> Iterator[Node]:
    """Yield the queries of WITH that a node can read, which excludes those after its own."""
    while parent := node.parent:
        if isinstance(parent, exp.With):
            yield from parent.expressions[: node.index]
        else:
            clauses = (each for each in parent.iter_expressions() if isinstance(each, exp.With))
            yield from (cte for each in clauses if each is not node for cte in each.expressions)
        node = parent


def _columns_of(source: Node, reader: Node) -> dict[str, list[Node]]:
    """Return the expressions of a derived table by column; none if it contains its reader."""
    names = source.alias_column_names
    if isinstance(source, exp.Table) and not source.db:
        ctes = _ctes_in_scope(source)
        source = next((cte for cte in ctes if cte.alias.lower() == source.name.lower()), source)
        names = names or source.alias_column_names
    if any(node is reader for node in source.walk()):
        return {}
    rows = [list(values_of(row)) for row in rows_of(source)]
    # PostgreSQL and SQLite call the unnamed columns of VALUES column1, column2 and so on.
    own_names = [
        value.alias_or_name if isinstance(value, exp.Alias | exp.Column) else f"column{number}"
        for number, value in enumerate(rows[0] if rows else (), 1)
    ]
    return {
        name.lower(): [row[position] for row in rows if position < len(row)]
        for position, name in enumerate([*names, *own_names[len(names) :]])
    }

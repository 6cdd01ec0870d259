"""Compares the statements of an action with their columns, once in each database.

A database rounds an amount, cuts a value and matches an xid in another case without an error. A
Cancel then returns another amount than its Try has taken, or changes the rows of another order.
"""

import logging
import math
from collections.abc import Callable, Iterator, Mapping
from decimal import Decimal
from typing import TYPE_CHECKING, NamedTuple, cast

from trypact._database.columns import (
    Column,
    TableDefinition,
    alters_unfit_values,
    is_session_in_utc,
    read_table,
)
from trypact.call import Call, IncomingCall
from trypact.enums import Operation
from trypact.fence.fence import Fence
from trypact.participant.sql.expressions import (
    ARITHMETIC,
    CONDITIONS,
    EQUALITIES,
    Assignment,
    Expression,
    Form,
    ParsedStatement,
    TableName,
    pairs_of,
)

if TYPE_CHECKING:
    from trypact._database.adapters.guard import SqlConnection
    from trypact.fence.sql.fence import SqlFence

logger = logging.getLogger("trypact.participant")

_IDS = ("xid", "branch_id")
_LAX_MODE = (
    "the session's sql_mode is not strict, so the database would cut a value that does not fit its "
    "column; allowed: STRICT_TRANS_TABLES in the sql_mode of the server, or of the connections, as "
    "with ?sql_mode=STRICT_TRANS_TABLES in the URL"
)
_ROUNDING = ("ROUND", "TRUNC", "TRUNCATE")
_WHOLE = ("FLOOR", "CEIL", "SIGN", "COUNT", "LENGTH", "DIV")


class CheckedStatement(NamedTuple):
    """A statement, and the decimal places that its parameters declare."""

    parsed: ParsedStatement
    places: Mapping[str, int]
    # Receives the name and the catalog of a database, and returns a further problem or "".
    fit: Callable[[str, "Catalog"], str]


class Catalog:
    """What one database shows of the tables of some statements."""

    def __init__(self, connection: "SqlConnection", statements: list[ParsedStatement]) -> None:
        self.dialect = dialect = connection.dialect.name
        self.is_lax = alters_unfit_values(connection.send, dialect)
        self.is_in_utc = is_session_in_utc(connection.send, dialect)
        self.tables: dict[TableName, TableDefinition | None] = {}
        for table in {table for one in statements for table in one.tables}:
            schema = dict(connection.schemas).get(table.schema, table.schema)
            name = [schema, table.name] if schema else [table.name]
            self.tables[table] = read_table(connection.send, dialect, name)
        # A migration may create a table after the service has started.
        self.is_complete = all(self.tables[name] for one in statements for name in one.tables[:1])

    def column(self, name: Expression, position: int = 0) -> tuple[TableName, Column] | None:
        """Return the column of a name with its table; None for any other expression."""
        for table in name.tables:
            if definition := self.tables[table]:
                names = [name.text] if name.text else list(definition.columns)[position:]
                if names and names[0] in definition.columns:
                    return table, definition.columns[names[0]]
        return None


class ColumnChecks:
    """The checks of one action."""

    def __init__(self, action: str, statements: Mapping[Operation, CheckedStatement]) -> None:
        self._action = action
        self._statements = statements
        # By the name of a database, unless the statements do not fit it.
        self._catalogs: dict[str, Catalog] = {}
        self._inexact_ids: dict[str, dict[str, str]] = {}
        self._passed: dict[str, Fence] = {}

    def problem(self, database: str, fence: Fence) -> str:
        """Return why the action must not run in a database, or "". Raises FenceUnavailable.

        Only a success is remembered, so that the action runs as soon as its column is repaired.
        """
        if self._passed.get(database) is fence:
            return ""
        parsed = [one.parsed for one in self._statements.values()]
        catalog = cast("SqlFence[object]", fence).read(lambda sql: Catalog(sql, parsed))
        if problem := self._first_problem(catalog, {}):
            return problem
        for one in self._statements.values():
            if problem := one.fit(database, catalog):
                return f"{self._action}: {problem}"
        self._catalogs[database] = catalog
        inexact = {name: why for one in parsed for name, why in inexact_ids(one, catalog).items()}
        if inexact != self._inexact_ids.get(database, {}):
            for why in inexact.values():
                logger.warning("%s fails for an id with a capital letter: %s", self._action, why)
        self._inexact_ids[database] = inexact
        if catalog.is_complete:
            self._passed[database] = fence
        return ""

    def call_problem(self, call: IncomingCall, fence: Fence) -> str:
        """Return why a call must not run, or "". Raises FenceUnavailable."""
        if id_problem(call, self._inexact_ids.get(call.database, {})):
            # A migration may have repaired the column since the last check.
            self._passed.pop(call.database, None)
        problem = self.problem(call.database, fence)
        return problem or id_problem(call, self._inexact_ids[call.database])

    def catalog(self, database: str) -> Catalog | None:
        """Return what a database has shown when the action passed its check there."""
        return self._catalogs.get(database)

    def result_problem(self, database: str, places: Mapping[str, int]) -> str:
        """Do the same with the places of a Try's result, whose type only its value shows."""
        catalog = self._catalogs.get(database)
        return self._first_problem(catalog, places) if catalog else ""

    def _first_problem(self, catalog: Catalog, places: Mapping[str, int]) -> str:
        for operation, (parsed, declared, _) in self._statements.items():
            if problem := column_problem(parsed, {**places, **declared}, catalog):
                return f"{self._action} {operation}: {problem}"
        return ""


def column_problem(statement: ParsedStatement, places: Mapping[str, int], catalog: Catalog) -> str:
    """Return why a database would alter a statement's values, or ""."""
    if catalog.is_lax:
        return _LAX_MODE
    problems = (_Amounts(places, catalog).problem(one) for one in statement.assignments)
    return next(filter(None, problems), "")


def inexact_ids(statement: ParsedStatement, catalog: Catalog) -> dict[str, str]:
    """Return the reason and the remedy for each id that is compared with a column without case."""
    return {
        name: (
            f"the column {table.name}.{column.name} ignores case, so :{name} would also find the "
            "rows of another id; allowed: ids in lower case, or a column that compares exactly"
        )
        + (column.exact_case_sql and f", after {column.exact_case_sql}")
        for name, (table, column) in _columns_of_ids(statement, catalog)
        if column.ignores_case
    }


def id_problem(call: Call[object] | IncomingCall, inexact: Mapping[str, str]) -> str:
    """Return why a new branch must not run, given the result of `inexact_ids`; or "".

    Two ids in lower case differ in any collation, so a column that ignores case is safe for them.
    """
    if call.operation in (Operation.CONFIRM, Operation.CANCEL):
        return ""
    for name, problem in inexact.items():
        value: str = getattr(call, name)
        if value != value.lower():
            return f"{call.action} {call.operation}: {problem}"
    return ""


def _columns_of_ids(
    statement: ParsedStatement, catalog: Catalog
) -> Iterator[tuple[str, tuple[TableName, Column]]]:
    """Yield the columns that the statement or a unique key compares with an id of the call."""
    for column, value, position in statement.assignments:
        if found := catalog.column(column, position):
            table = catalog.tables[found[0]]
            if table and any(found[1].name.lower() in key for key in table.unique_keys):
                yield from ((name, found) for name in value.parameters() if name in _IDS)
    for left, right in _equations(statement):
        for name in (name for name in right.parameters() if name in _IDS):
            yield from ((name, found) for found in map(catalog.column, left.parts()) if found)


def _equations(statement: ParsedStatement) -> Iterator[tuple[Expression, Expression]]:
    """Yield the sides of each comparison in both orders, unless it sets a collation itself."""
    for part in (part for each in statement.expressions() for part in each.parts()):
        if part.form is Form.OPERATOR and part.text in EQUALITIES:
            for left, right in pairs_of(*part.arguments):
                words = [each.text.lower() for side in (left, right) for each in side.parts()]
                # The comparisons of a subquery are parts of their own.
                if "binary" not in words and not any(word.endswith("_bin") for word in words):
                    yield _value_of(left), _value_of(right)
                    yield _value_of(right), _value_of(left)


def _value_of(expression: Expression) -> Expression:
    """Return an expression without the conditions of its subqueries."""
    arguments = expression.arguments[: 1 if expression.text == "SELECT" else None]
    return expression._replace(arguments=tuple(map(_value_of, arguments)))


class _Amounts:
    """Computes how many decimal places the values of a statement can have."""

    def __init__(self, places: Mapping[str, int], catalog: Catalog) -> None:
        self._places = places
        self._catalog = catalog

    def problem(self, assignment: Assignment) -> str:
        """Return why a column would round the value that it is given, or ""."""
        found = self._catalog.column(assignment.column, assignment.position)
        if found is None:
            return ""
        table, column = found
        value = _value_of(assignment.value)
        if value.text in _ROUNDING and value.arguments and self._adds_to(found, value.arguments[0]):
            # A rounded sum differs with the sign of its term, just as if the column had rounded it.
            value = value.arguments[0]
        places = self._of(value)
        subject = f"the column {table.name}.{column.name} is {column.type}"
        # In `COALESCE(:price, price)`, the old value is only an alternative to the new one.
        computed = (part for part in value.parts() if part.text in ARITHMETIC)
        adds_up = any(found in map(self._catalog.column, part.parts()) for part in computed)
        fractions = [name for name in value.parameters() if self._places.get(name)]
        if column.has_inexact_sums and adds_up and fractions and places > 0:
            return (
                f"{subject}, in which sums with :{fractions[0]} are not exact; allowed: a DECIMAL "
                f"column with {self._places[fractions[0]]} places"
            )
        # A quotient that is only stored, such as an average, is meant to be rounded.
        is_amount = adds_up or (fractions and math.isfinite(places))
        if column.scale is None or places <= column.scale or not is_amount:
            return ""
        widest = max(fractions, key=self._places.__getitem__, default="")
        if self._places.get(widest) == places:
            return (
                f"{subject}, and would round :{widest}, which declares {places} decimal places; "
                f"allowed: {column.scale} places, or a column with {places}"
            )
        return (
            f"{subject}, and would round its computed value, perhaps differently in a Try and its "
            f"Cancel; allowed: ROUND(..., {column.scale}) around the product or the quotient"
        )

    def _adds_to(self, column: tuple[TableName, Column], value: Expression) -> bool:
        """Whether a value is a sum or a difference that has this column as a term."""
        return value.text in ("+", "-") and any(
            self._catalog.column(term) == column or self._adds_to(column, term)
            for term in value.arguments
        )

    def _of_factor(self, factor: Expression) -> float:
        """Do the same as `_of`. A column without a scale, such as a rate, can have any places."""
        found = self._catalog.column(factor)
        is_number = found and (found[1].is_float or found[1].type == "numeric")
        return math.inf if found and is_number and found[1].scale is None else self._of(factor)

    def _of(self, expression: Expression) -> float:
        """Return the places of a value; they are negative for a number such as 100."""
        text = expression.text
        arguments = expression.arguments
        match expression.form:
            case Form.PARAMETER:
                return self._places.get(text, 0)
            case Form.NUMBER:
                return -int(Decimal(text).normalize().as_tuple().exponent)
            case Form.NAME:
                found = self._catalog.column(expression)
                return (found[1].scale or 0) if found else 0
        if text in CONDITIONS or text in _WHOLE or text == "VALUES" or not arguments:
            return 0
        if text == "-" and arguments[0] == Expression(Form.OTHER):  # a sign
            return self._of(arguments[1])
        if text == "*":
            return self._of_factor(arguments[0]) + self._of_factor(arguments[1])
        if text == "/":
            return self._of_quotient(*arguments)
        if text in _ROUNDING:
            return min(self._of(arguments[0]), _number(arguments[1:]))
        if text == "CAST":
            return min(self._of(arguments[0]), _scale_of_type(arguments[1]))
        return max(map(self._of, arguments))

    def _of_quotient(self, dividend: Expression, divisor: Expression) -> float:
        places = self._of(dividend)
        has_fraction = places > 0 or self._of(divisor) > 0
        is_decimal = any(
            "." in part.text or part.text == "CAST"
            for side in (dividend, divisor)
            for part in side.parts()
        )
        # The other databases divide integers without a fraction.
        if not (has_fraction or is_decimal or self._catalog.dialect in ("mysql", "mariadb")):
            return 0
        is_power_of_ten = divisor.form is Form.NUMBER and divisor.text.strip("0.") == "1"
        return places - self._of(divisor) if is_power_of_ten else math.inf


def _number(arguments: tuple[Expression, ...]) -> int:
    """Return the first argument if it is a whole number, and otherwise 0."""
    return int(arguments[0].text) if arguments and arguments[0].text.isdigit() else 0


def _scale_of_type(type_: Expression) -> float:
    if type_.form is Form.CALL:
        return _number(type_.arguments[1:]) if type_.text == "DECIMAL" else math.inf
    is_integer = any("int" in part.text or "signed" in part.text for part in type_.parts())
    return 0 if is_integer else math.inf

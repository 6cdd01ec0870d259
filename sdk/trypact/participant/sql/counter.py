"""Generates the statements of a counter, and finds the cause when one of them matches no row.

Each statement has its rules in its WHERE clause, so that a call that succeeds costs one statement.
A column that decreases must have the amount. A column that increases must be at most `:ceiling`,
which is the largest number of its type minus the amount. So no database gets to overflow a column,
which SQLite would turn into a float.
"""

import re
from collections.abc import Mapping, Sequence
from decimal import Decimal
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import sqlalchemy as sa

from trypact.call import Call
from trypact.enums import Kind, Operation
from trypact.errors import Refuse, RetryLater
from trypact.fence.fence import Fence
from trypact.fence.store import LoneStatement
from trypact.participant.sql.attribute_types import parameter_types
from trypact.participant.sql.checks import Catalog
from trypact.participant.sql.counter_columns import (
    EXACT,
    CounterColumns,
    Number,
    RequestFields,
    plain_value,
    request_fields,
    require_unambiguous,
)
from trypact.participant.sql.counter_declaration import Declaration
from trypact.participant.sql.expressions import (
    Expression,
    Form,
    ParsedStatement,
    TableName,
)
from trypact.participant.sql.statement import (
    Statement,
    StatementRun,
    UnprovenRefusal,
    backend_named,
    declared_reason,
)
from trypact.payload.places import Annotation, decimal_places

if TYPE_CHECKING:
    from trypact._database.adapters.guard import SqlConnection
    from trypact._database.compiled import Schemas
    from trypact._database.dialects import Backend

# The codes of refusals. A counter can have its own instead of the first two.
INSUFFICIENT = "insufficient"
NOT_FOUND = "not_found"
INVALID_AMOUNT = "invalid_amount"
OVERFLOW = "overflow"

_CEILING = "ceiling"
# The fields whose name can be that of their parameter, because it has no other meaning there.
_PLAIN_FIELD = re.compile(rf"(?a)(?!(xid|branch_id|{_CEILING})$|try_|trypact_|field_)[a-zA-Z]\w*")
_FIRST_OPERATIONS = (Operation.TRY, Operation.DELIVER)


class Change(NamedTuple):
    """The columns that an operation changes by the amount."""

    decreases: str | None = None
    increases: str | None = None
    # Whether the operation only checks that the change is possible.
    is_check: bool = False


_NO_CHANGE = Change()


class Counter:
    """The handler that `counter.take` and `counter.add` return."""

    def __init__(
        self,
        declared: Declaration,
        *,
        takes: bool,
        refuse: str | tuple[str, str] | None,
        missing: str | tuple[str, str] | None,
    ) -> None:
        self.declared = declared
        self.refuse = declared_reason("refuse", refuse) or (INSUFFICIENT if takes else None)
        self.missing = declared_reason("missing", missing)
        self._takes = takes
        column = declared.column
        reserved = declared.reserved
        if takes:
            self._changes = {
                Operation.TRY: Change(decreases=column, increases=reserved),
                Operation.CONFIRM: Change(decreases=reserved),
                Operation.CANCEL: Change(decreases=reserved, increases=column),
            }
        else:
            self._changes = {
                Operation.TRY: Change(increases=column, is_check=True),
                Operation.CONFIRM: Change(increases=column),
                Operation.CANCEL: _NO_CHANGE,
                Operation.DELIVER: Change(increases=column),
            }

    @property
    def sql(self) -> dict[str, str]:
        """The statement of each operation that has one: "try", "confirm", "cancel" or "deliver".

        Each database receives it with its own quotes. `:ceiling` is the largest number that the
        column can hold, minus the amount.
        """
        return {
            str(operation): _in_one_line(_sql(self.declared, change))
            for operation, change in self._changes.items()
            if change != _NO_CHANGE
        }

    def statements(
        self, action: str, kind: Kind, *, compensation: bool
    ) -> dict[Operation, "CounterStatement"]:
        """Return the handlers of one action. Raises TypeError for a kind that would be unsafe."""
        if problem := self._kind_problem(kind, compensation):
            raise TypeError(f"{action}: {problem}")
        operations = {
            Kind.TCC: (Operation.TRY, Operation.CONFIRM, Operation.CANCEL),
            Kind.SAGA: (Operation.TRY, Operation.CANCEL),
            Kind.MESSAGE: (Operation.DELIVER,),
        }[kind]
        return {each: CounterStatement(self, self._changes[each]) for each in operations}

    def _kind_problem(self, kind: Kind, compensation: bool) -> str:
        if self._takes and kind in (Kind.MESSAGE, Kind.NOTICE):
            return (
                f"a {kind} arrives after the decision, when a counter can no longer refuse to take "
                "an amount; allowed: a tcc or saga action"
            )
        if self._takes and not compensation:
            return (
                "without a compensation, a cancelled transaction would keep the amount; allowed: "
                "no compensation=False, or a statement if you intend that"
            )
        if kind is Kind.SAGA and self.declared.reserved:
            return (
                "a saga step has no Confirm, so the amount would stay reserved; "
                "allowed: a tcc action, or a counter without `reserved`"
            )
        if kind is Kind.SAGA and not self._takes:
            return (
                "a saga step would add the amount before the decision, so it could be spent before "
                "its Cancel; allowed: a tcc action, or a message, which can follow saga steps"
            )
        if kind is Kind.NOTICE:
            return "a notice can be given up, which would lose the amount; allowed: a message"
        return ""


class CounterStatement(Statement):
    """One operation of a counter in one action."""

    def __init__(self, counter: Counter, change: Change) -> None:
        declared = counter.declared
        super().__init__(_sql(declared, change), counter.refuse, declared.each, None, {})
        self._declared = declared
        self._missing = counter.missing
        self._change = change
        self._changes_nothing = change == _NO_CHANGE
        # The statement for people to read; "" if the operation has none.
        self.text = "" if self._changes_nothing else _in_one_line(self.sql)
        self._changed_columns = [name for name in (change.decreases, change.increases) if name]
        self._select_row = _select_row(declared)
        self._table_name = TableName(declared.schema, declared.table, declared.table.lower())
        self._amount = _parameter(declared.amount)
        # The parameter of each column of the key.
        self._key = {column: _parameter(field) for column, field in declared.key.items()}
        self._fields = RequestFields(0, {})
        # By the name of a database. The participant calls `fit` before the first call there.
        self._columns: dict[str, CounterColumns] = {}

    # ------------------------------------------------------------ checks

    def require_request(
        self, action: str, operation: Operation, request: Annotation, backend: "Backend"
    ) -> None:
        """Raise TypeError unless the request has the key and an exact amount."""
        try:
            self._fields = request_fields(self._declared, parameter_types(self.each, request))
            require_unambiguous(self._declared, request)
        except TypeError as error:
            raise TypeError(f"{action}: {error}") from None

    def require_translated(self, action: str, schemas: "Schemas") -> None:
        """Accept any `schema_translate_map`, because the statement is on a `Table`."""

    def _read(self, backend: "Backend") -> ParsedStatement:
        """Return its table and the comparisons of its key, whatever characters the names have."""
        tables = (self._table_name,)
        conditions = []
        for column, parameter in self._key.items():
            name = Expression(Form.NAME, column.lower(), (), tables)
            sides = name, Expression(Form.PARAMETER, parameter)
            conditions.append(Expression(Form.OPERATOR, "=", sides))
        return ParsedStatement(
            "SELECT" if self.sql.is_select else "UPDATE", list(tables), [], conditions
        )

    def fit(self, database: str, catalog: Catalog) -> str:
        """Keep the types of a database's columns; return why they do not fit, or ""."""
        table = catalog.tables[self._table_name]
        try:
            columns = CounterColumns(self._declared, self._fields, table, catalog.dialect)
        except ValueError as error:
            return str(error)
        self._columns[database] = columns
        self._row_key = tuple(self._key[column] for column in columns.lock_order)
        return ""

    def _read_key(self, connection: "SqlConnection") -> None:
        """Keep the order of locks that `fit` has set."""

    def _refit(self, database: str, connection: "SqlConnection") -> bool:
        """Return whether a migration has changed the limits of the columns."""
        before = self._columns[database].maxima
        self.fit(database, Catalog(connection, [self.parsed(connection.backend)]))
        return self._columns[database].maxima != before

    # ------------------------------------------------------------ calls

    def values(self, call: Call[object], backend: "Backend") -> list[dict[str, object]]:
        """Return the key of each execution. The amount has checks of its own, in `_bind`."""
        if self._changes_nothing:
            return []
        fields = [(self._key[column], field) for column, field in self._declared.key.items()]
        return [
            {name: plain_value(self.field(call, element, field)) for name, field in fields}
            for element in self.elements(call)
        ]

    def runs(
        self, call: Call[object], connection: "SqlConnection", *, is_shared: bool = False
    ) -> list[StatementRun]:
        """Return the executions for a call, in the order in which they lock their rows."""
        if self._changes_nothing:
            return []
        keys = super().runs(call, connection, is_shared=is_shared)
        runs = self._bind(call, keys)
        if self._too_large(call, runs) and self._refit(call.database, connection):
            runs = self._bind(call, keys)
        if run := self._too_large(call, runs):
            # A driver may be unable to send the amount.
            raise self.too_few_rows(call, run, 0, connection)
        return runs

    def lone(self, call: Call[object], fence: Fence) -> LoneStatement:
        """Return the only execution, without a reason, which needs a second statement."""
        if self._changes_nothing:
            return LoneStatement(self.sql, {}, "")
        (key,) = self.values(call, backend_named(fence.dialect))
        runs = self._bind(call, [StatementRun((), 0, key)])
        if self._too_large(call, runs):
            raise UnprovenRefusal(OVERFLOW)
        return LoneStatement(self.sql, runs[0].values, "")

    def _bind(self, call: Call[object], keys: Sequence[StatementRun]) -> list[StatementRun]:
        """Return the executions with all their parameters. Raises Refuse for invalid ones."""
        columns = self._columns[call.database]
        elements = list(self.elements(call))
        totals: dict[tuple[object, ...], Number] = {}
        runs = []
        for run in keys:
            values = self._bound_key(run, columns)
            amount = self._amount_of(call, elements[run.element], run)
            if self._change.is_check and self.each and amount <= max(columns.maxima.values()):
                # A check changes nothing, so it has to add up the lines of a row itself.
                row = tuple(_folded(values[self._key[c]], columns, c) for c in self._key)
                amount = totals[row] = _sum(totals.get(row, 0), amount)
            values[self._amount] = amount
            if increased := self._change.increases:
                maximum = columns.maxima[increased]
                values[_CEILING] = _difference(maximum, min(amount, maximum))
            runs.append(StatementRun(run.lock_order, run.element, values))
        return runs

    def _bound_key(self, run: StatementRun, columns: CounterColumns) -> dict[str, object]:
        values = {}
        for column, name in self._key.items():
            try:
                values[name] = columns.key[column].bound(run.values[name])
            except ValueError as error:
                raise self._invalid(run, f"{self._declared.key[column]} {error}") from None
        return values

    def _amount_of(self, call: Call[object], element: object, run: StatementRun) -> Number:
        name = self._declared.amount
        amount = self.field(call, element, name)
        places = self._fields.places
        if type(amount) is not int:
            if not (isinstance(amount, Decimal) and amount.is_finite()):
                raise self._invalid(run, f"{name} is not an exact number")
            if call.operation in _FIRST_OPERATIONS and decimal_places(amount) > places:
                raise self._invalid(run, f"{name} would be rounded; allowed: {places} places")
        if amount <= 0:
            where = self.element(run.element, run.values)
            raise Refuse(f"{INVALID_AMOUNT}{where}: {name} is not positive")
        # asyncpg sends no integer with more than 64 bits.
        return amount if amount < 2**63 else Decimal(amount)

    def _invalid(self, run: StatementRun, why: str) -> Refuse:
        return Refuse(f"invalid payload{self.element(run.element, {})}: {why}", failed=True)

    def _too_large(self, call: Call[object], runs: Sequence[StatementRun]) -> StatementRun | None:
        """Return the first execution whose amount exceeds the type of a column."""
        maxima = self._columns[call.database].maxima
        maximum = min(maxima[name] for name in self._changed_columns)
        return next((run for run in runs if _number(run.values[self._amount]) > maximum), None)

    # ------------------------------------------------------------ refusals

    def too_few_rows(
        self, call: Call[object], run: StatementRun, changed: int, connection: "SqlConnection"
    ) -> Refuse:
        """Read the row, and return the refusal for the rule that it breaks."""
        declared = self._declared
        where = self.element(run.element, run.values)
        is_try = call.operation is Operation.TRY
        key = ", ".join(f"{column}={run.values[name]}" for column, name in self._key.items())
        rows = connection.execute(self._select_row, run.values).rows
        if not rows:
            if self._missing and is_try:
                return Refuse(self._missing + where)
            code = Refuse(self._missing or NOT_FOUND).code or NOT_FOUND
            return Refuse(f"{code}{where}: {declared.table} has no row with {key}")
        row = dict(zip(declared.counters, rows[0], strict=True))
        amount = _number(run.values[self._amount])
        decreased, increased, _ = self._change
        is_short = decreased is not None and row[decreased] < amount
        is_full = increased is not None and not is_short and self._is_full(call, run, row)
        if is_full and self._refit(call.database, connection):
            raise RetryLater(0.0, f"the type of {declared.table}.{increased} has changed")
        # Otherwise the row has changed since the statement, perhaps for a call of the same group.
        refusal = Refuse if is_short or is_full else UnprovenRefusal
        if is_full:
            column = f"{declared.table}.{increased}"
            return refusal(f"{OVERFLOW}{where}: {column} cannot hold the sum for {key}")
        if decreased is None:
            why = "a policy or a trigger may prevent that"
            return refusal(f"the row of {declared.table} with {key} was not changed{where}; {why}")
        if is_try:
            return refusal(self.refusal(call) + where)
        column = f"{declared.table}.{decreased}"
        return refusal(f"{INSUFFICIENT}{where}: {column} is less than the amount for {key}")

    def _is_full(self, call: Call[object], run: StatementRun, row: Mapping[str, Number]) -> bool:
        increased = self._change.increases or ""
        is_above = row[increased] > _number(run.values[_CEILING])
        return is_above or self._too_large(call, [run]) is not None


def _number(value: object) -> Number:
    return cast("Number", value)


def _sum(left: Number, right: Number) -> Number:
    return left + right if type(left) is type(right) is int else EXACT.add(left, right)


def _difference(left: Number, right: Number) -> Number:
    return left - right if type(left) is type(right) is int else EXACT.subtract(left, right)


def _folded(value: object, columns: CounterColumns, name: str) -> object:
    """Return a value that is equal for the keys that a column takes for equal."""
    ignores_case = columns.key[name].column.ignores_case
    return value.casefold() if ignores_case and isinstance(value, str) else value


# ---------------------------------------------------------------- SQL


def _in_one_line(sql: sa.ClauseElement) -> str:
    return str(sql).replace(" \n", " ")


def _parameter(field: str) -> str:
    return field if _PLAIN_FIELD.fullmatch(field) else f"field_{field.encode().hex()}"


def _table(declared: Declaration) -> tuple[sa.Table, dict[str, sa.Column[object]]]:
    """Return a table with quoted names, and its columns by their names."""
    names = [*declared.key, *declared.counters]
    if declared.version:
        names.append(declared.version)
    # SQLAlchemy reserves the key of a column for a parameter, and no field's parameter has a space.
    columns: dict[str, sa.Column[object]] = {
        name: sa.Column(name, key=f"column {number}", quote=True)
        for number, name in enumerate(names)
    }
    schema = declared.schema and sa.quoted_name(declared.schema, quote=True)
    table = sa.Table(declared.table, sa.MetaData(), *columns.values(), schema=schema, quote=True)
    return table, columns


def _of_key(
    declared: Declaration, columns: Mapping[str, sa.Column[object]]
) -> list[sa.ColumnElement[bool]]:
    return [columns[name] == sa.bindparam(_parameter(f)) for name, f in declared.key.items()]


def _select_row(declared: Declaration) -> sa.Executable:
    _, columns = _table(declared)
    counters = [columns[name] for name in declared.counters]
    return sa.select(*counters).where(*_of_key(declared, columns))


def _sql(declared: Declaration, change: Change) -> "sa.Update | sa.Select[Any]":
    """Return the statement of an operation, which matches one row if the operation succeeds."""
    one = sa.select(sa.literal_column("1", sa.Integer))
    if change == _NO_CHANGE:
        return one
    table, columns = _table(declared)
    amount: sa.BindParameter[object] = sa.bindparam(_parameter(declared.amount))
    conditions = _of_key(declared, columns)
    assignments = {}
    if change.decreases:
        column = columns[change.decreases]
        conditions.append(column >= amount)
        assignments[column] = column - amount
    if change.increases:
        column = columns[change.increases]
        conditions.append(column <= sa.bindparam(_CEILING))
        assignments[column] = column + amount
    if change.is_check:
        return one.where(*conditions)
    if declared.version:
        assignments[columns[declared.version]] = columns[declared.version] + sa.literal_column("1")
    return table.update().where(*conditions).values(assignments)

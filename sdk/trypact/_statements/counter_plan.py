"""The plan of a counter: the values of its statements, and the cause when one matches no row."""

from collections.abc import Iterator, Mapping, Sequence
from decimal import Decimal
from typing import NamedTuple, cast

from trypact._call import Call, readable_data
from trypact._database.connection import SqlConnection
from trypact._database.errors import driver_message, error_code, is_rejection, is_violation
from trypact._database.queries import Result
from trypact._diagnostics.masked_errors import secrets_in
from trypact._enums import Operation
from trypact._statements.counter_columns import EXACT, CounterColumns, Number, plain_value
from trypact._statements.counter_declaration import CounterDeclaration, Meaning
from trypact._statements.counter_sql import CEILING, NO_CHANGE, Change, CounterSql
from trypact._statements.execution import (
    AFTER_TRY,
    Execution,
    Plan,
    Run,
    UnprovenRefusal,
    lock_order,
)
from trypact._statements.fields import (
    element_field,
    element_label,
    elements_of,
    invalid_payload,
)
from trypact._statements.problems import REJECTED, FirstWarnings
from trypact.errors import Refuse
from trypact.payload._places import decimal_places

# The codes of refusals. A counter can have its own instead of the first two.
INSUFFICIENT = "insufficient"
NOT_FOUND = "not_found"
INELIGIBLE = "ineligible"
INVALID_AMOUNT = "invalid_amount"
NULL_AMOUNT = "null_amount"
OVERFLOW = "overflow"


class Line(NamedTuple):
    """The change that a request asks for in one row."""

    # The position in the list of `each`.
    element: int
    # By the names of the columns.
    key: Mapping[str, object]
    amount: Number


def lines_of(declared: CounterDeclaration, request: object) -> list[Line]:
    """Return the lines whose amount is not 0. Raises Refuse for an invalid request."""
    each = declared.each
    lines = []
    for index, element in enumerate(elements_of(request, each)):
        amount = element_field(request, each, element, declared.amount)
        if not (type(amount) is int or (isinstance(amount, Decimal) and amount.is_finite())):
            raise invalid_payload(each, index, f"{declared.amount} is not an exact number")
        if amount:
            key = {
                column: plain_value(element_field(request, each, element, field))
                for column, field in declared.key.items()
            }
            lines.append(Line(index, key, amount))
    return lines


class CounterPlan(Plan):
    """One operation of a counter in one database.

    Args:
        sql: the statements of the counter.
        operation: selects one of them.
        columns: of the counter in that database.
        warnings: those of the counter's action.
    """

    def __init__(
        self,
        sql: CounterSql,
        operation: Operation,
        columns: CounterColumns,
        warnings: FirstWarnings,
    ) -> None:
        self._sql = sql
        self._declared = sql.declared
        self._operation = operation
        self._change = sql.changes[operation]
        self._statement = sql.statements[operation]
        self.catalog = columns.catalog
        self._columns = columns
        self._warnings = warnings
        self._fixed = {sql.where[name]: value for name, value in columns.fixed_values.items()}
        changed = filter(None, (*self._change.decreases, self._change.increases))
        self._amount_max = min((columns.maxima[name] for name in changed), default=0)
        self._has_trial = may_need_trial(sql, operation) and columns.are_guarded

    # ------------------------------------------------------------ values

    def execution(
        self, call: Call[object], lines: Sequence[Line], connection: SqlConnection
    ) -> Execution:
        """Return the execution for the lines of a call. Raises Refuse for invalid ones."""
        execution = Execution.in_lock_order(self, call, self._runs(lines, connection))
        for run in execution.runs:
            if self._is_too_large(run):
                # A driver may be unable to send the amount.
                raise self._refusal_for_row(run, connection)
        return execution

    def only_run(self, lines: Sequence[Line]) -> Run | None:
        """Return the run of a call that needs exactly one statement."""
        if self._change == NO_CHANGE:
            return Run((), 0, self._statement, {})
        if len(lines) != 1 or self._has_trial or lines[0].amount > self._amount_max:
            return None
        key = self._bound_key(lines[0], None)
        self._check_amount(lines[0], key)
        return Run((), 0, self._statement, self._values(self._change, key, lines[0].amount))

    def _runs(self, lines: Sequence[Line], connection: SqlConnection) -> Iterator[Run]:
        columns = self._columns
        # A check or a trial leaves no change, so it needs the sum of its row's lines so far.
        sums: dict[tuple[object, ...], Number] = {}
        needs_sums = len(lines) > 1 and (self._change.is_check or self._has_trial)
        for line in lines:
            key = self._bound_key(line, connection)
            self._check_amount(line, key)
            in_order = [line.key[name] for name in columns.lock_order]
            order = lock_order(self._declared.table_name.alias, in_order, columns.backend)
            total = line.amount
            if needs_sums and total <= self._amount_max:
                row = tuple(columns.key[name].folded(key[self._sql.key[name]]) for name in line.key)
                total = sums[row] = _sum(sums.get(row, 0), total)
            values = self._values(
                self._change, key, total if self._change.is_check else line.amount
            )
            yield Run(order, line.element, self._statement, values)
            if self._has_trial:
                confirm = self._sql.statements[Operation.CONFIRM]
                values = self._values(self._sql.changes[Operation.CONFIRM], key, total)
                yield Run(order, line.element, confirm, values, is_trial=True)

    def _bound_key(self, line: Line, connection: SqlConnection | None) -> dict[str, object]:
        values = {}
        for column, value in line.key.items():
            try:
                if self._operation not in AFTER_TRY:
                    self._columns.check_key(column, value, connection)
                values[self._sql.key[column]] = self._columns.bound_key(column, value, connection)
            except ValueError as error:
                why = f"{self._declared.key[column]} {error}"
                raise invalid_payload(self._declared.each, line.element, why) from None
        return values

    def _check_amount(self, line: Line, key: Mapping[str, object]) -> None:
        name = self._declared.amount
        # Confirm and Cancel may have other `Places` than their Try, so only the columns limit them.
        places = self._columns.scale if self._operation in AFTER_TRY else self._columns.places
        amount = line.amount
        if isinstance(amount, Decimal) and decimal_places(amount) > places:
            why = f"{name} would be rounded; use at most {places} decimal places"
            raise invalid_payload(self._declared.each, line.element, why)
        if amount < 0:
            raise Refuse(f"{INVALID_AMOUNT}{self._label(line.element, key)}: {name} is negative")

    def _values(
        self, change: Change, key: Mapping[str, object], amount: Number
    ) -> dict[str, object]:
        # asyncpg sends no integer with more than 64 bits.
        amount = amount if amount < 2**63 else Decimal(amount)
        values = {**key, **self._fixed, self._sql.amount: amount}
        if change.increases:
            maximum = self._columns.maxima[change.increases]
            values[CEILING] = _difference(maximum, min(amount, maximum))
        return values

    def _is_too_large(self, run: Run) -> bool:
        """Whether the amount exceeds the type of a column that the operation changes."""
        return _number(run.values[self._sql.amount]) > self._amount_max

    # ------------------------------------------------------------ refusals

    def accepts(self, result: Result) -> bool:
        return result.changed == 1

    def refusal(
        self, call: Call[object], run: Run, result: Result, connection: SqlConnection
    ) -> Refuse:
        if result.changed < 1:
            return self._refusal_for_row(run, connection)
        # A migration has removed the unique key, or another table inherits from this one.
        why = f"{result.changed} rows have {self._key_of(run)}; the key must be unique"
        return Refuse(f"{call.action} {call.operation}: {why}", failed=True)

    def refusal_for_error(
        self, call: Call[object], run: Run | None, error: Exception
    ) -> Refuse | None:
        if not is_rejection(error):
            return None
        message = (
            "%s try of %s is refused by the database; further such refusals are not logged: %s"
        )
        why = secrets_in(readable_data(call)).mask(driver_message(error))
        self._warnings.warn(error_code(error), message, call.action, call.xid, why)
        label = self._label(run.element, run.values) if run else ""
        if is_violation(error) and self._declared.meaning is not Meaning.ADD:
            return Refuse((self._declared.refuse or INSUFFICIENT) + label)
        return Refuse(f"{REJECTED}{label}: a rule of the database does not allow the change")

    def _refusal_for_row(self, run: Run, connection: SqlConnection) -> Refuse:
        """Read the row, and return the refusal for the rule that it breaks."""
        declared = self._declared
        rows = connection.execute(self._sql.select_row, run.values).rows
        if not rows:
            code = Refuse(declared.missing or NOT_FOUND).code or NOT_FOUND
            return Refuse(self._reason(run, code, "there is no row", declared.missing))
        row = dict(zip((*declared.counters, *declared.where), rows[0], strict=True))
        for name in declared.where if self._operation is Operation.TRY else ():
            if not row[name]:
                return Refuse(self._reason(run, INELIGIBLE, f"{name} does not allow the change"))
        change = self._sql.changes[Operation.CONFIRM] if run.is_trial else self._change
        if reason := self._broken_rule(run, change, row):
            return Refuse(reason)
        # The row has changed since the statement, perhaps for a call of the same batch.
        if self._operation is Operation.TRY and change.writes and not run.is_trial:
            label = self._label(run.element, run.values)
            return UnprovenRefusal((declared.refuse or INSUFFICIENT) + label)
        why = "a policy or a trigger may have prevented the change"
        return UnprovenRefusal(self._reason(run, REJECTED, why))

    def _broken_rule(self, run: Run, change: Change, row: Mapping[str, Number]) -> str:
        """Return the reason why the numbers of a row do not allow a change, or ""."""
        declared = self._declared
        amount = _number(run.values[self._sql.amount])
        column = declared.column
        is_read = change.needs_unreserved or column in (*change.decreases, change.increases)
        if is_read and row.get(column) is None:
            return self._reason(run, NULL_AMOUNT, f"{column} is NULL")
        available = {name: row[name] for name in change.decreases}
        if change.needs_unreserved:
            total, reserved = (row[name] for name in declared.counters)
            available[column] = _difference(total, max(reserved, 0))
        for name, number in available.items():
            if number < amount:
                why = f"{name} is less than the amount"
                return self._reason(run, INSUFFICIENT, why, declared.refuse or INSUFFICIENT)
        increased = change.increases
        if increased and increased == declared.reserved and row[increased] < 0:
            return self._reason(run, INELIGIBLE, f"{increased} is negative")
        if increased and (row[increased] > _number(run.values[CEILING]) or self._is_too_large(run)):
            return self._reason(run, OVERFLOW, f"{increased} cannot hold the sum")
        return ""

    def _reason(self, run: Run, code: str, why: str, of_try: str | None = None) -> str:
        """Name the table only after the decision, because a buyer may see the reason of a Try."""
        label = self._label(run.element, run.values)
        reason = f"{code}{label}: {why} for {self._key_of(run)}"
        if self._operation is Operation.TRY:
            return of_try + label if of_try else reason
        return f"{reason} in {self._declared.table}"

    def _key_of(self, run: Run) -> str:
        return ", ".join(f"{column}={run.values[name]}" for column, name in self._sql.key.items())

    def _label(self, element: int, values: Mapping[str, object]) -> str:
        fields = self._declared.key
        key = {fields[name]: values[self._sql.key[name]] for name in self._columns.lock_order}
        return element_label(self._declared.each, element, key)


def may_need_trial(sql: CounterSql, operation: Operation) -> bool:
    """Whether an operation is a Try that leaves the change of the column to its Confirm.

    A rule of the database would then reject that change only after the decision.
    """
    is_deferred = sql.declared.meaning in (Meaning.ADD, Meaning.TOTAL)
    return is_deferred and operation is Operation.TRY and Operation.CONFIRM in sql.changes


def _number(value: object) -> Number:
    return cast("Number", value)


def _sum(left: Number, right: Number) -> Number:
    return left + right if type(left) is type(right) is int else EXACT.add(left, right)


def _difference(left: Number, right: Number) -> Number:
    return left - right if type(left) is type(right) is int else EXACT.subtract(left, right)

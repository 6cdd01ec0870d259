"""The plan of a statement: the values that a database receives, and the meaning of its answer."""

from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from decimal import Decimal
from enum import Enum

from trypact._call import Call
from trypact._database.connection import SqlConnection
from trypact._database.errors import constraint_name, is_violation
from trypact._database.queries import Result
from trypact._shared.protocol.text import shorten
from trypact._statements.catalog import Catalog
from trypact._statements.checks import inexact_ids
from trypact._statements.execution import (
    AFTER_TRY,
    Execution,
    Plan,
    Returned,
    Run,
    lock_order,
    require_columns,
)
from trypact._statements.expressions import ParsedStatement
from trypact._statements.fields import (
    element_field,
    element_label,
    elements_of,
    invalid_payload,
    read_field,
)
from trypact._statements.key_parameters import row_key
from trypact._statements.null_operands import null_operands
from trypact._statements.problems import REJECTED, FirstWarnings
from trypact._statements.statement_declaration import (
    OF_CALL,
    TRY_PREFIX,
    Parameter,
    StatementDeclaration,
)
from trypact._statements.statement_types import declared_places, places_remedy
from trypact._statements.values import ColumnValues
from trypact.errors import PayloadError, Refuse
from trypact.fence._store import LoneStatement
from trypact.payload._places import decimal_places


class UnfitValue(Refuse):
    """The failure for a value that does not fit its column, as the plan's catalog has shown it."""


class StatementPlan(Plan):
    """A statement in one database.

    Args:
        declared: the statement.
        parsed: its facts in the database's dialect.
        catalog: has its tables.
        warnings: those of its action.
    """

    def __init__(
        self,
        declared: StatementDeclaration,
        parsed: ParsedStatement,
        catalog: Catalog,
        warnings: FirstWarnings,
    ) -> None:
        self.declared = declared
        self.parsed = parsed
        self.catalog = catalog
        self.reads_clock = parsed.reads_clock
        self.reads_other_rows = declared.declares_rows or parsed.reads_other_rows
        self.inexact_ids = inexact_ids(parsed, catalog)
        # A migration may create the table after the service has started.
        self.table = catalog.tables[parsed.tables[0]]
        self._backend = catalog.backend
        self._warnings = warnings
        self._columns = ColumnValues(parsed, catalog)
        self._null_operands = null_operands(parsed, catalog.backend.functions_skipping_null)
        of_request = [name for name in declared.parameters if name not in OF_CALL]
        self._row_key = row_key(parsed, self.table, of_request)

    # ------------------------------------------------------------ values

    def execution(self, call: Call[object], connection: SqlConnection) -> Execution:
        """Return the execution for a call. Raises Refuse for invalid values."""
        return Execution.in_lock_order(self, call, self._runs(call, connection))

    def _runs(self, call: Call[object], connection: SqlConnection) -> Iterator[Run]:
        for index, values in enumerate(self._values(call)):
            key = [values[name] for name in self._row_key]
            for name, parameter in self.declared.parameters.items():
                if not (parameter.is_decorated or name in OF_CALL):
                    values[name] = self._columns.bound(name, values[name], connection)
            order = lock_order(self.parsed.table, key, self._backend)
            yield Run(order, index, self.declared.sql, values)

    def lone(self, call: Call[object]) -> LoneStatement:
        """Return the only run of a statement that changes one row."""
        (values,) = self._values(call)
        reason = self.declared.refuse or self._changed(call, 0)
        condition = require_columns(call, self.catalog)
        return LoneStatement(self.declared.sql, values, shorten(reason), condition=condition)

    def _values(self, call: Call[object]) -> list[dict[str, object]]:
        """Return the parameters for each element. Raises Refuse for invalid ones."""
        declared = self.declared
        # The checks of a Try also read the parameters of its Confirm and Cancel.
        has_result = call.operation in AFTER_TRY
        parameters = declared.parameters.values() if has_result else declared.without_result
        return [
            {one.name: self._converted(one, self._read(one, call, element)) for one in parameters}
            for element in elements_of(call.request, declared.each)
        ]

    def _read(self, parameter: Parameter, call: Call[object], element: object) -> object:
        name = parameter.name
        if name in OF_CALL:
            return getattr(call, name)
        if not parameter.is_of_result:
            return element_field(call.request, self.declared.each, element, name)
        value = read_field(call.try_result(), name.removeprefix(TRY_PREFIX), "result of the Try")
        if parameter.enum_class:
            # JSON has the value of a member, whereas SQLAlchemy stores its name.
            with suppress(ValueError):
                return parameter.enum_class(value)
        return value

    def _converted(self, parameter: Parameter, value: object) -> object:
        """Return a value in the type with which the database computes exactly."""
        if type(value) is int:
            return value
        name = parameter.name
        backend = self._backend
        # SQL text declares no types.
        is_text = not self.declared.sql.is_dml
        is_operand = name in self.parsed.operands
        if value is None and name in self._null_operands:
            source = "result of the Try" if parameter.is_of_result else "payload"
            raise Refuse(
                f"invalid {source}: {name} is null, so the {self.parsed.verb} would compute NULL "
                f"from it; pass a value, or use COALESCE(:{name}, 0) in the statement",
                failed=True,
            )
        if isinstance(value, Enum) and is_text:
            value = value.value
        if isinstance(value, str) and parameter.parse:
            try:
                return parameter.parse(value)
            except PayloadError as error:
                raise Refuse(f"invalid payload: {name} {error}", failed=True) from None
        if isinstance(value, str) and (is_operand or name in self.declared.places):
            # A decimal of a Try's result or of protobuf. MySQL would compute with it as a float.
            # PostgreSQL infers the type of digits, which may also be the key in `jsonb - :key`.
            with suppress(ArithmeticError):
                return value if backend.infers_types and value.isdigit() else Decimal(value)
        # With a float, the server would also convert the column's value to a float.
        is_float = isinstance(value, float) and backend.has_decimals and not parameter.is_decorated
        if is_float and (is_operand or (backend.infers_types and is_text)):
            return Decimal(repr(value))
        return value

    # ------------------------------------------------------------ checks

    def check_values(
        self,
        call: Call[object],
        result: object,
        connection: SqlConnection | None,
        *,
        is_returned: bool,
    ) -> None:
        """Raise Refuse or UnfitValue if a value would not arrive as it is.

        Args:
            call: a Try or a message; or a Cancel, to check the result of its Try too.
            result: of the Try, before it was encoded.
            connection: None for a call that runs in one round trip.
            is_returned: whether the result is the row of a RETURNING clause.
        """
        each = self.declared.each
        for index, values in enumerate(self._values(call)):
            for name, value in values.items():
                parameter = self.declared.parameters[name]
                if why := self._type_problem(parameter, value, call.request, result):
                    raise invalid_payload(each, index, f"{name} {why}")
                if parameter.converts(value):
                    continue
                is_of_row = is_returned and parameter.is_of_result
                if why := self._columns.problem(name, value, connection, is_returned=is_of_row):
                    reason = invalid_payload(each, index, f"{name} {why}").reason
                    raise UnfitValue(reason, failed=True)

    def _type_problem(
        self, parameter: Parameter, value: object, request: object, result: object
    ) -> str:
        """Return why a value would be altered whatever its column is, or ""."""
        backend = self._backend
        if type(value) is int and backend.has_decimals:
            return ""
        name = parameter.name
        is_native = not parameter.is_decorated
        if isinstance(value, datetime) and value.utcoffset() and is_native:
            if backend.drops_offsets(has_types=self.declared.sql.is_dml):
                return "would lose its offset in SQLite; use a time without an offset"
        elif isinstance(value, Decimal | float | str):
            field = name.removeprefix(TRY_PREFIX)
            source = result.get(field) if isinstance(result, dict) else result
            kind: type = type(source if parameter.is_of_result else request)
            places, problem = declared_places(self.declared, name, kind, backend)
            if problem:
                return str(problem)
            # Without a declaration, the number is a string in a sum, or the value of a property.
            is_number = places is not None or not isinstance(value, str)
            if is_number and decimal_places(value) > (places or 0):
                remedy = (
                    places_remedy(name)
                    if places is None
                    else f"use at most {places} decimal places"
                )
                return f"would be rounded; {remedy}"
        is_large = isinstance(value, int | Decimal) and not -(2**63) <= value < 2**63
        if is_large and is_native and not backend.has_decimals:
            return "is not a number that the database can hold exactly"
        return ""

    # ------------------------------------------------------------ results

    def accepts(self, result: Result) -> bool:
        changed = self.parsed.changed_rows(result.changed)
        return self.declared.rows_min <= changed <= self.declared.rows_max

    def returned(self, result: Result) -> Returned:
        if self.parsed.returned and result.columns:
            return dict(zip((each[0] for each in result.columns), result.rows[0], strict=True))
        return None

    def refusal(
        self, call: Call[object], run: Run, result: Result, connection: SqlConnection
    ) -> Refuse:
        declared = self.declared
        changed = self.parsed.changed_rows(result.changed)
        if changed < declared.rows_min:
            reason = declared.refuse or f"{REJECTED}: {self._changed(call, changed)}"
            return Refuse(reason + self._label(run))
        return Refuse(
            f"{self._changed(call, changed)}{self._label(run)}; expected at most "
            f"{declared.rows_max} (set rows= in the statement to allow more)",
            failed=True,
        )

    def refusal_for_error(
        self, call: Call[object], run: Run | None, error: Exception
    ) -> Refuse | None:
        if not is_violation(error):
            return None
        why = f"violates the constraint {constraint_name(error)}"
        message = "%s try of %s is refused, because it %s; further such refusals are not logged"
        self._warnings.warn(why, message, call.action, call.xid, why)
        label = self._label(run) if run else ""
        # A buyer may see the reason, and the name of a constraint usually contains its table.
        return Refuse(f"{self.declared.refuse or REJECTED}{label}: violates a constraint")

    def _changed(self, call: Call[object], changed: int) -> str:
        rows = f"{changed or 'no'} {'rows' if changed > 1 else 'row'}"
        return f"the {self.parsed.verb} of {call.action} {call.operation} changed {rows}"

    def _label(self, run: Run) -> str:
        key = {name: run.values[name] for name in self._row_key}
        return element_label(self.declared.each, run.element, key)

"""Statement handlers: operations that consist of one INSERT, UPDATE or DELETE."""

import dataclasses
import logging
import math
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from functools import cache, cached_property, lru_cache
from typing import (
    TYPE_CHECKING,
    Any,
    NamedTuple,
    TypeAlias,
    cast,
    get_args,
    get_origin,
)
from uuid import UUID

from trypact._database.errors import constraint_name, driver_message, is_violation
from trypact._database.queries import Result
from trypact._database.running_handler import running_transaction
from trypact._optional_imports import requires_extra
from trypact.call import Call, Reserved, decode_result
from trypact.enums import Operation
from trypact.errors import ParticipantError, PayloadError, Refuse
from trypact.fence.fence import Fence
from trypact.fence.store import LoneStatement
from trypact.participant.sql.attribute_types import (
    COLLECTIONS,
    attribute_types,
    model_attributes,
    parameter_types,
)
from trypact.participant.sql.checks import (
    Catalog,
    CheckedStatement,
    ColumnChecks,
    column_problem,
    id_problem,
    inexact_ids,
)
from trypact.participant.sql.expressions import NotUnderstood, ParsedStatement
from trypact.participant.sql.key_parameters import parameters_by_column, probable_key
from trypact.participant.sql.null_operands import null_operands
from trypact.participant.sql.values import ColumnValues, times_in
from trypact.payload import decode, encode
from trypact.payload.places import (
    Annotation,
    Places,
    allows_null,
    alternatives,
    decimal_places,
)
from trypact.protocol.text import shorten

if TYPE_CHECKING:
    from sqlalchemy import BindParameter, Delete, Insert, Select, TextClause, Update
    from sqlalchemy.engine.default import DefaultDialect
    from sqlalchemy.sql.compiler import SQLCompiler
    from sqlalchemy.types import TypeEngine

    from trypact._database.adapters.guard import SqlConnection
    from trypact._database.adapters.join import SqlHandle
    from trypact._database.compiled import Schemas
    from trypact._database.dialects import Backend

logger = logging.getLogger("trypact.participant")

# Parameters that come from the call, whatever the request contains.
_OF_CALL = ("xid", "branch_id")
# In a Confirm or Cancel, `:try_price` is the field `price` of the Try's result.
_TRY_PREFIX = "try_"
_AFTER_TRY = (Operation.CONFIRM, Operation.CANCEL)

_ALLOWED = "allowed: one INSERT, UPDATE or DELETE, as SQL text or a statement of SQLAlchemy Core"
_MISSING = object()
_SAVEPOINT = "SAVEPOINT trypact_statement"
# The key of a table is read again after this time, because a migration may have changed it.
KEY_AGE_MAX_S = 1.0

Sql: TypeAlias = "Insert | Update | Delete | TextClause"
# A counter also has operations that only read.
AnySql: TypeAlias = "Sql | Select[Any]"
Rows = int | tuple[int, int | None]
# The row of a statement's RETURNING clause.
Returned = dict[str, object] | None


class StatementRun(NamedTuple):
    """One execution of a statement."""

    # The table and the values of its key; equal for the executions that change the same row.
    lock_order: tuple[object, ...]
    # The position in the list of `each`.
    element: int
    values: Mapping[str, object]


class UnprovenRefusal(Refuse):
    """A refusal that the call's group may have caused, so that the call has to run alone."""


def statement(
    sql: "str | Sql",
    *,
    refuse: str | tuple[str, str] | None = None,
    each: str | None = None,
    rows: Rows | None = None,
    places: Mapping[str, int] | None = None,
) -> "Statement":
    """Return a handler that runs one INSERT, UPDATE or DELETE, which must change exactly one row.

    On PostgreSQL, MySQL and MariaDB, concurrent calls share a commit at READ COMMITTED.

    The parameters are the fields of the request, which need a type, and `Places` for a fraction.
    `:xid` and `:branch_id` identify the branch. In a Confirm or Cancel, `:try_price` is the field
    `price` of the Try's result. The row of RETURNING is the branch's result, as a JSON object.

    Args:
        sql: a string of SQL with parameters such as `:sku`, or a statement of SQLAlchemy Core with
            `bindparam("sku")`.
        refuse: the reason with which the call is refused if the statement changes too few rows, or
            if a Try violates a unique or check constraint, whose name is then appended. A refused
            Try cancels the transaction. If a Confirm, Cancel or message is refused, the branch is
            stuck and an operator sees the reason. Pass a code, or a code and a text:
            `("taken", "the seat is booked")`.
        each: a list in the request, such as "lines". The statement runs for all its elements or for
            none, and their fields are parameters too. An empty list is refused.
        rows: the number of rows that the statement must change, if it is not one; or the minimum
            and the maximum, such as `(0, 1)` or `(1, None)`.
        places: the decimal places of parameters that have no annotation, because they come from
            RETURNING, a `dict` or protobuf: `{"try_amount": 2}`.

    Raises ValueError for anything but one INSERT, UPDATE or DELETE, for a parameter that already
    has a value, for RETURNING with `each` or other `rows`, for MySQL's IGNORE, for `refuse` with
    MySQL's ON DUPLICATE KEY UPDATE, and for SQL that sqlglot cannot read.

    >>> from dataclasses import make_dataclass
    >>> Booking = make_dataclass("Booking", [("seat", int)])
    >>> rows = fence.SqlAlchemyFence(engine)
    >>> rows.create_tables()
    >>> with engine.begin() as connection:
    ...     _ = connection.exec_driver_sql("CREATE TABLE seat AS SELECT 7 AS number, NULL AS xid")
    >>> hall = Participant("hall", fence=rows)
    >>> @hall.saga("book", request=Booking)
    ... class Book:
    ...     try_ = statement(
    ...         "UPDATE seat SET xid = :xid WHERE number = :seat AND xid IS NULL", refuse="taken"
    ...     )
    ...     cancel = statement("UPDATE seat SET xid = NULL WHERE number = :seat")
    >>> async with trypact.testing.Environment([hall]) as env:
    ...     for _ in range(2):
    ...         try:
    ...             print((await env.execute("visit", [saga("hall.book", {"seat": 7})])).state)
    ...         except TransactionCancelled as error:
    ...             print(error.reason)
    confirmed
    taken
    """
    reason = declared_reason("refuse", refuse)
    return _readable(Statement(_executable(sql), reason, each, rows, places or {}))


def _readable(one: "Statement") -> "Statement":
    """Return a statement that is valid in some dialect. Raises ValueError for any other.

    Its database is not known yet. If only a function calls the statement, the next chance to reject
    it would be that call, which may be a Cancel.
    """
    errors = []
    for dialect in ("postgresql", "mysql", "sqlite"):
        try:
            one.parsed(backend_named(dialect))
        except ValueError as error:
            errors.append(error)
        else:
            return one
    # An error from a dialect in which the SQL could be read names the actual mistake.
    raise min(errors, key=lambda error: isinstance(error, NotUnderstood))


class Statement:
    """The handler that `statement` returns. A plain handler can also call it."""

    def __init__(
        self,
        sql: AnySql,
        refuse: str | None,
        each: str | None,
        rows: Rows | None,
        places: Mapping[str, int],
    ) -> None:
        self._refuse = refuse
        self.sql = sql
        # Each action with the constraints whose first violation has been logged.
        self._logged: set[tuple[str, str]] = set()
        self.each = each
        self.declares_rows = rows is not None
        self._rows_min, self._rows_max = _row_limits(rows)
        self.is_one_row = each is None and self._rows_min == self._rows_max == 1
        # Without column keys, an INSERT without `values()` has a parameter for each column.
        compiled = sql.compile()
        types = {name: one.type for one, name in compiled.bind_names.items() if one.required}
        self._types = types
        self.parameters = tuple(types)
        self.without_result = [name for name in types if not name.startswith(_TRY_PREFIX)]
        # The fields of the Try's result that the statement needs.
        self.try_fields = [n.removeprefix(_TRY_PREFIX) for n in types if n.startswith(_TRY_PREFIX)]
        self._parsers = {name: parse for name in types if (parse := _parser(types[name]))}
        # The parameters that a TypeDecorator converts, for example from a decimal to cents.
        self.converted = {name for name in types if hasattr(types[name], "process_bind_param")}
        self.places = {name: Places(places[name]).decimal_places for name in places}
        self.scales = [(name, _scale(one.type)) for one, name in compiled.bind_names.items()]
        _reject_defaults(self.sql)
        self._parsed: dict[Backend, ParsedStatement] = {}
        # The parameters that select the row, and when the table's keys were last read for them.
        self._row_key: tuple[str, ...] = ()
        self._key_read_at = -math.inf
        # By the name of a database, each with the time at which it was read.
        self._column_values: dict[str, tuple[ColumnValues, float]] = {}
        # By each action and database in which a plain handler has called it with fitting columns:
        # the result of `inexact_ids`.
        self._fitting: dict[tuple[str, str], dict[str, str]] = {}

    def parsed(self, backend: "Backend") -> ParsedStatement:
        """Return its facts in the dialect of a database. Raises ValueError as `statement` does."""
        if backend not in self._parsed:
            self._parsed[backend] = self._read(backend)
        return self._parsed[backend]

    def _read(self, backend: "Backend") -> ParsedStatement:
        with requires_extra("trypact.statement"):
            from trypact.participant.sql.reading import read_statement

        compiled = _compiled_for(self.sql, backend)
        names = [compiled.escaped_bind_names.get(name, name) for name in self.parameters]
        parsed = read_statement(compiled.string, names, backend.dialect)
        if self._refuse and parsed.updates_duplicates:
            raise ValueError(
                "sql: ON DUPLICATE KEY UPDATE counts an existing row as changed, so it never "
                "refuses; allowed: a plain INSERT, or a statement without `refuse`"
            )
        if parsed.returned and not self.is_one_row:
            raise ValueError("sql: the result is one row; allowed: RETURNING without each or rows")
        return parsed

    @property
    def verb(self) -> str:
        """Its first word, which is the same in each dialect in which it was read."""
        return next(iter(self._parsed.values())).verb

    def require_request(
        self, action: str, operation: Operation, request: Annotation, backend: "Backend"
    ) -> None:
        """Raise TypeError unless the request's type checks each parameter that it provides."""
        _require_typed(action, operation, self, request, backend)

    def fit(self, database: str, catalog: Catalog) -> str:
        """Return why a database does not meet the further demands of a subclass, or ""."""
        return ""

    def column_values(
        self, database: str, connection: "SqlConnection", age_max_s: float = KEY_AGE_MAX_S
    ) -> ColumnValues:
        """Return the rules for its values, with the columns as they were at most that long ago."""
        rules, read_at = self._column_values.get(database, (None, -math.inf))
        if rules is None or time.monotonic() - read_at >= age_max_s:
            parsed = self.parsed(connection.backend)
            rules = ColumnValues(parsed, Catalog(connection, [parsed]))
            self._column_values[database] = rules, time.monotonic()
        return rules

    def null_operands(self, backend: "Backend") -> frozenset[str]:
        """Return the parameters whose null would become the result of a computation."""
        return null_operands(self.parsed(backend), backend.functions_skipping_null)

    def converts(self, name: str, value: object) -> bool:
        """Whether a parameter's type of SQLAlchemy sends a value in another form."""
        if isinstance(value, Enum) and name in self._enums:
            return True
        sql_type: type = type(self._types[name])
        value_type: type = type(value)
        return name in self.converted or _formats(sql_type, value_type)

    @cached_property
    def _enums(self) -> dict[str, type[Enum]]:
        """The classes of the parameters whose type is SQLAlchemy's `Enum`."""
        import sqlalchemy as sa

        return {
            name: type_.enum_class
            for name, type_ in self._types.items()
            if isinstance(type_, sa.Enum) and type_.enum_class
        }

    def is_simple(self, dialect: str) -> bool:
        """Whether it changes one row, and neither returns nor reads the result of a Try."""
        returned = self.parsed(backend_named(dialect)).returned
        return self.is_one_row and not returned and not self.try_fields

    def __call__(self, call: Call[Any], connection: "SqlHandle", /) -> dict[str, Any] | None:
        """Run the statement in the connection's transaction, and return its result.

        Raises Refuse as the handler would, after undoing the statement's changes. Raises TypeError
        for a Try or a message without a typed request.
        """
        transaction = _transaction_of(connection)
        if call.operation not in _AFTER_TRY:
            request: type = type(call.request)
            _require_typed(call.action, call.operation, self, request, transaction.backend)
            TryChecks({call.operation: self}, transaction.dialect.name).check(
                call, None, connection
            )
        else:
            self._read_after_try(call, transaction.backend)
        self._require_fitting_columns(call, transaction)
        # The caller may catch the refusal, and commit.
        transaction.send(_SAVEPOINT)
        try:
            result = self.run(call, connection, is_handler=False)
        except Refuse:
            transaction.send(f"ROLLBACK TO {_SAVEPOINT}")
            raise
        transaction.send(f"RELEASE {_SAVEPOINT}")
        return result

    def _read_after_try(self, call: Call[object], backend: "Backend") -> None:
        """Use the facts from another dialect if necessary, because the branch has to finish."""
        try:
            self.parsed(backend)
        except NotUnderstood as error:
            message = "%s %s runs with the checks of another dialect: %s"
            logger.warning(message, call.action, call.operation, error)
            self._parsed[backend] = next(iter(self._parsed.values()))

    def _require_fitting_columns(self, call: Call[object], connection: "SqlConnection") -> None:
        """Raise no Refuse, because a handler that catches it would hide the remedy."""
        key = (call.action, call.database)
        if key in self._fitting and not id_problem(call, self._fitting[key]):
            return
        parsed, places, _ = _checked(self, type(call.request), connection.backend)
        catalog = Catalog(connection, [parsed])
        if problem := column_problem(parsed, places, catalog):
            raise ParticipantError(f"{call.action} {call.operation}: {problem}")
        inexact = inexact_ids(parsed, catalog)
        if problem := id_problem(call, inexact):
            raise ParticipantError(problem)
        if catalog.is_complete:
            self._fitting[key] = inexact

    def run(
        self, call: Call[object], connection: "SqlHandle", *, is_handler: bool = True
    ) -> Returned:
        """Run the statement for a checked call. After a Refuse, the caller has to roll back."""
        transaction = _transaction_of(connection)
        is_try = call.operation is Operation.TRY
        runs = self.runs(call, transaction)
        results = (transaction.execute(self.sql, run.values) for run in runs)
        result = self.finish(call, runs, results, transaction)
        if is_try and is_handler and transaction.backend.check_deferred:
            try:
                transaction.send(transaction.backend.check_deferred)
            except Exception as error:
                self._refuse_violation(call, error, "")
                raise
        return result

    def runs(
        self, call: Call[object], connection: "SqlConnection", *, is_shared: bool = False
    ) -> list[StatementRun]:
        """Return the executions for a call, in the order in which they lock their rows.

        If all instances and the application lock rows in this order, they cannot deadlock.
        `is_shared` means that the executions will be sorted together with those of other calls.
        """
        self.require_translated(call.action, connection.schemas)
        if (self.each or is_shared) and time.monotonic() - self._key_read_at >= KEY_AGE_MAX_S:
            self._read_key(connection)
        runs = []
        backend = connection.backend
        table = self.parsed(backend).table
        for index, values in enumerate(self.values(call, backend)):
            key = [_sort_key(values[name], backend) for name in self._row_key]
            for name in set(times_in(values)) - self.converted - set(_OF_CALL):
                rules = self.column_values(call.database, connection)
                values[name] = rules.bound(name, values[name], connection)
            runs.append(StatementRun((table, *key), index, values))
        return sorted(runs)

    def lone(self, call: Call[object], fence: Fence) -> LoneStatement:
        """Return the only execution of a simple statement. Raises as `runs` does."""
        self.require_translated(call.action, fence.schemas)
        (values,) = self.values(call, backend_named(fence.dialect))
        return LoneStatement(self.sql, values, shorten(self.refusal(call)))

    def require_translated(self, action: str, schemas: "Schemas") -> None:
        """Raise TypeError if the statement would ignore a connection's `schema_translate_map`."""
        if schemas and _ignores_schemas(self.sql):
            raise TypeError(
                f"{action}: its {self.verb} would ignore the engine's schema_translate_map, and "
                "change the table of another schema; allowed: a statement of SQLAlchemy Core on "
                "a `Table`, or an engine that selects the schema with its search_path instead"
            )

    def accepts(self, result: Result, backend: "Backend") -> bool:
        """Whether an execution has changed as many rows as it must."""
        return self._rows_min <= self.parsed(backend).changed_rows(result.changed) <= self._rows_max

    def finish(
        self,
        call: Call[object],
        runs: Sequence[StatementRun],
        results: Iterable[Result],
        connection: "SqlConnection",
    ) -> Returned:
        """Return the row of RETURNING. Raises the first refusal or error of an execution."""
        parsed = self.parsed(connection.backend)
        remaining = iter(results)
        for run in runs:
            element = self.element(run.element, run.values)
            try:
                result = next(remaining)
            except Exception as error:
                self._refuse_violation(call, error, element)
                raise
            changed = parsed.changed_rows(result.changed)
            if changed < self._rows_min:
                raise self.too_few_rows(call, run, changed, connection)
            self._reject_further_rows(call, changed, element)
            if parsed.returned and result.columns:
                return dict(zip((each[0] for each in result.columns), result.rows[0], strict=True))
        return None

    def _refuse_violation(self, call: Call[object], error: Exception, element: str) -> None:
        if call.operation is not Operation.TRY or not is_violation(error):
            return
        why = f"violates the constraint {constraint_name(error)}"
        if (call.action, why) not in self._logged:
            self._logged.add((call.action, why))
            message = "%s try of %s is refused, because it %s; further such refusals are not logged"
            logger.warning(message, call.action, call.xid, why)
        if self._refuse:
            raise Refuse(f"{self._refuse}{element}: {why}") from None
        raise Refuse(driver_message(error) + element) from None

    def too_few_rows(
        self, call: Call[object], run: StatementRun, changed: int, connection: "SqlConnection"
    ) -> Refuse:
        """Return the refusal for an execution that has changed too few rows."""
        return Refuse(self.refusal(call, changed) + self.element(run.element, run.values))

    def _reject_further_rows(self, call: Call[object], changed: int, element: str) -> None:
        if changed > self._rows_max:
            raise Refuse(
                f"{self._changed(call, changed)}{element}; allowed: {self._rows_max}, or the "
                "number that the statement declares with rows=",
                failed=True,
            )

    def elements(self, call: Call[object]) -> Collection[object]:
        """Return the list of `each`, or else one None. Raises Refuse if it is missing or empty."""
        elements = _field(call.request, self.each, "payload") if self.each else [None]
        if not elements:
            raise Refuse(f"invalid payload: {self.each} is empty", failed=True)
        return elements

    def field(self, call: Call[object], element: object, name: str) -> object:
        """Return a field of an element of `each`, or else of the request."""
        if name == self.each:
            return element
        kind: type = type(element)
        return _field(element if name in model_attributes(kind) else call.request, name, "payload")

    def values(self, call: Call[object], backend: "Backend") -> list[dict[str, object]]:
        """Return the parameters of each execution for a call. Raises Refuse for invalid ones."""
        elements = self.elements(call)
        # The checks of a Try also read the parameters of its Confirm and Cancel.
        names = self.parameters if call.operation in _AFTER_TRY else self.without_result
        return [{name: self._value(call, one, name, backend) for name in names} for one in elements]

    def _value(self, call: Call[object], element: object, name: str, backend: "Backend") -> object:
        if name in _OF_CALL:
            value = getattr(call, name)
        elif name.startswith(_TRY_PREFIX):
            value = _field(call.try_result(), name.removeprefix(_TRY_PREFIX), "result of the Try")
            if name in self._enums:
                # JSON has the value of a member, whereas SQLAlchemy stores its name.
                with suppress(ValueError):
                    value = self._enums[name](value)
        else:
            value = self.field(call, element, name)
        if type(value) is int:
            return value
        if value is None and name in self.null_operands(backend):
            source = "result of the Try" if name.startswith(_TRY_PREFIX) else "payload"
            raise Refuse(
                f"invalid {source}: {name} is null, and so would be what the {self.verb} computes "
                f"from it; allowed: a value, or COALESCE(:{name}, 0) in the statement",
                failed=True,
            )
        if isinstance(value, Enum) and not self.sql.is_dml:
            # SQL text declares no types.
            value = value.value
        if isinstance(value, str) and name in self._parsers:
            try:
                value = self._parsers[name](value)
            except PayloadError as error:
                raise Refuse(f"invalid payload: {name} {error}", failed=True) from None
        elif isinstance(value, str) and (
            name in self.parsed(backend).operands or name in self.places
        ):
            # A decimal of a Try's result or of protobuf. MySQL would compute with it as a float.
            # PostgreSQL infers the type of digits, which may also be the key in `jsonb - :key`.
            with suppress(ArithmeticError):
                value = value if backend.infers_types and value.isdigit() else Decimal(value)
        elif isinstance(value, float) and backend.has_decimals and name not in self.converted:
            # With a float, the server would also convert the column's value to a float.
            is_untyped = backend.infers_types and not self.sql.is_dml
            if is_untyped or name in self.parsed(backend).operands:
                value = Decimal(repr(value))
        return value

    def refusal(self, call: Call[object], changed: int = 0) -> str:
        """Return the reason for a call whose statement changes too few rows."""
        return self._refuse or self._changed(call, changed)

    def _changed(self, call: Call[object], changed: int) -> str:
        rows = f"{changed or 'no'} {'rows' if changed > 1 else 'row'}"
        return f"the {self.verb} of {call.action} {call.operation} changed {rows}"

    def element(self, index: int, values: Mapping[str, object]) -> str:
        """Return the end of a reason, which names an element of `each` and its row."""
        if not self.each:
            return ""
        key = ", ".join(f"{name}={values[name]}" for name in self._row_key if name in values)
        return f": {self.each}[{index}]" + (key and f" ({key})")

    def _read_key(self, connection: "SqlConnection") -> None:
        """Order by the table's unique keys only, because other fields differ between requests."""
        from sqlalchemy import MetaData, Table

        from trypact._database.compiled import table_name

        parsed = self.parsed(connection.backend)
        schema, name, _ = parsed.tables[0]
        target = Table(name, MetaData(), schema=schema, quote=True)
        table = table_name(target, connection.dialect, connection.schemas)
        columns = connection.backend.read_columns(connection.send, table)
        ranks = {name.lower(): rank for name, rank in columns.items()}
        names = parameters_by_column(parsed, list(ranks), self.parameters)
        key = sorted((rank, column) for column in names if (rank := ranks.get(column)))
        named = tuple(names[column] for _, column in key if names[column] not in _OF_CALL)
        of_request = [name for name in self.parameters if name not in _OF_CALL]
        self._row_key = named or probable_key(parsed, of_request)
        self._key_read_at = time.monotonic()


class TryChecks:
    """Fails a Try or a message if a statement of its action would lack a value, or alter one.

    Confirm and Cancel are not checked, because they have to finish whatever a Try has accepted.
    """

    def __init__(
        self,
        statements: Mapping[Operation, Statement],
        dialect: str,
        columns: ColumnChecks | None = None,
    ) -> None:
        self._columns = columns
        self._of_result = {name: 0 for one in statements.values() for name in one.try_fields}
        self._backend = backend_named(dialect)
        tried = statements.get(Operation.TRY)
        self._try_returns = bool(tried and tried.parsed(self._backend).returned)
        self._statements = list(dict.fromkeys(statements.values()))

    def check(
        self, call: Call[object], result: object = None, handle: "SqlHandle | None" = None
    ) -> None:
        """Raise Refuse for an invalid request, or an invalid value of the Try's result.

        `handle` is the call's connection, unless the call runs in one round trip.
        """
        connection = cast("SqlConnection | None", running_transaction())
        if connection is None and handle is not None:
            connection = _transaction_of(handle)
        for one in self._statements:
            for index, values in enumerate(one.values(call, self._backend)):
                for name, value in values.items():
                    problem = self._problem(one, name, value, call.request, result)
                    problem = problem or self._column_problem(one, name, value, call, connection)
                    if problem:
                        where = one.element(index, {})
                        raise Refuse(f"invalid payload{where}: {name} {problem}", failed=True)

    def _column_problem(
        self,
        one: Statement,
        name: str,
        value: object,
        call: Call[object],
        connection: "SqlConnection | None",
    ) -> str:
        if one.converts(name, value):
            return ""
        is_returned = self._try_returns and name.startswith(_TRY_PREFIX)
        # A time is converted for its current column, so that column has to accept it too.
        is_converted = connection is not None and any(times_in({name: value}))
        if not is_converted and self._columns and (catalog := self._columns.catalog(call.database)):
            rules = _column_values(one, catalog, self._backend)
            problem = rules.problem(name, value, connection, is_returned=is_returned)
            if not problem or connection is None:
                return problem
        elif connection is None:
            return ""
        # A migration may have widened the column, so only its current type can cause a refusal.
        for age_max_s in (KEY_AGE_MAX_S, 0):
            rules = one.column_values(call.database, connection, age_max_s)
            if not (problem := rules.problem(name, value, connection, is_returned=is_returned)):
                break
        return problem

    def _problem(
        self, one: Statement, name: str, value: object, request: object, result: object
    ) -> str:
        if type(value) is int and self._backend.has_decimals:
            return ""
        is_native = name not in one.converted
        if isinstance(value, datetime) and value.utcoffset() and is_native:
            if self._backend.drops_offsets(has_types=one.sql.is_dml):
                return "would lose its offset in SQLite; allowed: a time without an offset"
        elif isinstance(value, Decimal | float | str):
            is_result = name.startswith(_TRY_PREFIX)
            field = name.removeprefix(_TRY_PREFIX)
            source = result.get(field) if isinstance(result, dict) else result
            kind: type = type(source if is_result else request)
            places, problem = _declared(one, name, kind, self._backend)
            if problem:
                return problem
            # Without a declaration, the number is a string in a sum, or the value of a property.
            is_number = places is not None or not isinstance(value, str)
            if is_number and decimal_places(value) > (places or 0):
                allowed = _remedy(name) if places is None else f"{places} decimal places"
                return f"would be rounded; allowed: {allowed}"
        is_large = isinstance(value, int | Decimal) and not -(2**63) <= value < 2**63
        if is_large and is_native and not self._backend.has_decimals:
            return "is not a number that the database can hold exactly"
        return ""

    def check_result(
        self, call: Call[object], result: object, encoded: bytes, handle: "SqlHandle"
    ) -> None:
        """Raise ParticipantError for a result without one of the fields, and check their values."""
        if not self._of_result:
            return
        later = dataclasses.replace(
            call, operation=Operation.CANCEL, encoded_try_result=decode_result(encoded).result
        )
        stored = later.try_result()
        for name in self._of_result:
            if not isinstance(stored, dict) or name not in stored:
                raise ParticipantError(
                    f"the result of {call.action} try has no field {name}, which its Confirm or "
                    f"Cancel needs as :{_TRY_PREFIX}{name}"
                )
        returned = result.result if isinstance(result, Reserved) else result
        self._reject_bytes(returned)
        self.check(later, returned, handle)
        places: dict[str, int] = {}
        for one in self._statements:
            names = [name for name in one.parameters if name.startswith(_TRY_PREFIX)]
            annotated = [name for name in names if name not in one.places]
            places |= _places(one, annotated, type(returned), self._backend)
        if (
            places
            and self._columns
            and (why := self._columns.result_problem(call.database, places))
        ):
            raise Refuse(why, failed=True)

    def _reject_bytes(self, result: object) -> None:
        """Raise Refuse for a model's bytes, because a statement would store their text in JSON."""
        for name in self._of_result:
            if isinstance(getattr(result, name, None), bytes | bytearray):
                raise Refuse(
                    f"invalid result of the Try: {name} has bytes, but :{_TRY_PREFIX}{name} would "
                    "be their text in JSON; allowed: a string, such as hex that the SQL decodes",
                    failed=True,
                )


@lru_cache(maxsize=1024)
def _column_values(one: Statement, catalog: Catalog, backend: "Backend") -> ColumnValues:
    return ColumnValues(one.parsed(backend), catalog)


def column_checks(
    action: str, statements: Mapping[Operation, Statement], request: Annotation, dialect: str
) -> ColumnChecks:
    """Return the checks that compare an action's statements with a database."""
    backend = backend_named(dialect)
    checked = {operation: _checked(one, request, backend) for operation, one in statements.items()}
    return ColumnChecks(action, checked)


def _checked(one: Statement, request: Annotation, backend: "Backend") -> CheckedStatement:
    names = [*one.without_result, *one.places]
    return CheckedStatement(one.parsed(backend), _places(one, names, request, backend), one.fit)


def _places(
    one: Statement, names: Iterable[str], source: Annotation, backend: "Backend"
) -> dict[str, int]:
    """Return the places of those parameters that reach the database with a fraction."""
    declared = {name: _declared(one, name, source, backend)[0] for name in names}
    return {name: n for name, n in declared.items() if n and name not in one.converted}


def require_runnable(
    action: str, statements: Mapping[Operation, Statement], request: Annotation, dialect: str
) -> None:
    """Raise TypeError for statements that would fail at each call, and ValueError for bad SQL."""
    backend = backend_named(dialect)
    parsed = {}
    for operation, one in statements.items():
        try:
            parsed[one] = one.parsed(backend)
        except ValueError as error:
            raise ValueError(f"{action} {operation}: {error}") from None
    for operation, one in statements.items():
        one.require_request(action, operation, request, backend)
        if parsed[one].returned and one.verb == "UPDATE" and not backend.has_update_returning:
            raise TypeError(
                f"{action}: its {operation} is an UPDATE with RETURNING, which MySQL and MariaDB "
                "do not have; allowed: a statement without it, or a plain handler"
            )
        tried = statements.get(Operation.TRY)
        is_undeclared = not (one.each or one.declares_rows)
        if (
            tried is not None
            and tried.each
            and parsed[tried].table == parsed[one].table
            and is_undeclared
        ):
            raise TypeError(
                f"{action}: its Try changes a row for each of {tried.each}, but its {operation} "
                f"expects one row; allowed: each={tried.each!r}, or rows=(1, None)"
            )
        if one.try_fields and tried is not None and not parsed[tried].returned:
            raise TypeError(
                f"{action}: its {operation} has a parameter :{_TRY_PREFIX}..., but the Try has no "
                "result; allowed: a Try with RETURNING"
            )


@lru_cache(maxsize=1024)
def _require_typed(
    action: str, operation: Operation, one: Statement, request: Annotation, backend: "Backend"
) -> None:
    subject = f"{action}: its {operation}"
    fields = _parameter_types(one, request)
    if one.try_fields and operation not in _AFTER_TRY:
        raise TypeError(
            f"{subject} has the parameter :{_TRY_PREFIX}{one.try_fields[0]}; allowed: the prefix "
            f"{_TRY_PREFIX} only in a Confirm or Cancel"
        )
    if one.each is not None and one.each not in fields:
        raise TypeError(
            f"{subject} has each={one.each!r}; allowed: a field of a typed request, such as "
            f"`{one.each}: list[Line]`"
        )
    for name in one.parsed(backend).variables if backend.has_variables else ():
        if name in fields or name.startswith(_TRY_PREFIX):
            raise TypeError(
                f"{subject} has @{name}, which MySQL reads as a variable that is NULL unless it is "
                f"set; allowed: :{name} for the parameter, or @`{name}` for the variable"
            )
    for name in one.without_result:
        types = [get_origin(each) or each for each, _ in alternatives(fields.get(name, object))]
        if Any in types or object in types:
            raise TypeError(
                f"{subject} has the parameter :{name}, whose type is unknown; allowed: request= "
                f"with a dataclass or a model that has a field such as `{name}: int`, or each= for "
                "a field of a list's elements"
            )
        if not one.declares_rows and any(each in COLLECTIONS for each in types):
            raise TypeError(
                f"{subject} has the list :{name}, and would succeed for a part of it; allowed: "
                f"each={name!r}, or rows=1 if the list is the value of one row"
            )
        if problem := _declared(one, name, request, backend)[1]:
            raise TypeError(f"{subject} has the parameter :{name}, which {problem}")
        if name in one.null_operands(backend) and allows_null(fields[name]):
            raise TypeError(
                f"{subject} computes with :{name}, which may be None, and the result would be "
                f"NULL; allowed: COALESCE(:{name}, 0) in the statement, or a type without None and "
                f"with a default, such as `{name}: int = 0`. If you intend the NULL, write "
                f"CASE WHEN :{name} IS NULL THEN NULL ELSE ... END"
            )


@lru_cache(maxsize=1024)
def _declared(
    one: Statement, name: str, source: Annotation, backend: "Backend"
) -> tuple[int | None, str]:
    """Return the places of a parameter, and why any value of it could be rounded, or "".

    `source` is the type of the request or of the Try's result; for a `dict`, that of its value.
    """
    if name.startswith(_TRY_PREFIX):
        type_ = attribute_types(source).get(name.removeprefix(_TRY_PREFIX), source)
    else:
        type_ = _parameter_types(one, source).get(name, object)
    types = alternatives(type_)
    for each, own in types[:]:
        if get_origin(each) in COLLECTIONS and get_args(each):
            types += alternatives(get_args(each)[0], own)
    places = one.places.get(name, max((own for _, own in types if own is not None), default=None))
    if places is None and not any(each in (Decimal, float) for each, _ in types):
        return None, ""
    return places, _places_problem(one, name, places, backend)


def _places_problem(one: Statement, name: str, places: int | None, backend: "Backend") -> str:
    if not backend.has_decimals and places != 0 and name not in one.converted:
        return "has fractions, and SQLite computes with floats; allowed: an integer, such as cents"
    if places is None:
        return (
            f"declares no decimal places, so the database could round it; allowed: {_remedy(name)}"
        )
    if any(each == name and scale < places for each, scale in one.scales):
        return (
            f"has {places} decimal places, but SQLAlchemy gives it the type of a column with "
            f"fewer; allowed: fewer places, or bindparam({name!r}, type_=Numeric) for a factor"
        )
    return ""


def _remedy(name: str) -> str:
    return (
        "the places of its column, as in `Annotated[Decimal, trypact.Places(2)]`, or without an "
        f"annotation as in `statement(..., places={{{name!r}: 2}})`"
    )


def _scale(type_: "TypeEngine[object]") -> float:
    """Return the decimal places that a type of SQLAlchemy keeps."""
    from sqlalchemy import Integer, Numeric

    scale = type_.scale if isinstance(type_, Numeric) else 0 if isinstance(type_, Integer) else None
    return math.inf if scale is None else scale


@cache
def backend_named(dialect: str) -> "Backend":
    """Return the backend of a dialect's name."""
    # Imported here, because this module must load without SQLAlchemy.
    from trypact._database.dialects import backend_of

    return backend_of(dialect)


def _sort_key(value: object, backend: "Backend") -> tuple[bool, float | Decimal | str]:
    """Return the place of a key's value in the order of locks. Any two places can be compared."""
    value = value.value if isinstance(value, Enum) else value
    if isinstance(value, datetime) and value.tzinfo:
        value = value.timestamp()
    if isinstance(value, int | float | Decimal):
        return False, value
    text = value.hex() if isinstance(value, bytes) else str(value)
    return True, text.casefold() if backend.ignores_case else text


@lru_cache(maxsize=1024)
def _parameter_types(one: Statement, request: Annotation) -> dict[str, Annotation]:
    return parameter_types(one.each, request) | dict.fromkeys(_OF_CALL, str)


def declared_reason(argument: str, refuse: str | tuple[str, str] | None) -> str | None:
    """Return the reason of a code, or of a code and a text. Raises ValueError."""
    reason = Refuse(*refuse).reason if isinstance(refuse, tuple) else refuse
    if reason is not None and not (isinstance(reason, str) and reason):
        raise ValueError(f"{argument}: {reason!r}; allowed: a reason, such as 'out_of_stock'")
    return reason


def _row_limits(rows: Rows | None) -> tuple[int, float]:
    match rows:
        case None:
            return 1, 1
        case int() if rows > 0:
            return rows, rows
        case (int(least), int() | None as most) if least >= 0 and (most is None or most >= least):
            return least, math.inf if most is None else most
    raise ValueError(f"rows: {rows!r}; allowed: a positive number, or limits such as (1, None)")


def _transaction_of(connection: "SqlHandle") -> "SqlConnection":
    from trypact._database.adapters.join import transaction_of

    return transaction_of(connection)


def _executable(sql: "str | Sql") -> Sql:
    with requires_extra("trypact.statement"):
        import sqlalchemy as sa

    if isinstance(sql, str):
        return sa.text(sql.strip().removesuffix(";"))
    if isinstance(sql, sa.Insert):
        # Otherwise SQLAlchemy adds a RETURNING clause for the primary key.
        return sql.inline()
    if isinstance(sql, sa.Update | sa.Delete | sa.TextClause):
        return sql
    raise ValueError(f"sql: is a {type(sql).__name__}; {_ALLOWED}")


def _compiled_for(sql: AnySql, backend: "Backend") -> "SQLCompiler":
    """Compile a statement in the dialect of a database, with parameters such as `:sku`."""
    from sqlalchemy import URL, BindTyping
    from sqlalchemy.exc import CompileError

    dialect_class = cast("type[DefaultDialect]", URL.create(backend.dialect).get_dialect())
    dialect = dialect_class(paramstyle="named")
    dialect.bind_typing = BindTyping.NONE
    try:
        return sql.compile(dialect=dialect)
    # The upserts of PostgreSQL and SQLite have the same name, but other attributes.
    except (CompileError, NotImplementedError, AttributeError) as error:
        raise NotUnderstood(f"its form for {backend.dialect} ({error})") from error


@cache
def _formats(sql_type: type, value_type: type) -> bool:
    """Whether a type writes such values itself, as `Uuid` does without hyphens for a CHAR(32)."""
    from sqlalchemy.types import NullType, Uuid

    if issubclass(value_type, dict | list | tuple):
        return sql_type is not NullType
    return issubclass(sql_type, Uuid)


def _bind_parameters(sql: AnySql) -> "list[BindParameter[object]]":
    from sqlalchemy import BindParameter
    from sqlalchemy.sql.visitors import iterate

    return [each for each in iterate(sql) if isinstance(each, BindParameter)]


@lru_cache(maxsize=1024)
def _ignores_schemas(sql: AnySql) -> bool:
    """Whether a statement is text, or has a `table()`. SQLAlchemy translates only a `Table`."""
    from sqlalchemy import TableClause
    from sqlalchemy.sql.visitors import iterate

    return not sql.is_dml or any(type(each) is TableClause for each in iterate(sql))


def _reject_defaults(sql: AnySql) -> None:
    """Raise ValueError for a named parameter with a value: a constant or a default, by intent."""
    for each in _bind_parameters(sql):
        if not (each.required or each.unique):
            raise ValueError(
                f"sql: the parameter :{each.key} has a value, which a request could not change; "
                "allowed: a parameter without one, or a literal"
            )


def _parser(type_: "TypeEngine[object]") -> Callable[[str], object] | None:
    """Return the function that converts a string of JSON to a parameter's declared type."""
    try:
        wanted = type_.python_type
    except NotImplementedError:
        return None
    if wanted not in (date, datetime, Decimal, UUID):
        return None
    return lambda text: decode(encode(text), wanted)


def _field(source: Any, name: str, what: str) -> Any:
    is_dict = isinstance(source, dict)
    value = source.get(name, _MISSING) if is_dict else getattr(source, name, _MISSING)
    if value is _MISSING:
        raise Refuse(f"invalid {what}: {name} is missing", failed=True)
    if hasattr(source, "HasField"):  # a message of protobuf
        field = source.DESCRIPTOR.fields_by_name[name]
        if field.has_presence and not (source.HasField(name) or field.has_default_value):
            return None
    return value.ToDatetime(UTC) if hasattr(value, "ToDatetime") else value

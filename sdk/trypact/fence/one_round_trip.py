"""Runs statement handlers on PostgreSQL: one statement for each call, and one commit for all.

The user's statement and the change of the fence row become two parts of one SQL statement. It
expects the usual call: a first Try or Deliver, or the Confirm or Cancel of a branch in TRIED. For
any other call, and if it changes several rows, it fails, which rolls back the whole group. That
call then runs individually, by the general rules of `trypact.fence.rules`.

docs/how-to/size-a-deployment.md compares their speed with that of plain handlers.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from trypact._database.compiled import Parameters, compiled
from trypact._database.handlers.guard import SqlConnection, send_together
from trypact._database.queries import Result
from trypact._database.time_limits import SHORT_LOCK_WAIT_MS, TimeLimits, at_most, time_limits
from trypact.call import Answer
from trypact.enums import Operation
from trypact.errors import Refuse
from trypact.fence import rules
from trypact.fence.cleanup import OLDER_THAN_MIN_S
from trypact.fence.protocols import StatementCall
from trypact.fence.rows import FenceTable
from trypact.fence.rules import FenceRow, Status

_CHANGED = "EXISTS (SELECT FROM trypact_changed)"
# The participant checks the time before it sends a Try. This check by the database's clock stops a
# Try that was delayed afterwards, until fence cleanup may have deleted the row of its Cancel.
_IN_TIME = (
    "{not_after} = 0 OR clock_timestamp() < "
    f"to_timestamp({{not_after}} / 1000000 + {OLDER_THAN_MIN_S / 2:.0f})"
)
_INSERT = (
    f"INSERT INTO {{table}} ({', '.join(FenceRow._fields)})"
    " SELECT {xid}, {branch_id}, {action}, {kind},"
    f" CASE WHEN {_CHANGED} THEN '{{done}}' ELSE '{Status.REFUSED}' END, '',"
    f" CASE WHEN {_CHANGED} THEN '' ELSE {{reason}} END, {{now}}, {{now}}, {{not_after}}"
    f" WHERE {_IN_TIME} ON CONFLICT DO NOTHING"
)
_UPDATE = (
    "UPDATE {table} SET status = '{done}', updated_at = {now} WHERE xid = {xid}"
    f" AND branch_id = {{branch_id}} AND action = {{action}} AND kind = {{kind}}"
    f" AND status = '{Status.TRIED}'"
)
# Returns the number of changed rows, followed by the columns of the user's RETURNING. The function
# in FROM runs first, so its limit applies to both parts. SQL cannot raise an error, but a cast can.
_STATEMENT = """WITH trypact_changed AS (
{statement}
{returning}), trypact_row AS ({fence} RETURNING 1)
SELECT CAST(CASE WHEN EXISTS (SELECT FROM trypact_row)
    AND (SELECT count(*) FROM trypact_changed) IN ({changed})
    THEN CAST((SELECT count(*) FROM trypact_changed) AS text)
    ELSE 'trypact runs this call again in a transaction of its own' END AS integer){columns}
FROM {limit_lock_waits}{join}"""
# The fence's parameters with their types. Confirm and Cancel use the first five.
_PARAMETERS = {
    "xid": "text",
    "branch_id": "text",
    "action": "text",
    "kind": "text",
    "now": "bigint",
    "not_after": "bigint",
    "reason": "text",
}
# The drivers' styles of parameters that can be added to a compiled statement.
PARAMETER_STYLES = ("pyformat", "numeric_dollar")


class OneRoundTrip:
    """The combined statements for one fence table."""

    def __init__(self, rows: FenceTable) -> None:
        self._rows = rows
        self._database = rows.database
        # By the table, the user's SQL text and the operation: the text, and the fence's parameters.
        self._texts: dict[tuple[str, str, Operation], tuple[str, list[str]]] = {}

    def run(self, calls: Sequence[StatementCall], now: int) -> list[Answer | Exception]:
        """Answer calls of different branches in one transaction, and in the given order.

        Raises the database's error, usually without having committed anything.
        """
        statements = [self._statement(one, now) for one in calls]
        limits = time_limits(max(one.call.timeout_ms for one in calls))
        with self._database.autocommit(limits) as connection:
            stores_results = any(one.returns for one in calls)
            if not stores_results and (len(calls) == 1 or connection.psycopg is not None):
                return self._answers(calls, send_together(connection, statements), now)[0]
            try:
                return self._run_between_begin_and_commit(
                    connection, calls, statements, now, limits
                )
            except Exception:
                with suppress(Exception):
                    connection.send("ROLLBACK")
                raise

    def _run_between_begin_and_commit(
        self,
        connection: SqlConnection,
        calls: Sequence[StatementCall],
        statements: list[tuple[str, Parameters]],
        now: int,
        limits: TimeLimits,
    ) -> list[Answer | Exception]:
        """Run the statements, and store their encoded results in a second round trip."""
        begin = [("BEGIN", None), (limits.for_postgresql, None)]
        results = send_together(connection, [*begin, *statements])[len(begin) :]
        answers, rows = self._answers(calls, results, now)
        writes = [self._rows.bulk.write(rows)] if rows else []
        send_together(connection, [*writes, ("COMMIT", None)])
        return answers

    def _statement(self, one: StatementCall, now: int) -> tuple[str, Parameters]:
        call, database = one.call, self._database
        sql, given = compiled(one.statement, database.dialect, database.schemas).bind(one.values)
        key = self._rows.name, sql, call.operation
        if key not in self._texts:
            self._texts[key] = self._combine(sql, len(given), one)
        text, names = self._texts[key]
        kind, reason = str(call.kind), one.refusal
        values = (call.xid, call.branch_id, call.action, kind, now, call.not_after_us, reason)
        if isinstance(given, dict):
            given.update(zip(names, values, strict=False))
            return text, given
        return text, [*given, *values[: len(names)]]

    def _combine(self, sql: str, parameters: int, one: StatementCall) -> tuple[str, list[str]]:
        """Return the SQL text for a user's statement that has the given number of parameters."""
        operation = one.call.operation
        inserts = operation in (Operation.TRY, Operation.DELIVER)
        names = list(_PARAMETERS)[: None if inserts else 5]
        named = self._database.dialect.paramstyle == "pyformat"
        marks = {
            name: f"CAST({f'%(trypact_{name})s' if named else f'${number}'} AS {_PARAMETERS[name]})"
            for number, name in enumerate(names, parameters + 1)
        }
        table, done = self._rows.name, rules.DONE_STATUS[operation]
        text = _STATEMENT.format(
            statement=sql,
            returning="" if one.returns else "RETURNING 1",
            fence=(_INSERT if inserts else _UPDATE).format(table=table, done=done, **marks),
            # Only the refusal of a Try is stored.
            changed="0, 1" if operation is Operation.TRY else "1",
            columns=", trypact_changed.*" if one.returns else "",
            limit_lock_waits=at_most("lock_timeout", SHORT_LOCK_WAIT_MS),
            join=" LEFT JOIN trypact_changed ON true" if one.returns else "",
        )
        return text, [f"trypact_{name}" for name in names]

    def _answers(
        self, calls: Sequence[StatementCall], results: Sequence[Result], now: int
    ) -> tuple[list[Answer | Exception], list[FenceRow]]:
        """Return the answers, and the fence rows in which a result has to be stored."""
        answers, rows = [], []
        for one, result in zip(calls, results, strict=True):
            outcome = rules.outcome_of_handler(one.call, self._result(one, result), is_done=True)
            answers.append(outcome.answer)
            if outcome.update is not None and outcome.update.result:
                rows.append(rules.new_row(one.call, now)._replace(result=outcome.update.result))
        return answers, sorted(rows)

    def _result(self, one: StatementCall, result: Result) -> Any:
        changed = result.rows[0][0]
        if not changed:
            return Refuse(one.refusal)
        if not one.returns:
            return b""
        own = Result([row[1:] for row in result.rows], changed, result.columns[1:])
        database = self._database
        return one.encode(
            compiled(one.statement, database.dialect, database.schemas).converted(own)
        )

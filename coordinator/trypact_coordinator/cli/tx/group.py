"""`trypact tx`: lists and shows transactions. `actions` has the commands that change them."""

import logging
from collections.abc import Callable
from datetime import datetime, timedelta
from threading import Event
from typing import Any

import click
from trypact._shared.command_line.command_group import CommandGroup
from trypact._shared.protocol.limits import PAGE_SIZE_MAX
from trypact.v1 import admin_pb2, transaction_pb2

from trypact_coordinator.admin_client import AdminClient
from trypact_coordinator.cli.connection import (
    call,
    call_once,
    connected,
    duration_ms,
    period_start,
    poll,
    read_xids,
    remote_options,
)
from trypact_coordinator.cli.errors import USAGE, CommandError
from trypact_coordinator.cli.output import (
    Column,
    Format,
    ago,
    ahead,
    output_option,
    print_json,
    print_remaining,
    print_rows,
)
from trypact_coordinator.cli.tx.actions import COMMANDS, raise_combined
from trypact_coordinator.cli.tx.bulk import bulk
from trypact_coordinator.cli.tx.search import no_such_participant, search, search_words
from trypact_coordinator.cli.tx.show import (
    is_closed,
    print_explanation,
    print_new_entries,
    print_transaction,
)
from trypact_coordinator.console.model.search import HOW_WORDS_MATCH, RETENTION
from trypact_coordinator.duration_syntax import write_ms
from trypact_coordinator.durations import briefly
from trypact_coordinator.explanation_text import as_text
from trypact_coordinator.message_fields import (
    as_json,
    mark_name,
    micros,
    remaining_text,
    state_name,
)
from trypact_coordinator.text import as_example, quoted

# The rows of a table of `tx stuck` without --limit.
_TABLE_ROWS = 100
# `tx stuck` searches at most this number of transactions with calls for failing ones.
_CALLED_SCAN_MAX = 5_000
# The findings about events that have not become transactions.
_WITHOUT_TRANSACTION = (admin_pb2.FINDING_KIND_EVENTS_REJECTED, admin_pb2.FINDING_KIND_RELAY_SILENT)
_OPERATIONS = {"TRYING": "Try", "CONFIRMING": "Confirm", "CANCELLING": "Cancel"}


@click.group(cls=CommandGroup)
def tx() -> None:
    """List, inspect and manage transactions.

    With `-` as XID, a command reads xids from stdin, one per line.
    """


for _command in (*COMMANDS, bulk):
    tx.add_command(_command)


# ---------------------------------------------------------------- list


@tx.command("list")
@click.option("--state", metavar="STATE", help="In this state: TRYING, CONFIRMING, ...")
@click.option("--name", metavar="NAME", help="With this name, such as order.submit.")
@click.option("--label", metavar="KEY=VALUE", multiple=True, help="With this label; repeatable.")
@click.option(
    "--text",
    metavar="WORDS",
    help="With these whole words in the id or in a label, in any letter case: 17 finds order-17.",
)
@click.option("--participant", metavar="NAME", help="With a branch of this participant.")
@click.option("--initiator", metavar="NAME", help="Started with a token of this name.")
@click.option(
    "--stuck",
    is_flag=True,
    help="Stuck: a call was refused or keeps failing, or a fence disagrees.",
)
@click.option("--cause", metavar="ID", help="Stuck with this cause; see `tx causes`.")
@click.option(
    "--paused", is_flag=True, help="Paused by an operator, or after the journal lost history."
)
@click.option("--open", is_flag=True, help="Open: neither closed nor scheduled.")
@click.option("--waiting", is_flag=True, help="Undecided, and waiting for a payment or a Commit.")
@click.option("--scheduled", is_flag=True, help="Scheduled: only delayed deliveries are left.")
@click.option(
    "--since",
    type=period_start,
    metavar="TIME",
    help="Started within a duration, or since a date or time: 1h, 2027-01-09, 14:30.",
)
@click.option(
    "--older-than",
    type=period_start,
    metavar="TIME",
    help="Started before this, written like --since.",
)
@click.option(
    "--filter",
    "filter_",
    metavar="FILTER",
    help="Filter expression, such as: state=TRYING AND stuck=true.",
)
@click.option(
    "--limit", type=click.IntRange(1), default=50, help="Maximum number of rows. [default 50]"
)
@click.option("--oldest-first", is_flag=True, help="Print the same transactions in reverse order.")
@output_option
@remote_options
def list_(
    output: Format, server: str, timeout: int, limit: int, filter_: str | None, **terms: Any
) -> None:
    """List transactions that match all given conditions, newest first."""
    step = -1 if terms.pop("oldest_first") else 1
    words = terms.pop("text")
    conditions = _filter(filter_, **terms)
    with connected(server, timeout) as client:
        if words is None:
            found = search(client, conditions, limit)
        else:
            found = search_words(client, conditions, words, limit)
    _print_summaries(output, found.rows[::step], found.now)
    print_remaining(found.remaining, limit)
    if found.unknown_participant:
        click.echo(no_such_participant(found.unknown_participant), err=True)
    elif words and not found.rows:
        click.echo(f"{HOW_WORDS_MATCH} {RETENTION}", err=True)


def _filter(
    filter_: str | None,
    label: tuple[str, ...],
    since: timedelta | datetime | None,
    older_than: timedelta | datetime | None,
    **others: Any,
) -> str:
    """Convert the options of `tx list` to a filter. The `others` are named after their keys."""
    terms = [filter_] if filter_ and filter_.strip() else []
    for each in label:
        key, equals, value = each.partition("=")
        if not key or not equals:
            raise CommandError(
                "the transactions could not be listed",
                f"--label must have a key and a value, got {each!r}",
                "Write --label KEY=VALUE.",
                USAGE,
            )
        terms.append(f"label.{quoted(key)}={quoted(value)}")
    terms += [f"{key}={quoted(value)}" for key, value in others.items() if isinstance(value, str)]
    terms += [f"{key}=true" for key, value in others.items() if value is True]
    ages = {"newer_than": since, "older_than": older_than}
    terms += [f"{key}={_written(age)}" for key, age in ages.items() if age is not None]
    return " AND ".join(terms)


def _written(start: timedelta | datetime) -> str:
    if isinstance(start, datetime):
        return start.isoformat()
    return write_ms(start // timedelta(milliseconds=1))


def _print_summaries(output: Format, rows: list[Any], now: int) -> None:
    def state(row: Any) -> str:
        state, mark = state_name(row.state), mark_name(row.mark)
        return state if mark in (state, "IN_PROGRESS") else f"{mark} {state.lower()}"

    columns: list[Column] = [
        ("XID", lambda row: row.xid),
        ("NAME", lambda row: row.name or "-"),
        ("STATE", state),
        ("STARTED", lambda row: ago(micros(row, "created_at"), now)),
        ("SUMMARY", lambda row: row.headline),
    ]
    wide: list[Column] = [
        ("BRANCHES", lambda row: str(row.branches)),
        ("LABELS", lambda row: ", ".join(f"{k}={v}" for k, v in sorted(row.labels.items()))),
    ]
    print_rows(output, rows, columns, wide, empty="No transactions found.")


# ---------------------------------------------------------------- stuck


@tx.command()
@click.option(
    "--limit",
    type=click.IntRange(1),
    help=f"Maximum number of rows. [default {_TABLE_ROWS} in a table, otherwise all]",
)
@output_option
@remote_options
def stuck(output: Format, server: str, timeout: int, limit: int | None) -> None:
    """List stuck transactions, paused ones, and those with repeatedly failing calls.

    While the journal accepts no writes, the list also has the other open transactions.
    Events that no relay can hand over have no transaction, so their outboxes are named on stderr.
    """
    with connected(server, timeout) as client:
        # In this order, so that a transaction that becomes stuck meanwhile is found.
        called = search(client, "stuck=false AND waiting=false", _CALLED_SCAN_MAX)
        if stall := called.journal_stall:
            called = search(client, "stuck=false AND open=true", _CALLED_SCAN_MAX)
        stuck_rows = search(client, "stuck=true").rows
        paused_rows = search(client, "paused=true AND open=true").rows
        status = call(client, admin_pb2.ListCoordinatorsRequest(), "the relays could not be listed")
    failing_rows = [row for row in called.rows if row.needs_repair or row.waiting_for.attempts > 1]
    found = {row.xid: row for row in (*failing_rows, *stuck_rows, *paused_rows)}
    if limit is None and output in (Format.TABLE, Format.WIDE):
        limit = _TABLE_ROWS
    rows = sorted(found.values(), key=_urgency)[:limit]
    _print_stuck(output, rows, called.now, stall)
    if stall:
        click.echo(f"{stall}. Repair the journal; new transactions are not listed.", err=True)
    for finding in status.findings:
        if finding.kind in _WITHOUT_TRANSACTION:
            click.echo(f"{finding.summary}. {finding.advice}", err=True)
    if omitted := len(found) - len(rows):
        advice = f"Use --limit {len(found)} to list all, or `trypact tx causes` for a summary."
        click.echo(f"{omitted} more are not shown. {advice}", err=True)
    if called.remaining:
        click.echo(
            f"Of the transactions that are neither stuck nor paused, only the newest "
            f"{_CALLED_SCAN_MAX} with calls were searched for failures; "
            f"{remaining_text(called.remaining)} were not.",
            err=True,
        )


def _print_stuck(output: Format, rows: list[Any], now: int, stall: str) -> None:
    def since(row: Any) -> str:
        failing = micros(row.waiting_for, "first_failure_at")
        return briefly(now - (failing or micros(row, "created_at")))

    def next_attempt(row: Any) -> str:
        return ahead(micros(row.waiting_for, "next_attempt_at"), now).removeprefix("in ")

    columns: list[Column] = [
        ("XID", lambda row: row.xid),
        ("ADVICE", _advice),
        ("BLOCKED BY", lambda row: _blocked_by(row) or "-"),
        ("SINCE", since),
        ("ATTEMPTS", lambda row: str(row.waiting_for.attempts or "-")),
        ("NEXT", next_attempt),
        ("ERROR", lambda row: row.waiting_for.reason or row.stuck_reason or stall or "-"),
    ]
    wide: list[Column] = [
        ("STATE", lambda row: state_name(row.state)),
        ("ACTION", lambda row: row.waiting_for.action or "-"),
        ("NAME", lambda row: row.name or "-"),
    ]
    empty = (
        "The journal has no open transaction."
        if stall
        else "No transaction is stuck, paused or failing."
    )
    print_rows(output, rows, columns, wide, empty=empty)


def _blocked_by(tx: admin_pb2.TransactionSummary) -> str:
    """Return the call that blocks a transaction: `balance: Confirm money`; "" if there is none."""
    if not tx.HasField("waiting_for"):
        return ""
    branch = tx.waiting_for
    delivery = branch.kind in (
        transaction_pb2.BRANCH_KIND_MESSAGE,
        transaction_pb2.BRANCH_KIND_NOTICE,
    )
    operation = "Deliver" if delivery else _OPERATIONS.get(state_name(tx.state), "")
    return f"{branch.action.partition('.')[0]}: {operation} {branch.id}"


def _advice(row: Any) -> str:
    if row.needs_repair:
        return "investigate"
    return "resume" if row.paused else "wait"


def _advice_for_cause(cause: admin_pb2.Cause) -> str:
    return "investigate" if cause.needs_repair else "wait"


def _urgency(row: Any) -> tuple[bool, bool, int]:
    since = row.waiting_for.first_failure_at.seconds or row.created_at.seconds
    return not row.needs_repair, not row.stuck_reason, int(since)


@tx.command()
@click.option(
    "--limit",
    type=click.IntRange(1, PAGE_SIZE_MAX),
    default=50,
    help="Maximum number of rows. [default 50]",
)
@output_option
@remote_options
def causes(output: Format, server: str, timeout: int, limit: int) -> None:
    """Count all stuck transactions by the call that fails and its error.

    The advice is `investigate` if `trypact tx explain XID` recommends a fix, and `-o wide` shows
    the xids. Pass a cause's id to `trypact tx bulk --cause`.

    A participant that does not answer is one cause for all its actions. So are errors that differ
    only in numbers, UUIDs or hashes, which are shown as in their newest transaction. A transaction
    is counted for each of its first five causes.
    """
    request = admin_pb2.ListCausesRequest(page_size=limit)
    found = call_once(server, timeout, request, "the causes could not be listed")
    columns: list[Column] = [
        ("CAUSE", lambda row: row.id),
        ("TRANSACTIONS", _transactions_of_cause),
        ("SINCE", lambda row: briefly(micros(found, "now") - micros(row, "since"))),
        ("ADVICE", _advice_for_cause),
        ("CALL", _failing_call),
        ("ERROR", lambda row: as_example(row.reason, row.transactions) or "-"),
    ]
    wide: list[Column] = [("NEWEST", lambda row: ", ".join(row.xids))]
    empty = "No transaction is stuck."
    print_rows(output, found.causes, columns, wide, lambda row: row.id, empty)
    if found.omitted_causes:
        omitted = f"causes: {found.omitted_causes}, transactions: {found.omitted_transactions}"
        click.echo(f"Rarer causes are not shown ({omitted}).", err=True)


def _transactions_of_cause(cause: admin_pb2.Cause) -> str:
    return (
        f"{cause.transactions} ({cause.paused} paused)" if cause.paused else str(cause.transactions)
    )


def _failing_call(cause: admin_pb2.Cause) -> str:
    if cause.is_outage:
        return f"all calls to {cause.action.partition('.')[0]}"
    return f"{cause.operation} {cause.action}" if cause.action else "-"


# ---------------------------------------------------------------- show, explain, watch


@tx.command()
@click.argument("xids", metavar="XID...", nargs=-1, required=True)
@click.option(
    "--payloads",
    is_flag=True,
    help="Include payloads, results and exception messages. The audit log records it.",
)
@output_option
@remote_options
def show(xids: tuple[str, ...], payloads: bool, output: Format, server: str, timeout: int) -> None:
    """Show transactions with their branches, timeline and an explanation."""
    with connected(server, timeout) as client:
        responses, raise_errors = _show_each(client, xids, with_payloads=payloads)

    def view(response: Any) -> dict[str, Any]:
        return as_json(response.transaction) | {"explanation": as_text(response.explanation)}

    if output is Format.JSON and len(xids) == 1 and len(responses) == 1 and xids != ("-",):
        print_json(view(responses[0]))
    elif output not in (Format.TABLE, Format.WIDE):
        print_rows(output, responses, [], id_of=lambda row: row.transaction.summary.xid, view=view)
    else:
        for index, response in enumerate(responses):
            if index:
                click.echo()
            print_transaction(response, wide=output is Format.WIDE)
    raise_errors()


@tx.command()
@click.argument("xids", metavar="XID...", nargs=-1, required=True)
@click.option(
    "--payloads",
    is_flag=True,
    help="Include the message of a handler's exception. The audit log records it.",
)
@remote_options
def explain(xids: tuple[str, ...], payloads: bool, server: str, timeout: int) -> None:
    """Explain what blocks transactions and since when, and recommend an action for each."""
    with connected(server, timeout) as client:
        responses, raise_errors = _show_each(client, xids, with_payloads=payloads)
    for index, response in enumerate(responses):
        if index:
            click.echo()
        print_explanation(response)
    raise_errors()


def _show_each(
    client: AdminClient, xids: tuple[str, ...], *, with_payloads: bool
) -> tuple[list[Any], Callable[[], None]]:
    """Return the responses for all xids, and a function that raises the errors of the others."""
    unique_xids = read_xids(xids)
    responses, errors = [], []
    for xid in unique_xids:
        request = admin_pb2.ShowTransactionRequest(xid=xid, include_payloads=with_payloads)
        try:
            message = f"transaction {xid} could not be shown"
            responses.append(call(client, request, message))
        except CommandError as error:
            errors.append(error)
    return responses, lambda: raise_combined(errors, len(unique_xids), "shown")


@tx.command()
@click.argument("xid")
@click.option(
    "--every",
    type=duration_ms,
    default="500ms",
    metavar="DURATION",
    help="Polling interval. [default 500ms]",
)
@remote_options
def watch(xid: str, every: int, server: str, timeout: int) -> None:
    """Print new timeline entries of a transaction until it is closed.

    After the first response, it keeps retrying if the coordinator becomes unreachable.
    """
    request = admin_pb2.ShowTransactionRequest(xid=xid)
    never, last = Event(), None
    failed = f"transaction {xid} could not be watched"
    log = logging.getLogger("trypact.cli")
    # A fault of the first call is an error of the command.
    log.disabled = True
    with connected(server, timeout, log) as client:
        response = call(client, request, failed)
        log.disabled = False
        while True:
            last = print_new_entries(response.transaction, last)
            if is_closed(response.transaction):
                return
            never.wait(every / 1_000)
            response = poll(client, request, failed) or response

"""`trypact audit`: lists and verifies the audit log.

On the coordinator's host, these commands use its Unix socket, which needs no token.
"""

from datetime import UTC, datetime, timedelta
from typing import Any

import click
from trypact._shared.command_line.command_group import CommandGroup
from trypact._shared.protocol.admin_socket import local_socket
from trypact.v1 import access_pb2

from trypact_coordinator.cli.connection import call, call_once, connected, remote_options
from trypact_coordinator.cli.errors import CommandError
from trypact_coordinator.cli.output import (
    Column,
    Format,
    ago,
    output_option,
    print_remaining,
    print_rows,
)
from trypact_coordinator.console.model.audit import audit_command
from trypact_coordinator.message_fields import audit_row_name, micros

_PAGE_SIZE = 500


@click.group(cls=CommandGroup)
def audit() -> None:
    """List and verify the audit log of commands, access changes and denied calls."""


@audit.command("list")
@click.option("--actor", default="", metavar="NAME", help="Only rows of this person or service.")
@click.option(
    "--command", default="", metavar="COMMAND", help="Only rows of this command, such as pause."
)
@click.option("--xid", default="", metavar="XID", help="Only rows of this transaction.")
@click.option(
    "--partial", is_flag=True, help="Match any part of the name and the xid, in any letter case."
)
@click.option(
    "--day", type=click.DateTime(["%Y-%m-%d"]), metavar="DATE", help="Only rows of this day (UTC)."
)
@click.option(
    "--limit", type=click.IntRange(1), default=50, help="Maximum number of rows. [default 50]"
)
@output_option
@remote_options
def list_(
    output: Format, server: str, timeout: int, limit: int, day: datetime | None, **fields: Any
) -> None:
    """List the rows that match all given conditions, newest first."""
    request = access_pb2.ListAuditRequest(
        actor=fields["actor"],
        command=audit_command(fields["command"]),
        target=fields["xid"],
        is_partial=fields["partial"],
    )
    if day is not None:
        start = day.replace(tzinfo=UTC)
        request.since.FromDatetime(start)
        request.until.FromDatetime(start + timedelta(days=1))
    rows: list[Any] = []
    with connected(local_socket(server), timeout) as client:
        while True:
            request.page_size = min(limit - len(rows), _PAGE_SIZE)
            request.count_remaining = limit - len(rows) <= _PAGE_SIZE
            page = call(client, request, "the audit log could not be listed")
            rows += page.rows
            request.page_token = page.next_page_token
            if not page.next_page_token or len(rows) >= limit:
                break
    now = micros(page, "now")
    columns: list[Column] = [
        ("WHEN", lambda row: ago(micros(row, "at"), now)),
        ("ACTOR", lambda row: row.actor),
        ("COMMAND", lambda row: row.command),
        ("TARGET", lambda row: " ".join(filter(None, [row.target, row.branch_id])) or "-"),
        ("RESULT", lambda row: row.result),
        ("REASON", lambda row: row.reason or row.detail or "-"),
    ]
    wide: list[Column] = [
        ("CLIENT", lambda row: row.client),
        ("PEER", lambda row: row.peer),
        ("ROW", audit_row_name),
        ("HASH", lambda row: row.hash),
    ]
    print_rows(
        output,
        rows,
        columns,
        wide,
        id_of=audit_row_name,
        empty="The audit log has no such row.",
    )
    print_remaining(page.remaining, limit)


@audit.command()
@click.option(
    "--head",
    "heads",
    multiple=True,
    metavar="HASH",
    help="Hash of a row that must exist, from a coordinator's log. Pass the last hash of each "
    "chain. Without it, changes by a database administrator can go unnoticed.",
)
@remote_options
def verify(heads: tuple[str, ...], server: str, timeout: int) -> None:
    """Check that no row was changed, moved or deleted. Exits with 1 otherwise."""
    request = access_pb2.VerifyAuditRequest(heads=heads)
    error_message = "the audit log could not be verified"
    response = call_once(local_socket(server), timeout, request, error_message)
    if response.problems:
        found = [f"row {audit_row_name(each)} {each.why}" for each in response.problems]
        if further := response.problems_total - len(found):
            found.append(f"{further} further rows have problems")
        raise CommandError(
            "the audit log was changed",
            "; ".join(found),
            "Compare the log with a backup of the journal, and with the `audit` lines in each "
            "coordinator's log.",
        )
    for head in response.pruned_heads:
        click.echo(f"The head {head} proves nothing, because its retention has ended.", err=True)
    if response.HasField("last"):
        last = response.last
        click.echo(f"{response.rows} rows verified, up to row {audit_row_name(last)}")
        click.echo(last.hash)
    else:
        click.echo("The audit log is empty.")

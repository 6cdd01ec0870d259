"""`trypact inbox`: list, retry and skip messages of a consumer group."""

from collections.abc import Callable
from typing import Any

import click

from trypact._shared.command_line.command_group import CommandGroup
from trypact._shared.optional_imports import requires_extra

with requires_extra("trypact inbox"):
    from sqlalchemy import Connection, MetaData

    from trypact._concurrency.clock import now_us
    from trypact.errors import InvalidRequest
    from trypact.inbox._inbox import PAGE_MAX, Entry, Inbox
    from trypact.inbox._tables import OPEN_STATES, State, inbox_table
    from trypact.outbox._message_cli import (
        NotFound,
        ago,
        id_arguments,
        print_result,
        run_in_transaction,
        selected_ids,
        show,
        state_options,
        table_options,
        until,
    )


@click.group(cls=CommandGroup)
def inbox() -> None:
    """List the messages of an inbox; retry or skip them."""


def _inbox_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that select the inbox."""
    group = click.option(
        "--group", required=True, metavar="NAME", help="The consumer group, as in Inbox(NAME)."
    )
    return table_options("inbox")(group(command))


@inbox.command("list")
@_inbox_options
@state_options(State, PAGE_MAX)
def list_(database: str, table: str, group: str, states: tuple[str, ...], limit: int) -> None:
    """Count the messages in each state, and list open ones, oldest first."""
    wanted = [State[state] for state in states] or list(OPEN_STATES)

    def read(box: Inbox, connection: Connection) -> Any:
        return box.counts(connection), box.entries(connection, wanted, limit)

    counts, entries = _run(database, table, group, read)
    now = now_us()
    ages = [(str(one.state), one.messages, now - one.oldest_at) for one in sorted(counts, key=str)]
    show(ages, [_line(entry, now) for entry in entries])


@inbox.command()
@_inbox_options
@id_arguments("All dead messages.")
def retry(database: str, table: str, group: str, ids: tuple[str, ...], everything: bool) -> None:
    """Retry the dead or failed messages IDS now; a running consumer reads them from the inbox."""
    selected = selected_ids(ids, everything, "dead")
    count = _run(database, table, group, lambda box, one: box.retry(one, selected))
    print_result(count, ids, "will be retried", "do not exist, or are neither dead nor failed")


@inbox.command()
@_inbox_options
@click.argument("ids", nargs=-1, required=True)
def skip(database: str, table: str, group: str, ids: tuple[str, ...]) -> None:
    """Mark the messages IDS as done without effects, and delete their payloads."""
    count = _run(database, table, group, lambda box, one: box.skip(one, ids))
    print_result(count, ids, "skipped", "do not exist or are done")


def _run[ResultT](
    database: str, table: str, group: str, work: Callable[[Inbox, Connection], ResultT]
) -> ResultT:
    try:
        box = Inbox(group, table=inbox_table(MetaData(), table))
    except InvalidRequest as error:
        raise click.UsageError(f"--{error}") from error

    def run(connection: Connection) -> ResultT:
        if groups := box.other_groups(connection):
            raise NotFound(
                f"the group {group!r} has no messages; groups with messages: {', '.join(groups)}"
            )
        return work(box, connection)

    return run_in_transaction(database, f"inbox {table}", run)


def _line(entry: Entry, now: int) -> tuple[str, ...]:
    numbers = (str(entry.attempts), ago(now - entry.created_at))
    retry = "" if entry.due_at is None else until(entry.due_at, now)
    return (entry.id, entry.topic, entry.key or "", entry.state, *numbers, retry, entry.last_error)

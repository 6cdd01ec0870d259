"""`trypact outbox`: list, resend and skip messages."""

from collections.abc import Callable
from typing import Any, TypeVar

import click

from trypact._optional_imports import requires_extra
from trypact._protocol.command_group import CommandGroup

with requires_extra("trypact outbox"):
    from sqlalchemy import Connection, MetaData

    from trypact.outbox._message import OPEN_STATES, State
    from trypact.outbox._message_cli import (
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
    from trypact.outbox._outbox import PAGE_MAX, Count, Entry, Outbox
    from trypact.outbox._tables import outbox_table

ResultT = TypeVar("ResultT")


@click.group(cls=CommandGroup)
def outbox() -> None:
    """List the messages of an outbox; resend or skip them."""


@outbox.command("list")
@table_options("outbox")
@state_options(State, PAGE_MAX)
def list_(database: str, table: str, states: tuple[str, ...], limit: int) -> None:
    """Count the messages in each state, and list open ones, oldest first."""
    wanted = [State[state] for state in states] or list(OPEN_STATES)

    def read(box: Outbox, connection: Connection) -> Any:
        now = box.now(connection)
        return box.counts(connection), box.entries(connection, wanted, limit), now

    counts, entries, now = _run(database, table, read)
    ages = [(_state(count), count.messages, now - count.oldest_at) for count in sorted(counts)]
    show(ages, [_line(entry, now) for entry in entries])


@outbox.command()
@table_options("outbox")
@id_arguments("All failed messages, dead ones included.")
def resend(database: str, table: str, ids: tuple[str, ...], everything: bool) -> None:
    """Publish the failed or skipped messages IDS again, without delay."""
    selected = selected_ids(ids, everything, "failed")
    count = _run(database, table, lambda box, connection: box.resend(connection, selected))
    print_result(count, ids, "will be sent again", "do not exist or have not failed")


@outbox.command()
@table_options("outbox")
@click.argument("ids", nargs=-1, required=True)
def skip(database: str, table: str, ids: tuple[str, ...]) -> None:
    """Close the messages IDS: they are not published again, and do not block their keys."""
    count = _run(database, table, lambda box, connection: box.skip(connection, ids))
    print_result(count, ids, "skipped", "do not exist or are delivered")


def _run(database: str, table: str, work: Callable[[Outbox, Connection], ResultT]) -> ResultT:
    box = Outbox(table=outbox_table(MetaData(), table))
    return run_in_transaction(database, f"outbox {table}", lambda connection: work(box, connection))


def _state(count: Count) -> str:
    return f"{count.state} (dead)" if count.dead else str(count.state)


def _line(entry: Entry, now: int) -> tuple[str, ...]:
    if entry.due_at is None:
        retry = {State.FAILED: "dead", State.NEW: "blocked"}.get(entry.state, "")
    else:
        retry = until(entry.due_at, now)
    numbers = (str(entry.attempts), ago(now - entry.created_at))
    return (entry.id, entry.topic, entry.key, entry.state, *numbers, retry, entry.last_error)

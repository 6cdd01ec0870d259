"""`trypact journal`: migrate, copy, prune and verify a journal, without a coordinator."""

import os
from collections.abc import Callable, Coroutine
from typing import Any

import click

from trypact_coordinator.cli.connection import duration_ms
from trypact_coordinator.cli.errors import CommandError
from trypact_coordinator.cli.output import Format, output_option, print_json, print_table
from trypact_coordinator.settings import DEV_JOURNAL, FIELDS, variable_of
from trypact_coordinator.text import csv_text


@click.group()
def journal() -> None:
    """Migrate, copy, prune and verify a journal.

    These commands open the journal itself; they do not need a coordinator.
    """


def _journal_option(command: Callable[..., Any]) -> Callable[..., Any]:
    default = str(FIELDS["journal"].default)
    return click.option(
        "--journal",
        "url",
        envvar=variable_of("journal"),
        default=default,
        metavar="URL",
        help=f"{FIELDS['journal'].metadata['help']} [{variable_of('journal')}; default {default}]",
    )(command)


@journal.command()
@_journal_option
def migrate(url: str) -> None:
    """Migrate the schema to this version, or create it in an empty database.

    Coordinators of the previous version can run meanwhile on PostgreSQL, unless this version needs
    a stop of all. Then it fails.
    """
    from trypact_coordinator.journal import maintenance

    result = _run(maintenance.migrate(url))
    before, after = result.version_before, result.version_after
    if before == after:
        click.echo(f"The schema already has version {after}.", err=True)
    else:
        click.echo(f"The schema was migrated from version {before} to {after}.", err=True)


@journal.command()
@_journal_option
@click.option(
    "--older-than",
    type=duration_ms,
    required=True,
    metavar="DURATION",
    help="Minimum time since the transactions were settled, such as 30d. Required.",
)
def prune(url: str, older_than: int) -> None:
    """Delete old closed transactions.

    Fails while a coordinator runs on the journal: it prunes by itself. The outcomes are kept, so
    that the xids are not executed again.
    """
    from trypact_coordinator.journal import maintenance

    owner = f"trypact journal prune, process {os.getpid()}"
    deleted = _run(maintenance.prune(url, owner, older_than * 1_000))
    noun = "transaction" if deleted == 1 else "transactions"
    click.echo(f"{deleted} {noun} deleted.", err=True)


@journal.command()
@click.argument("source", metavar="FROM")
@click.argument("target", metavar="TO")
def copy(source: str, target: str) -> None:
    """Copy a journal to an empty database, with its open transactions.

    FROM and TO are journal URLs, such as sqlite:///trypact.db and postgresql://user@host/database.
    Fails while a coordinator runs on either. Then start the coordinator with TO. It does not start
    on FROM any more, unless it is started with --journal-moved.
    """
    from trypact_coordinator.journal import copying

    copied = _run(copying.copy(source, target, f"trypact journal copy, process {os.getpid()}"))
    click.echo(
        f"Copied: transactions {copied.transactions} (open {copied.open}), outcomes "
        f"{copied.outcomes}, instances {copied.instances}, tokens {copied.tokens}, rows of the "
        f"audit log {copied.audit}.",
        err=True,
    )


@journal.command("mark-restored")
@_journal_option
def mark_restored(url: str) -> None:
    """Record that a journal is a restored backup or a copy, before a coordinator uses it.

    The coordinators then read the participants' fences before they decide an older transaction.
    The journal also accepts its new location, and gets a new key for its positions. Fails while a
    coordinator runs on the journal.
    """
    from trypact_coordinator.journal import maintenance

    _run(maintenance.mark_restored(url, f"trypact journal mark-restored, process {os.getpid()}"))
    click.echo("The journal is marked. Start a coordinator, and run `trypact reconcile`.", err=True)


@journal.command()
@_journal_option
@output_option
def verify(url: str, output: Format) -> None:
    """Check every row for contradictions, without changing anything.

    Exits with 1 if there are problems. Can run beside a coordinator.
    """
    from trypact_coordinator.journal import maintenance

    _require_existing_default(url)
    report = _run(maintenance.verify(url))
    if output in (Format.JSON, Format.JSONL):
        print_json(_view(report))
    elif output is Format.CSV:
        click.echo(csv_text([_view(report)]), nl=False)
    elif output is Format.IDS:
        for xid in dict.fromkeys(xid for xid, _ in report.problems):
            click.echo(xid)
    else:
        rows = [[state.name, str(count)] for state, count in report.states.items()]
        rows += [["total", str(report.transactions)], ["open", str(report.open)]]
        rows += [["stuck", str(report.stuck)], ["paused", str(report.paused)]]
        print_table(["STATE", "TRANSACTIONS"], rows)
        click.echo(f"schema version {report.schema_version}", err=True)
        for xid, problem in report.problems:
            click.echo(f"{xid}: {problem}", err=True)
    if report.problems_total:
        raise CommandError(
            "the journal is inconsistent",
            f"{report.problems_total} problems were found",
            "Keep a copy of the journal and report the problems. Do not delete anything.",
        )


def _view(report: Any) -> dict[str, Any]:
    return {
        "schema_version": report.schema_version,
        "transactions": report.transactions,
        "states": {state.name: count for state, count in report.states.items()},
        "open": report.open,
        "stuck": report.stuck,
        "paused": report.paused,
        "instances": report.instances,
        "problems": [{"xid": xid, "problem": problem} for xid, problem in report.problems],
        "problems_total": report.problems_total,
    }


def _run(main: Coroutine[Any, Any, Any]) -> Any:
    import asyncio

    return asyncio.run(main)


def _require_existing_default(url: str) -> None:
    """Raise CommandError if the URL is the default and its file does not exist."""
    from trypact_coordinator.journal.url import is_sqlite, sqlite_path

    default = str(FIELDS["journal"].default)
    if url == default and is_sqlite(url) and not sqlite_path(url).exists():
        raise CommandError(
            "there is no journal to verify",
            f"{default}, the default of `trypact serve`, does not exist",
            f"Name the journal with --journal. `trypact dev` uses {DEV_JOURNAL}.",
        )

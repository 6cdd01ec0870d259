"""`trypact tx bulk`: one operator command for many transactions, after a preview."""

import asyncio
import sys
from typing import Any

import click
from trypact._shared.protocol.limits import BULK_RATE_DEFAULT, BULK_RATE_MAX
from trypact._shared.protocol.metadata import token_metadata
from trypact.v1 import admin_pb2

from trypact_coordinator.admin_client import AdminClient
from trypact_coordinator.cli.connection import call, connected, read_xids, remote_options
from trypact_coordinator.cli.errors import FAILED, PARTLY_DONE, USAGE, CommandError, from_rpc_error
from trypact_coordinator.cli.output import print_prose, print_table
from trypact_coordinator.cli.tx.actions import (
    journal_only_option,
    reason_options,
)
from trypact_coordinator.cli.tx.search import no_such_participant, search
from trypact_coordinator.console.bulk import ErrorFilter, Plan, Run, filter_for
from trypact_coordinator.console.model.commands import find_bulk_command
from trypact_coordinator.message_fields import remaining_text
from trypact_coordinator.text import one_line, quoted

_NAMES = ("retry", "wake", "pause", "resume", "cancel", "skip-branch")
_NOTHING_CHANGED = "no transaction was changed"
# Between the reports of the progress, in a terminal and in a pipe.
_TERMINAL_INTERVAL_S = 0.2
_PIPE_INTERVAL_S = 5.0


@click.command()
@click.argument("name", metavar="COMMAND", type=click.Choice(_NAMES))
@click.argument("xids", metavar="[XID]...", nargs=-1)
@click.option(
    "--cause", metavar="ID", help="Select transactions stuck with this cause; see `tx causes`."
)
@click.option(
    "--filter", "filter_", metavar="FILTER", help="Select matching transactions, as in `tx list`."
)
@click.option(
    "--error",
    default="",
    metavar="WORDS",
    help="Of the selected transactions, change only those whose error has these words.",
)
@click.option(
    "--rate",
    type=click.IntRange(1, BULK_RATE_MAX),
    default=BULK_RATE_DEFAULT,
    help=f"Maximum transactions per second. [default {BULK_RATE_DEFAULT}]",
)
@click.option("--yes", is_flag=True, help="Continue after the preview without a prompt.")
@journal_only_option
@reason_options
@remote_options
def bulk(
    name: str, xids: tuple[str, ...], cause: str | None, filter_: str | None, **options: Any
) -> None:
    """Run retry, wake, pause, resume, cancel or skip-branch on many transactions.

    Shows their number and the effects first, and then changes exactly these transactions.

    With --cause or the filter participant=NAME, retry and skip-branch change only the branches of
    that cause or participant. Otherwise skip-branch leaves out transactions with several causes.
    It skips only stuck branches, unless the participant was removed. The other commands apply to
    whole transactions, and wake and pause leave out those in which that participant has finished.

    It changes the oldest transactions first, lists the rejected ones, and sends a call without a
    response up to 10 times. Any other error stops it.

    retry then waits up to 10 seconds for the calls in flight, and exits with an error if a
    transaction is still stuck. skip-branch prints the result of each branch. If it is interrupted,
    the skips in flight have the result NO_RESPONSE; retry each of them with `tx skip-branch`.
    """
    terms = [term for term in (filter_, cause and f"cause={quoted(cause)}") if term]
    if bool(xids) == bool(terms):
        fix = "Pass either xids, or --cause or --filter."
        raise CommandError(_NOTHING_CHANGED, "the selection is missing or ambiguous", fix, USAGE)
    if options["journal_only"] and name != "skip-branch":
        raise click.UsageError("--journal-only applies only to skip-branch")
    with connected(options["server"], options["timeout"]) as client:
        plan = _plan(client, name, read_xids(xids), terms, options["error"].strip())
        _print_preview(name, plan)
        if not plan.commands:
            return
        if not options["yes"]:
            _confirm()
        run = Run(plan)
        try:
            asyncio.run(_execute(client, run, options))
        finally:
            _print_skips(run)
            for xid, message in run.rejected.items():
                click.echo(f"rejected {xid}: {one_line(message)}", err=True)
            if run.delayed:
                click.echo(run.delay(), err=True)
            click.echo(_progress(run))
    _raise_if_incomplete(run, options["server"])


def _plan(client: AdminClient, name: str, xids: list[str], terms: list[str], error: str) -> Plan:
    plan = Plan(find_bulk_command(name) or admin_pb2.COMMAND_KIND_UNSPECIFIED, ErrorFilter(error))
    if terms:
        filter_ = filter_for(plan.kind, *terms)
        found = search(client, filter_, plan.capacity, command_kind=plan.kind)
        plan.add(found.rows)
        plan.remaining, plan.unknown_participant = found.remaining, found.unknown_participant
    for xid in xids:
        request = admin_pb2.ShowTransactionRequest(xid=xid)
        shown = call(client, request, _NOTHING_CHANGED)
        plan.add([shown.transaction.summary])
    return plan


def _print_preview(name: str, plan: Plan) -> None:
    click.echo(f"Transactions for {name}: {len(plan.commands)}")
    if plan.other_errors:
        click.echo(f"Not included, because they have other errors: {plan.other_errors}")
    if plan.excluded:
        click.echo(f"Not included, because the command does not apply to them now: {plan.excluded}")
    elif plan.unknown_participant:
        click.echo(no_such_participant(plan.unknown_participant))
    elif not plan.read:
        click.echo("Nothing to do. `trypact tx causes` shows whether any transactions are stuck.")
    if plan.ambiguous:
        print_prose(
            f"In {plan.ambiguous} of them, the branch to skip is ambiguous. Select them with "
            "--cause or --filter participant=NAME."
        )
    if plan.remaining:
        more = remaining_text(plan.remaining)
        click.echo(f"Only the newest {plan.read} were read, and {more} match.")
    errors = [(each.text, len(each.xids)) for each in plan.errors()]
    for title, groups in (("ERROR", errors), ("EFFECT", plan.effects())):
        if groups:
            print_table(["COUNT", title], [[str(count), text] for text, count in groups])
    if plan.is_irreversible and len(errors) > 1:
        click.echo("The errors differ. Check that the command is right for each of them.")
    if plan.is_irreversible:
        click.echo("This cannot be undone.")


def _confirm() -> None:
    click.echo("Continue? [y/N] ", err=True, nl=False)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        click.echo(err=True)
        fix = "Answer y, or add --yes."
        raise CommandError(_NOTHING_CHANGED, "the preview was not confirmed", fix)


async def _execute(client: AdminClient, run: Run, options: dict[str, Any]) -> None:
    async def send(request: Any) -> Any:
        return await client.call_async(request, token_metadata())

    is_terminal = sys.stderr.isatty()
    interval_s = _TERMINAL_INTERVAL_S if is_terminal else _PIPE_INTERVAL_S
    running = run.execute(
        send,
        options["actor"],
        options["reason"],
        options["rate"],
        journal_only=options["journal_only"],
    )
    task = asyncio.create_task(running)
    while not (await asyncio.wait([task], timeout=interval_s))[0]:
        # In a terminal, the next line overwrites this one.
        click.echo(_progress(run) + ("\x1b[K\r" if is_terminal else "\n"), err=True, nl=False)
    if is_terminal:
        click.echo("\x1b[K", err=True, nl=False)
    task.result()


def _print_skips(run: Run) -> None:
    for advice in sorted({each.advice for each in run.skipped}):
        group = sorted(each for each in run.skipped if each.advice == advice)
        rows = [[each.xid, each.branch_id, each.result] for each in group]
        print_table(["XID", "BRANCH", "RESULT"], rows)
        print_prose(advice)


def _progress(run: Run) -> str:
    has_results = run.is_retry and (run.changed or run.unchanged)
    return f"{run.progress()}; {run.results()}" if has_results else run.progress()


def _raise_if_incomplete(run: Run, server: str) -> None:
    total = len(run.plan.commands)
    if run.error:
        error = from_rpc_error(run.error.__cause__, "", server)
        raise CommandError(
            f"the command was stopped with {run.remaining} of {total} transactions remaining",
            error.cause,
            error.fix,
            PARTLY_DONE if run.changed else error.exit_code,
        )
    if run.stuck:
        raise CommandError(
            f"{run.stuck} of {total} transactions are still stuck",
            "the retry has not removed their cause",
            "`trypact tx causes` shows the errors. Fix the participant, and retry again.",
            PARTLY_DONE if run.succeeded else FAILED,
        )
    if run.rejected:
        fix = "Rerun the command for a new preview."
        if run.plan.kind == admin_pb2.COMMAND_KIND_SKIP_BRANCH:
            fix += " If a participant is gone or has no fence, add --journal-only."
        raise CommandError(
            f"{len(run.rejected)} of {total} transactions could not be changed",
            "see the errors above",
            fix,
            PARTLY_DONE if run.changed else FAILED,
        )

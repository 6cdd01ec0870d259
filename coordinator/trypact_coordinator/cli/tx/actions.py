"""The commands of `trypact tx` that change transactions, such as retry, cancel and skip-branch.

They have no prompts, for use in scripts. The required reason and the operator's name are written
to the transaction's timeline. No command can reverse a decision.
"""

import getpass
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import click
from trypact.v1 import admin_pb2, transaction_pb2

from trypact_coordinator.cli.connection import (
    call,
    connected,
    duration_ms,
    read_xids,
    remote_options,
)
from trypact_coordinator.cli.errors import FAILED, PARTLY_DONE, CommandError
from trypact_coordinator.cli.output import Format, output_option, print_prose, print_rows
from trypact_coordinator.duration_syntax import write_ms
from trypact_coordinator.message_fields import skip_advice, state_name

journal_only_option = click.option(
    "--journal-only",
    is_flag=True,
    help="Skip without calling the participant, if it is gone or has no fence. Its fence row stays "
    "open, so the operation may have taken effect, or may still do so.",
)


class _Results(NamedTuple):
    """The texts for the column RESULT, for a changed and for an unchanged transaction."""

    changed: str
    unchanged: str
    # Whether the command takes effect only through calls to participants, which a pause delays.
    needs_calls: bool = True

    def of(self, response: Any) -> str:
        text = self.unchanged if response.is_unchanged else self.changed
        return f"{text}, but paused" if self.is_delayed(response) else text

    def is_delayed(self, response: Any) -> bool:
        return self.needs_calls and bool(response.transaction.pause_effect)


def _action_options(command: Callable[..., Any]) -> Callable[..., Any]:
    return reason_options(output_option(remote_options(command)))


def reason_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options `--reason` and `--actor` to a command."""
    reason = click.option(
        "--reason", required=True, metavar="TEXT", help="Reason to record in the timeline."
    )
    actor = click.option(
        "--actor",
        default=user_name,
        metavar="NAME",
        help="Your name, as recorded in the timeline. [default $USER]",
    )
    return reason(actor(command))


def user_name() -> str:
    """Return the name of the operating system's user."""
    try:
        return getpass.getuser()
    except KeyError, OSError:
        return "unknown"


def _simple(name: str, request: type, results: _Results, help_: str) -> click.Command:
    """Create a command whose only arguments are xids."""

    @click.command(name, help=help_)
    @click.argument("xids", metavar="XID...", nargs=-1, required=True)
    @_action_options
    def command(xids: tuple[str, ...], reason: str, actor: str, **options: Any) -> None:
        requests = [(xid, request(xid=xid, reason=reason, actor=actor)) for xid in read_xids(xids)]
        _call_each(requests, results, **options)

    return command


_for_pivot = click.option(
    "--for-pivot",
    is_flag=True,
    help="Decide in place of a pivot whose handler keeps failing, or whose participant was "
    "removed. Confirm if its effect exists, and cancel otherwise. If its fence already has an "
    "answer, that answer decides. Rerun the command if it is interrupted.",
)


@click.command("cancel")
@click.argument("xids", metavar="XID...", nargs=-1, required=True)
@_for_pivot
@_action_options
def cancel(xids: tuple[str, ...], for_pivot: bool, reason: str, actor: str, **options: Any) -> None:
    """Cancel undecided transactions.

    After a pivot was sent, that is possible only with --for-pivot. A paused transaction is undone
    only after it is resumed.
    """
    request = partial(
        admin_pb2.DecideTransactionRequest,
        decision=transaction_pb2.DECISION_CANCEL,
        for_pivot=for_pivot,
        reason=reason,
        actor=actor,
    )
    requests = [(xid, request(xid=xid)) for xid in read_xids(xids)]
    _decide(requests, "cancel", for_pivot=for_pivot, **options)


@click.command("confirm")
@click.argument("xid")
@click.argument("branch_ids", metavar="BRANCH...", nargs=-1, required=True)
@_for_pivot
@_action_options
def confirm(
    xid: str, branch_ids: tuple[str, ...], for_pivot: bool, reason: str, actor: str, **options: Any
) -> None:
    """Confirm an undecided transaction that has exactly the named branches.

    Name all tcc and saga branches that the initiator's code runs. Do not copy them from `tx show`,
    because the initiator may have stopped before it added the last one. Every Try must have
    returned OK.
    """
    decision = transaction_pb2.DECISION_CONFIRM
    request = admin_pb2.DecideTransactionRequest(
        xid=xid,
        decision=decision,
        branch_ids=branch_ids,
        for_pivot=for_pivot,
        reason=reason,
        actor=actor,
    )
    _decide([(xid, request)], "confirm", for_pivot=for_pivot, **options)


def _decide(
    requests: Sequence[tuple[str, Any]], name: str, *, for_pivot: bool, **options: Any
) -> None:
    results = _Results(f"decided {name}", f"unchanged: was already decided {name}")
    # A failed decision for a pivot may still have changed the transaction: the pivot's calls may
    # have ended, or its own answer may have decided.
    failure = "decided as requested" if for_pivot else "changed"
    decided = _call_each(requests, results, failure=failure, **options)
    if for_pivot and options["output"] in (Format.TABLE, Format.WIDE):
        pivots = ((tx, branch) for tx in decided for branch in tx.branches if branch.pivot)
        for tx, pivot in pivots:
            if pivot.skip_advice:
                print_prose(f"{tx.summary.xid}: {pivot.skip_advice}")


@click.command("extend")
@click.argument("xids", metavar="XID...", nargs=-1, required=True)
@click.option(
    "--to",
    "timeout_ms",
    type=duration_ms,
    required=True,
    metavar="DURATION",
    help="The new timeout, counted from the start of the transaction; at most 30d.",
)
@_action_options
def extend(xids: tuple[str, ...], timeout_ms: int, reason: str, actor: str, **options: Any) -> None:
    """Give undecided transactions more time, for example for a bank transfer.

    The new deadline must not be later than the expiry of any reservation. No command shortens a
    timeout, but the transaction can still be cancelled.
    """
    request = partial(
        admin_pb2.ExtendTransactionRequest, timeout_ms=timeout_ms, reason=reason, actor=actor
    )
    requests = [(xid, request(xid=xid)) for xid in read_xids(xids)]
    timeout = write_ms(timeout_ms)
    results = _Results(
        f"timeout is {timeout}", f"unchanged: timeout was already {timeout}", needs_calls=False
    )
    _call_each(requests, results, renamed=("timeout_ms", "--to"), **options)


@click.command("skip-branch")
@click.argument("xid")
@click.argument("branch_id", metavar="BRANCH")
@journal_only_option
@_action_options
def skip_branch(
    xid: str, branch_id: str, journal_only: bool, reason: str, actor: str, **options: Any
) -> None:
    """Give up a branch's operation, so that the transaction can settle without it.

    Possible only after the decision, and cannot be undone. The participant closes the branch's
    fence row without running the handler. The command reports whether the operation had already
    taken effect, so correct the data by hand only afterwards. It is safe to rerun, for example
    to close the row after --journal-only.
    """
    request = admin_pb2.SkipBranchRequest(
        xid=xid, branch_id=branch_id, reason=reason, actor=actor, journal_only=journal_only
    )
    results = _Results("skipped", "unchanged: was already skipped")
    (tx,) = _call_each([(xid, request)], results, **options)
    if options["output"] in (Format.TABLE, Format.WIDE):
        print_prose(skip_advice(tx, branch_id))


def _call_each(
    requests: Sequence[tuple[str, Any]],
    results: _Results,
    *,
    output: Format,
    server: str,
    timeout: int,
    failure: str = "changed",
    renamed: tuple[str, str] | None = None,
) -> list[Any]:
    """Send the requests, and print their results.

    `renamed` has the name of a request's field, and the name of the option by which errors call it.
    """
    responses, errors = [], []
    with connected(server, timeout) as client:
        for xid, request in requests:
            rejected = f"transaction {xid} was not {failure}"
            unanswered = f"transaction {xid} may have been changed"
            try:
                responses.append(call(client, request, rejected, if_unanswered=unanswered))
            except CommandError as error:
                if renamed:
                    error.cause = error.cause.replace(*renamed, 1)
                errors.append(error)
    transactions = [response.transaction for response in responses]
    texts = {each.transaction.summary.xid: results.of(each) for each in responses}
    columns = [
        ("XID", lambda tx: tx.summary.xid),
        ("RESULT", lambda tx: texts[tx.summary.xid]),
        ("STATE", lambda tx: state_name(tx.summary.state)),
    ]
    if transactions:
        print_rows(output, transactions, columns, id_of=lambda tx: str(tx.summary.xid))
    for tx in (each.transaction for each in responses if results.is_delayed(each)):
        click.echo(f"{tx.summary.xid}: {tx.pause_effect}", err=True)
    raise_combined(errors, len(requests), failure)
    return transactions


def raise_combined(errors: Sequence[CommandError], total: int, verb: str) -> None:
    """Raise one error for a command on `total` transactions, unless `errors` is empty."""
    if not errors:
        return
    if total == 1:
        raise errors[0]
    for error in errors:
        click.echo(error.lines(), err=True)
    codes = {error.exit_code for error in errors}
    exit_code = codes.pop() if len(codes) == 1 else FAILED
    raise CommandError(
        f"{len(errors)} of {total} transactions could not be {verb}",
        "see the errors above",
        "Fix them and rerun the command for these transactions.",
        PARTLY_DONE if len(errors) < total else exit_code,
    )


COMMANDS: tuple[click.Command, ...] = (
    _simple(
        "retry",
        admin_pb2.RetryTransactionRequest,
        _Results("retried", "nothing to retry"),
        "Retry failing calls immediately instead of after their backoff.",
    ),
    _simple(
        "wake",
        admin_pb2.WakeTransactionRequest,
        _Results("woken", "nothing to wake"),
        "Poll pending operations now, as a webhook's wake does.",
    ),
    extend,
    _simple(
        "pause",
        admin_pb2.PauseTransactionRequest,
        _Results("paused", "unchanged: was already paused", needs_calls=False),
        "Stop the calls of transactions. Their deadlines still apply.",
    ),
    _simple(
        "resume",
        admin_pb2.ResumeTransactionRequest,
        _Results("resumed", "unchanged: was not paused"),
        "Resume the calls of paused or frozen transactions.",
    ),
    confirm,
    cancel,
    skip_branch,
)

"""The names of operator commands on pages, in URLs and on the command line."""

from dataclasses import dataclass
from typing import Any

from trypact._shared.shell import command_line
from trypact.v1 import admin_pb2, transaction_pb2


@dataclass(frozen=True)
class CommandText:
    """The texts of one command."""

    # In URLs.
    name: str
    title: str
    # Shown after the command has changed a transaction.
    done: str
    # The kind of the entry that the command adds to the timeline.
    entry_kind: admin_pb2.EntryKind.ValueType
    # False for a command that needs a value or evidence for each transaction.
    allows_bulk: bool = True
    # Whether the command takes effect only through calls to participants, which a pause delays.
    needs_calls: bool = True

    @property
    def subcommand(self) -> str:
        """The subcommand of `trypact tx`, which is also its name in the audit log."""
        return self.name.removesuffix("-for-pivot")


COMMANDS = {
    admin_pb2.COMMAND_KIND_RETRY: CommandText(
        "retry", "Retry now", "Retried.", admin_pb2.ENTRY_KIND_RETRY_REQUESTED
    ),
    admin_pb2.COMMAND_KIND_WAKE: CommandText("wake", "Wake", "Woken.", admin_pb2.ENTRY_KIND_WOKEN),
    admin_pb2.COMMAND_KIND_EXTEND: CommandText(
        "extend",
        "Extend",
        "Extended.",
        admin_pb2.ENTRY_KIND_EXTENDED,
        allows_bulk=False,
        needs_calls=False,
    ),
    admin_pb2.COMMAND_KIND_PAUSE: CommandText(
        "pause", "Pause", "Paused.", admin_pb2.ENTRY_KIND_PAUSED, needs_calls=False
    ),
    admin_pb2.COMMAND_KIND_RESUME: CommandText(
        "resume", "Resume", "Resumed.", admin_pb2.ENTRY_KIND_RESUMED
    ),
    admin_pb2.COMMAND_KIND_CANCEL: CommandText(
        "cancel", "Cancel", "Decided: Cancel.", admin_pb2.ENTRY_KIND_CANCEL_BY_OPERATOR
    ),
    admin_pb2.COMMAND_KIND_CONFIRM_FOR_PIVOT: CommandText(
        "confirm-for-pivot",
        "Confirm in place of the pivot",
        "Decided: Confirm.",
        admin_pb2.ENTRY_KIND_CONFIRM_BY_OPERATOR,
        allows_bulk=False,
    ),
    admin_pb2.COMMAND_KIND_CANCEL_FOR_PIVOT: CommandText(
        "cancel-for-pivot",
        "Cancel in place of the pivot",
        "Decided: Cancel.",
        admin_pb2.ENTRY_KIND_CANCEL_BY_OPERATOR,
        allows_bulk=False,
    ),
    admin_pb2.COMMAND_KIND_SKIP_BRANCH: CommandText(
        "skip-branch", "Skip branch", "The branch was skipped.", admin_pb2.ENTRY_KIND_SKIPPED
    ),
}


def find_command_text(name: str) -> CommandText | None:
    """Return the command with this name, or None."""
    return next((text for text in COMMANDS.values() if text.name == name), None)


def find_bulk_command(name: str) -> admin_pb2.CommandKind.ValueType | None:
    """Return the CommandKind of the bulk command with this name, or None."""
    kinds = (kind for kind, text in COMMANDS.items() if text.name == name and text.allows_bulk)
    return next(kinds, None)


REQUESTS = {
    admin_pb2.COMMAND_KIND_RETRY: admin_pb2.RetryTransactionRequest,
    admin_pb2.COMMAND_KIND_WAKE: admin_pb2.WakeTransactionRequest,
    admin_pb2.COMMAND_KIND_EXTEND: admin_pb2.ExtendTransactionRequest,
    admin_pb2.COMMAND_KIND_PAUSE: admin_pb2.PauseTransactionRequest,
    admin_pb2.COMMAND_KIND_RESUME: admin_pb2.ResumeTransactionRequest,
    admin_pb2.COMMAND_KIND_CANCEL: admin_pb2.DecideTransactionRequest,
    admin_pb2.COMMAND_KIND_CONFIRM_FOR_PIVOT: admin_pb2.DecideTransactionRequest,
    admin_pb2.COMMAND_KIND_CANCEL_FOR_PIVOT: admin_pb2.DecideTransactionRequest,
    admin_pb2.COMMAND_KIND_SKIP_BRANCH: admin_pb2.SkipBranchRequest,
}
_DECISIONS_FOR_PIVOT = {
    admin_pb2.COMMAND_KIND_CONFIRM_FOR_PIVOT: transaction_pb2.DECISION_CONFIRM,
    admin_pb2.COMMAND_KIND_CANCEL_FOR_PIVOT: transaction_pb2.DECISION_CANCEL,
}


def equivalent_command_line(xid: str, command: admin_pb2.AllowedCommand) -> str:
    """Return the line that runs a command in a shell, with gaps for the operator's values."""
    ids = [xid, *filter(None, [command.branch_id]), *command.confirmed_branch_ids]
    options = '--reason "…"'
    if command.kind == admin_pb2.COMMAND_KIND_EXTEND:
        options = f"--to … {options}"
    elif command.kind in _DECISIONS_FOR_PIVOT:
        options = f"--for-pivot {options}"
    return command_line(f"tx {COMMANDS[command.kind].subcommand}", *ids, options=options)


def command_request(
    xid: str, command: admin_pb2.AllowedCommand, actor: str, reason: str, *, journal_only: bool
) -> Any:
    """Return the request that runs a command on a transaction."""
    request: Any = REQUESTS[command.kind](xid=xid, actor=actor, reason=reason)
    if command.kind == admin_pb2.COMMAND_KIND_CANCEL:
        request.decision = transaction_pb2.DECISION_CANCEL
    if command.kind in _DECISIONS_FOR_PIVOT:
        request.decision, request.for_pivot = _DECISIONS_FOR_PIVOT[command.kind], True
        request.branch_ids.extend(command.confirmed_branch_ids)
    if command.retried_branch_ids:
        request.branch_ids.extend(command.retried_branch_ids)
    if command.branch_id:
        request.branch_id, request.cause = command.branch_id, command.cause
    if command.kind == admin_pb2.COMMAND_KIND_SKIP_BRANCH:
        request.journal_only = journal_only
    return request

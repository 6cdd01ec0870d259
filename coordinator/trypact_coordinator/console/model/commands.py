"""The names of operator commands on pages, in URLs and on the command line."""

from dataclasses import dataclass

from trypact.v1 import admin_pb2


@dataclass(frozen=True)
class CommandText:
    """The texts of one command."""

    # In URLs, and the subcommand of `trypact tx`.
    name: str
    title: str
    # Shown after the command was run.
    done: str


COMMANDS = {
    admin_pb2.COMMAND_KIND_RETRY: CommandText("retry", "Retry now", "Retried."),
    admin_pb2.COMMAND_KIND_PAUSE: CommandText("pause", "Pause", "Paused."),
    admin_pb2.COMMAND_KIND_RESUME: CommandText("resume", "Resume", "Resumed."),
    admin_pb2.COMMAND_KIND_CANCEL: CommandText("cancel", "Cancel", "Decided: Cancel."),
    admin_pb2.COMMAND_KIND_SKIP_BRANCH: CommandText(
        "skip-branch", "Skip branch", "The branch was skipped."
    ),
}


def find_command_text(name: str) -> CommandText | None:
    """Return the command with this name, or None."""
    return next((text for text in COMMANDS.values() if text.name == name), None)


def find_command_kind(name: str) -> admin_pb2.CommandKind.ValueType | None:
    """Return the CommandKind with this name, or None."""
    return next((kind for kind, text in COMMANDS.items() if text.name == name), None)

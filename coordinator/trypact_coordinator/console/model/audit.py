"""The names of commands in the audit log, and the links of its rows."""

import re
from urllib.parse import quote

from trypact.v1 import access_pb2

from trypact_coordinator.console.model.commands import COMMANDS

_OF_TRANSACTIONS = {command.subcommand for command in COMMANDS.values()} | {"read payloads"}
_OF_PARTICIPANTS = {
    "limit",
    "register endpoint",
    "remove instance",
    "remove participant",
    "rotate call key",
}
# The title of each command's button, by the command's name in the audit log.
TITLES = {each.name: each.title for each in COMMANDS.values() if each.name == each.subcommand}
# The command names that the filter of the audit page suggests.
COMMAND_NAMES = (
    *TITLES.values(),
    *sorted(_OF_PARTICIPANTS | {"confirm", "read payloads", "reconcile", "sign in"}),
    *(f"{verb} token" for verb in ("create", "revoke", "rotate", "update")),
)


def audit_command(typed: str) -> str:
    """Return the name in the audit log of a command, as a button or the command line spells it."""
    words = _words(typed)
    names = (name for name, title in TITLES.items() if words in (_words(name), _words(title)))
    return next(names, words or typed)


def _words(text: str) -> str:
    return " ".join(re.findall(r"[^\W_]+", text.lower()))


def target_address(row: access_pb2.AuditRow) -> str:
    """Return the page of the transaction or participant that a row is about; "" without one."""
    if row.command in _OF_TRANSACTIONS:
        return f"/transaction?xid={quote(row.target, safe='')}"
    if row.command in _OF_PARTICIPANTS:
        return f"/participants#{quote(row.target, safe='')}"
    return ""

"""Links of the audit log."""

from urllib.parse import quote

from trypact.v1 import access_pb2

from trypact_coordinator.console.model.commands import COMMANDS

_OF_TRANSACTIONS = {command.name for command in COMMANDS.values()} | {"read payloads"}
_OF_PARTICIPANTS = {"register endpoint", "remove instance", "remove participant", "rotate call key"}


def target_address(row: access_pb2.AuditRow) -> str:
    """Return the page of the transaction or participant that a row is about; "" without one."""
    if row.command in _OF_TRANSACTIONS:
        return f"/transaction?xid={quote(row.target, safe='')}"
    if row.command in _OF_PARTICIPANTS:
        return f"/participants#{quote(row.target, safe='')}"
    return ""

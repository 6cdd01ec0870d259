"""Links and the CSV of the audit log."""

from collections.abc import Iterable
from datetime import UTC, datetime
from urllib.parse import quote

from trypact.v1 import access_pb2

from trypact_coordinator.console.model.commands import COMMANDS
from trypact_coordinator.message_fields import audit_row_name, micros
from trypact_coordinator.text import csv_text

_OF_TRANSACTIONS = {command.name for command in COMMANDS.values()} | {"read payloads"}
_OF_PARTICIPANTS = {"register endpoint", "remove instance", "remove participant", "rotate call key"}


def target_address(row: access_pb2.AuditRow) -> str:
    """Return the page of the transaction or participant that a row is about; "" without one."""
    if row.command in _OF_TRANSACTIONS:
        return f"/transaction?xid={quote(row.target, safe='')}"
    if row.command in _OF_PARTICIPANTS:
        return f"/participants#{quote(row.target, safe='')}"
    return ""


def audit_csv(rows: Iterable[access_pb2.AuditRow]) -> str:
    """Return rows as CSV."""
    return csv_text(
        {
            "row": audit_row_name(row),
            "at": datetime.fromtimestamp(micros(row, "at") / 1e6, UTC).isoformat(),
            **{
                field: getattr(row, field)
                for field in (
                    "actor",
                    "command",
                    "target",
                    "branch_id",
                    "reason",
                    "result",
                    "detail",
                    "token_id",
                    "client",
                    "peer",
                    "hash",
                )
            },
        }
        for row in rows
    )

"""Describes what a command has done to a transaction, or why it can do nothing."""

from trypact.v1 import admin_pb2, transaction_pb2

from trypact_coordinator.console.model.commands import CommandText
from trypact_coordinator.console.model.times import date_and_time
from trypact_coordinator.duration_syntax import parse_ms, write_ms
from trypact_coordinator.message_fields import micros

_DECISIONS = {
    transaction_pb2.DECISION_CONFIRM: "confirmed",
    transaction_pb2.DECISION_CANCEL: "cancelled",
}


def describe_effect(text: CommandText, tx: admin_pb2.TransactionDetail) -> str:
    """Describe a command from the transaction in its response."""
    expiry = ""
    if text.name == "extend":
        expiry = f" It now expires {date_and_time(micros(tx, 'deadline_at'))}."
    return f"{text.done}{expiry} {_latest_entry(text, tx)}".rstrip()


def describe_obstacle(text: CommandText, tx: admin_pb2.TransactionDetail, branch_id: str) -> str:
    """Explain why a command cannot change a transaction; "" if there is no specific reason."""
    decided = _DECISIONS.get(tx.decision)
    is_skipped = any(each.id == branch_id and each.skip_result for each in tx.branches)
    match text.subcommand:
        case "cancel" | "confirm" | "extend" if decided:
            return f"It is {decided} already, and a decision never changes. {_payment(tx)}".rstrip()
        case "cancel" | "extend" if _has_sent_pivot(tx):
            return "Its pivot was sent, so the answer of that step decides."
        case "skip-branch" if is_skipped:
            return f"The branch was skipped already. {_latest_entry(text, tx, branch_id)}"
    if tx.summary.HasField("settled_at") and not tx.summary.allowed_commands:
        return f"It is {decided}, and has no calls left. {_payment(tx)}".rstrip()
    match text.name:
        case "pause" if tx.summary.paused:
            return f"It is paused already. {_latest_entry(text, tx)}"
        case "resume":
            return f"It is not paused. {_latest_entry(text, tx)}".rstrip()
        case "retry" | "wake" if tx.summary.paused:
            return "It is paused, so no calls are made. Resume it instead."
        case "retry":
            return "No call is waiting for a retry."
        case "wake":
            return f"No step is waiting for a result. {_payment(tx)}".rstrip()
    return ""


def _has_sent_pivot(tx: admin_pb2.TransactionDetail) -> bool:
    return any(each.kind == admin_pb2.ENTRY_KIND_PIVOT_SENT for each in tx.timeline)


def _payment(tx: admin_pb2.TransactionDetail) -> str:
    return tx.completed_payments if tx.decision == transaction_pb2.DECISION_CONFIRM else ""


def _latest_entry(text: CommandText, tx: admin_pb2.TransactionDetail, branch_id: str = "") -> str:
    """Quote the latest timeline entry of a command; "" without one."""
    for entry in reversed(tx.timeline):
        if entry.kind == text.entry_kind and branch_id in ("", entry.branch_id):
            branch = f" for {entry.branch_id}" if entry.branch_id else ""
            return f"Recorded {date_and_time(micros(entry, 'at'))}{branch} ({entry.detail})."
    return ""


def new_timeout_ms(typed: str, tx: admin_pb2.TransactionDetail, timeout_ms_max: int) -> int:
    """Parse the field of an extension. Raises ValueError with a message for the form."""
    try:
        timeout_ms = parse_ms(typed)
    except ValueError, OverflowError:
        raise ValueError("Enter the new timeout as a duration, such as 45m or 3d.") from None
    current_ms = (micros(tx, "deadline_at") - micros(tx.summary, "created_at")) // 1_000
    if timeout_ms > timeout_ms_max:
        raise ValueError(f"The timeout can be at most {write_ms(timeout_ms_max)}.")
    if timeout_ms > current_ms:
        return timeout_ms
    problem = f"The timeout counts from the start, and is {write_ms(current_ms)} already."
    if timeout_ms and current_ms + timeout_ms <= timeout_ms_max:
        total = write_ms(current_ms + timeout_ms)
        problem += f" For {write_ms(timeout_ms)} more, enter {total}."
    raise ValueError(problem)

"""Creates the entries of the audit log from gRPC calls."""

from typing import Any

from trypact._shared.protocol.limits import ACTOR_BYTES_MAX, REASON_BYTES_MAX, XID_BYTES_MAX
from trypact._shared.protocol.text import shorten
from trypact.v1 import admin_pb2, transaction_pb2

from trypact_coordinator.audit import SOCKET, AuditEntry
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.server.access import SOCKET_ACTOR, current_caller
from trypact_coordinator.server.forwarding import forwarded_for

# The actor of a denied call without a valid token.
UNAUTHENTICATED = "unauthenticated"
_DETAIL_BYTES_MAX = 1024
_PEER_BYTES_MAX = 128
_COMMANDS_OF_TRANSACTIONS: dict[type, str] = {
    admin_pb2.RetryTransactionRequest: "retry",
    admin_pb2.WakeTransactionRequest: "wake",
    admin_pb2.ExtendTransactionRequest: "extend",
    admin_pb2.PauseTransactionRequest: "pause",
    admin_pb2.ResumeTransactionRequest: "resume",
    admin_pb2.SkipBranchRequest: "skip-branch",
}


def command_name(request: Any) -> str:
    """Return the name of an operator's command on a transaction; "" for any other request."""
    if isinstance(request, admin_pb2.DecideTransactionRequest):
        return "confirm" if request.decision == transaction_pb2.DECISION_CONFIRM else "cancel"
    return _COMMANDS_OF_TRANSACTIONS.get(type(request), "")


def denied_command(method: str, request: Any) -> tuple[str, str]:
    """Return the command and the target for the entry of a denied call."""
    if name := command_name(request):
        return name, request.xid
    if isinstance(request, admin_pb2.ShowTransactionRequest) and request.include_payloads:
        return "read payloads", request.xid
    if isinstance(request, admin_pb2.SetRateLimitRequest):
        return "limit", request.participant
    return "call", method.removeprefix("/trypact.v1.")


def audit_entry(
    coordinator: Coordinator,
    context: Any,
    command: str,
    target: str = "",
    *,
    actor: str = "",
    reason: str = "",
    **fields: str,
) -> AuditEntry:
    """Return the entry for the current call.

    Args:
        coordinator: processes the call.
        context: the gRPC context of the call.
        command: what the caller does.
        target: an xid, or the name of a token or a participant.
        actor: the name that the caller gave. It is used only without a token.
        reason: the operator's reason.
        fields: further fields of the entry.
    """
    caller = current_caller()
    if sender := forwarded_for(context, coordinator.secret):
        client = "coordinator"
    elif context.peer().startswith("unix:"):
        client = SOCKET
    else:
        client = "api"
    return AuditEntry(
        at=coordinator.clock.now(),
        actor=shorten(caller.name or actor or SOCKET_ACTOR, ACTOR_BYTES_MAX),
        command=command,
        # Invalid requests have entries too.
        target=shorten(target, XID_BYTES_MAX),
        reason=shorten(reason, REASON_BYTES_MAX),
        token_id=caller.token.id if caller.token else "",
        client=client,
        peer=shorten(sender or context.peer(), _PEER_BYTES_MAX),
        **{name: shorten(text, _DETAIL_BYTES_MAX) for name, text in fields.items()},
    )

"""Command-line errors: each prints an error, its cause and a fix, and has an exit code.

0 ok · 1 failed · 2 usage · 3 not allowed · 4 not found · 5 conflict · 6 partly done
130 interrupted · 141 broken pipe
"""

from typing import Any

from trypact._shared.protocol.connection_faults import Fault
from trypact._shared.protocol.metadata import reason_of

# `--help` and `serve` import this module, and must not import gRPC with it.
lazy from trypact._shared.protocol.channels import ConnectionFailed

from trypact_coordinator.cli.error_help import fix_for
from trypact_coordinator.text import one_line

FAILED = 1
USAGE = 2
NOT_ALLOWED = 3
NOT_FOUND = 4
CONFLICT = 5
PARTLY_DONE = 6
INTERRUPTED = 130
BROKEN_PIPE = 141


class CommandError(Exception):
    """A command failed.

    Args:
        message: what could not be done.
        cause: why.
        fix: what the user can do about it.
        exit_code: see the table above.
    """

    def __init__(self, message: str, cause: str, fix: str, exit_code: int = FAILED) -> None:
        super().__init__(message)
        self.message = message
        self.cause = cause
        self.fix = fix
        self.exit_code = exit_code

    def lines(self) -> str:
        """Return the lines `error`, `cause` and `fix`."""
        message, cause, fix = map(one_line, (self.message, self.cause, self.fix))
        return f"error: {message}\ncause: {cause}\n  fix: {fix}"


_BY_STATUS = {
    "INVALID_ARGUMENT": USAGE,
    "OUT_OF_RANGE": USAGE,
    "UNAUTHENTICATED": NOT_ALLOWED,
    "PERMISSION_DENIED": NOT_ALLOWED,
    "NOT_FOUND": NOT_FOUND,
    "ALREADY_EXISTS": CONFLICT,
    "FAILED_PRECONDITION": CONFLICT,
    "ABORTED": CONFLICT,
}

_START = "Start one with `trypact dev` or `trypact serve`, or set its address with --server."
_THIS_MACHINE = ("127.", "localhost:", "[::1]:", "unix:")
_EXIT_CODES = {"UNKNOWN_PARTICIPANT": NOT_FOUND, "NOT_LOOPBACK": NOT_ALLOWED}


def from_error_code(message: str, cause: str, status: str, reason: str) -> CommandError:
    """Return the command error for an error reason of the coordinator, such as XID_CONFLICT."""
    fix = f"{fix_for(reason)} More: `trypact explain {reason}`."
    return CommandError(message, cause, fix, exit_code_of(status, reason))


def exit_code_of(status: str, reason: str) -> int:
    """Return the exit code for a gRPC status and an error reason."""
    return _EXIT_CODES.get(reason, _BY_STATUS.get(status, FAILED))


def from_rpc_error(error: Any, message: str, server: str) -> CommandError:
    """Return the command error for a failed RPC.

    Args:
        error: a `grpc.RpcError`.
        message: what could not be done, such as "transaction X could not be shown".
        server: the address that was called.
    """
    status, details = error.code().name, error.details() or "no details"
    if isinstance(error, ConnectionFailed) and error.fault is not Fault.OTHER_SERVICE:
        fix = f"{error.remedy[0].upper()}{error.remedy[1:]}."
        if error.fault is Fault.UNREACHABLE and server.startswith(_THIS_MACHINE):
            fix = _START
        return CommandError(message, f"no coordinator responds at {server} ({error.cause})", fix)
    if reason := reason_of(error.trailing_metadata()):
        return from_error_code(message, details, status, reason)
    if status == "DEADLINE_EXCEEDED":
        return CommandError(
            message,
            f"the coordinator at {server} did not respond in time",
            "Check whether it is overloaded, or raise --timeout.",
        )
    if isinstance(error, ConnectionFailed) or status in ("UNKNOWN", "INTERNAL"):
        details = error.cause if isinstance(error, ConnectionFailed) else details
        return CommandError(
            message,
            f"the server at {server} is not a trypact coordinator ({details})",
            "Check the address in --server or TRYPACT_SERVER.",
        )
    exit_code = _BY_STATUS.get(status, FAILED)
    return CommandError(message, f"{status}: {details}", "See the coordinator's log.", exit_code)

"""The catalogue of all errors that a coordinator, a service or a fence returns.

`trypact explain` and the error pages of the reference are generated from these entries. The reason,
status and summary of a coordinator's error come from its class.
"""

from collections.abc import Iterator
from enum import StrEnum
from typing import NamedTuple

from trypact_coordinator.cli.error_help.coordinator_errors import COORDINATOR_ERRORS, ErrorHelp
from trypact_coordinator.cli.error_help.fence_errors import FENCE_ERRORS
from trypact_coordinator.cli.error_help.service_errors import SERVICE_ERRORS
from trypact_coordinator.cli.errors import exit_code_of
from trypact_coordinator.core.errors import (
    CallerError,
    CoordinatorError,
    JournalError,
    NothingToChange,
)

# Errors that no caller receives.
_INTERNAL = (CoordinatorError, CallerError, JournalError, NothingToChange)

_CATEGORIES = {
    "business": "Business result: a participant refused. Nothing has to be repaired.",
    "caller": "Caller: the request has to be changed.",
    "transient": "Transient: retrying succeeds.",
    "operator": "Operator: the coordinator or its journal has to be repaired.",
    "participant": "Participant: its code, database or deployment has to be repaired.",
    "bug": "Bug in trypact.",
}


class ErrorSource(StrEnum):
    """The component that returns an error."""

    COORDINATOR = "coordinator"
    # A service that joined its caller's transaction.
    SERVICE = "service"
    # The fence of a participant, in its answer to the coordinator.
    FENCE = "fence"


class ErrorEntry(NamedTuple):
    """One error reason with its meaning and help."""

    reason: str
    # The name of the gRPC status. For a participant: the answer.
    status: str
    # One or two sentences.
    summary: str
    help: ErrorHelp
    source: ErrorSource = ErrorSource.COORDINATOR

    def paragraphs(self) -> Iterator[tuple[str, str]]:
        """Yield titles and texts of the paragraphs after the summary."""
        yield "When", self.help.when
        yield "Fix", self.help.fix
        yield "Category", _CATEGORIES[self.help.category]
        if self.status == "ERROR":
            yield "gRPC", f"Answer `ERROR`, failure `FAILURE_{self.reason}`."
        elif self.source is ErrorSource.SERVICE:
            yield "gRPC", f"Status `{self.status}`, details `{self.reason}: ...`."
        elif self.source is ErrorSource.FENCE:
            yield "gRPC", f"Answer `{self.status}`, reason `{self.reason}: ...`."
        elif self.help.raises or self.help.category == "caller":
            yield "gRPC", f"Status `{self.status}`, ErrorInfo reason `{self.reason}`."
        if self.help.raises:
            yield "Python", f"`trypact.errors.{self.help.raises}`."
        if self.source is ErrorSource.COORDINATOR:
            yield "Command line", f"Exit code {exit_code_of(self.status, self.reason)}."
        yield "Example", f"“{self.help.example}”"


def entries() -> dict[str, ErrorEntry]:
    """Return all entries by reason: errors of the coordinator, of services, of fences."""
    found: dict[str, ErrorEntry] = {}
    for error in _tree(CoordinatorError):
        if error not in _INTERNAL and error.reason not in found:
            summary = " ".join((error.__doc__ or "").split())
            help_ = COORDINATOR_ERRORS[error.reason]
            found[error.reason] = ErrorEntry(error.reason, error.status, summary, help_)
    internal = "An unexpected exception in the coordinator or in a participant."
    found["INTERNAL"] = ErrorEntry("INTERNAL", "INTERNAL", internal, COORDINATOR_ERRORS["INTERNAL"])
    for reason, (status, summary, help_) in SERVICE_ERRORS.items():
        found[reason] = ErrorEntry(reason, status, summary, help_, ErrorSource.SERVICE)
    for reason, (summary, help_) in FENCE_ERRORS.items():
        found[reason] = ErrorEntry(reason, "REFUSED", summary, help_, ErrorSource.FENCE)
    return found


def _tree(root: type[CoordinatorError]) -> Iterator[type[CoordinatorError]]:
    yield root
    for child in root.__subclasses__():
        yield from _tree(child)

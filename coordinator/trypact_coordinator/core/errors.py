"""The coordinator's errors. Each class has one gRPC status and one stable reason.

    CoordinatorError
    ├── CallerError                     the caller must change the request
    │   ├── InvalidArgument
    │   │   └── LimitExceeded
    │   ├── UnknownParticipant
    │   ├── UnknownAction
    │   ├── KindNotServed
    │   ├── UnknownTopic
    │   ├── ParticipantUnavailable
    │   ├── ParticipantInUse
    │   ├── UnknownTransaction
    │   ├── UnknownBranch
    │   ├── UnknownToken
    │   ├── XidConflict
    │   ├── CallNotJoined
    │   ├── BranchConflict
    │   ├── AlreadyConfirmed
    │   ├── AlreadyCancelled
    │   ├── NotDecided
    │   ├── TryUnsettled
    │   ├── PivotSent
    │   │   └── PivotRunning
    │   ├── NotExtendable
    │   ├── BranchSettled
    │   ├── CauseChanged
    │   ├── SkipUnacknowledged
    │   ├── NothingToChange
    │   └── TransactionFrozen
    ├── Unauthenticated                 the caller needs another token
    ├── NotAllowed
    ├── Overloaded                      the caller must retry later
    ├── Starting
    ├── ShuttingDown
    ├── NotReady
    ├── OtherInstallation               the caller must correct the address
    ├── UnsupportedRevision             the caller or the coordinator needs an upgrade
    ├── JournalError                    an operator must fix the journal
    │   ├── HeldElsewhere               another coordinator must process the request
    │   ├── JournalUnavailable
    │   ├── JournalLocked
    │   ├── JournalMoved
    │   ├── SchemaMismatch
    │   │   └── NotAJournal
    │   ├── OwnershipLost
    │   ├── RecordRejected
    │   └── UnreadableRow
    ├── BadSetting                      an operator must correct the configuration
    ├── CannotListen
    │   └── NotLoopback
    └── InvariantViolated               a bug in the coordinator
        └── IllegalTransition

The docstring of a class is its default message: the error first, then the remedy.
"""

from typing import ClassVar, Self


class CoordinatorError(Exception):
    """The coordinator failed to process the request."""

    # The name of the gRPC status and the google.rpc.ErrorInfo reason.
    status: ClassVar[str] = "INTERNAL"
    reason: ClassVar[str] = "INTERNAL"

    def __init__(self, message: str = "") -> None:
        super().__init__(message or " ".join((type(self).__doc__ or "").split()))


class CallerError(CoordinatorError):
    """The request is not allowed as it is."""

    status = "FAILED_PRECONDITION"
    reason = "FAILED_PRECONDITION"


class InvalidArgument(CallerError):
    """A field of the request is not valid."""

    status = "INVALID_ARGUMENT"
    reason = "INVALID_ARGUMENT"

    def __init__(self, field: str, why: str) -> None:
        """Create a sentence whose subject is `field`; `why` is the rest: "must be at least 1"."""
        self.field = field
        self.why = why
        super().__init__(f"{field} {why}")

    def within(self, where: str) -> Self:
        """Return the same error with `where` as a prefix of the field."""
        return type(self)(f"{where}.{self.field}", self.why)


class LimitExceeded(InvalidArgument):
    """A field of the request is larger than its limit."""

    reason = "LIMIT_EXCEEDED"


class UnknownParticipant(CallerError):
    """No participant with that name is registered."""

    reason = "UNKNOWN_PARTICIPANT"


class UnknownAction(CallerError):
    """The participant has registered no such action."""

    reason = "UNKNOWN_ACTION"


class KindNotServed(CallerError):
    """The action does not serve branches of that kind."""

    reason = "KIND_NOT_SERVED"


class UnknownTopic(CallerError):
    """The topic has no subscriber."""

    reason = "UNKNOWN_TOPIC"


class ParticipantUnavailable(CallerError):
    """No instance of the participant is alive. Start one, or retry later."""

    status = "UNAVAILABLE"
    reason = "PARTICIPANT_UNAVAILABLE"

    def __init__(self, message: str = "", *, participant: str = "", wait_ms: int = 0) -> None:
        super().__init__(message)
        self.participant = participant
        # How long admission may delay this rejection, because an instance may still be starting.
        self.wait_ms = wait_ms


class ParticipantInUse(CallerError):
    """The participant has live instances, or open or scheduled transactions."""

    reason = "PARTICIPANT_IN_USE"


class UnknownTransaction(CallerError):
    """The journal has no transaction with this xid, or its outcome has expired."""

    status = "NOT_FOUND"
    reason = "UNKNOWN_TRANSACTION"


class UnknownBranch(CallerError):
    """The transaction has no branch with that id."""

    status = "NOT_FOUND"
    reason = "UNKNOWN_BRANCH"


class UnknownToken(CallerError):
    """There is no token with this name."""

    status = "NOT_FOUND"
    reason = "UNKNOWN_TOKEN"


class XidConflict(CallerError):
    """A transaction with this xid already exists with different content."""

    status = "ALREADY_EXISTS"
    reason = "XID_CONFLICT"


class ParticipantMissing(CallerError):
    """A run requires a participant or an action that has no branch in it."""

    reason = "PARTICIPANT_MISSING"


class CallNotJoined(CallerError):
    """A call has failed, or no service has joined and finished it in this run."""

    reason = "CALL_NOT_JOINED"


class BranchConflict(CallerError):
    """A branch with this id already exists with different content."""

    status = "ALREADY_EXISTS"
    reason = "BRANCH_CONFLICT"


class AlreadyConfirmed(CallerError):
    """The decision is Confirm, and a decision never changes."""

    reason = "ALREADY_CONFIRMED"


class AlreadyCancelled(CallerError):
    """The decision is Cancel, and a decision never changes."""

    reason = "ALREADY_CANCELLED"

    def __init__(self, message: str = "", concealed: str = "") -> None:
        super().__init__(message)
        # The message for callers that may not see what an endpoint returned.
        self.concealed = concealed or str(self)


class NotDecided(CallerError):
    """The transaction is not decided yet, and this is only possible after the decision."""

    reason = "NOT_DECIDED"


class TryUnsettled(CallerError):
    """A Try of this transaction has not returned OK yet, so it cannot be confirmed."""

    reason = "TRY_UNSETTLED"


class PivotSent(CallerError):
    """The pivot was sent, so only its answer can decide this transaction."""

    reason = "PIVOT_SENT"


class PivotRunning(PivotSent):
    """A call of the pivot is running or queued, and may take effect."""


class NotExtendable(CallerError):
    """A reservation of the transaction may expire before the requested deadline."""

    reason = "NOT_EXTENDABLE"


class BranchSettled(CallerError):
    """The branch is already settled."""

    reason = "BRANCH_SETTLED"


class CauseChanged(CallerError):
    """The branch is no longer stuck with the cause for which it was to be skipped."""

    reason = "CAUSE_CHANGED"


class SkipUnacknowledged(CallerError):
    """The participant has not acknowledged the skip, so the journal has not recorded it."""

    reason = "SKIP_UNACKNOWLEDGED"


class NothingToChange(CallerError):
    """The command was executed before, so nothing changes."""


class TransactionFrozen(CallerError):
    """This transaction is frozen because an invariant was violated. Report the bug."""

    reason = "TRANSACTION_FROZEN"


class Unauthenticated(CoordinatorError):
    """The call has no valid token. Set TRYPACT_TOKEN or TRYPACT_TOKEN_FILE."""

    status = "UNAUTHENTICATED"
    reason = "UNAUTHENTICATED"


class NotAllowed(CoordinatorError):
    """The token does not allow this call."""

    status = "PERMISSION_DENIED"
    reason = "NOT_ALLOWED"


class Overloaded(CoordinatorError):
    """The coordinator is overloaded. The transaction was not started; retry later."""

    status = "RESOURCE_EXHAUSTED"
    reason = "OVERLOADED"

    def __init__(self, message: str = "", retry_after_ms: int = 100) -> None:
        self.retry_after_ms = retry_after_ms
        super().__init__(message)


class Starting(CoordinatorError):
    """The coordinator is starting and rejects requests. Retry later."""

    status = "UNAVAILABLE"
    reason = "STARTING"


class ShuttingDown(CoordinatorError):
    """The coordinator is shutting down and rejects new requests. Retry later."""

    status = "UNAVAILABLE"
    reason = "SHUTTING_DOWN"


class NotReady(CoordinatorError):
    """This coordinator is not ready to serve requests. Retry at another coordinator."""

    status = "UNAVAILABLE"
    reason = "NOT_READY"


class OtherInstallation(CoordinatorError):
    """This coordinator belongs to a different installation than the caller expects."""

    status = "UNAVAILABLE"
    reason = "OTHER_INSTALLATION"


class UnsupportedRevision(CoordinatorError):
    """This coordinator does not serve the caller's revision of the protocol."""

    status = "UNIMPLEMENTED"
    reason = "UNSUPPORTED_REVISION"


class JournalError(CoordinatorError):
    """The journal could not be read or written."""

    status = "UNAVAILABLE"
    reason = "JOURNAL_UNAVAILABLE"


class HeldElsewhere(JournalError):
    """Another coordinator drives this transaction. Retry later."""

    reason = "HELD_ELSEWHERE"
    retry_after_ms = 200

    def __init__(self, address: str = "", *, is_new: bool = False) -> None:
        # Whether the transaction does not exist, and that coordinator should start it.
        self.is_new = is_new
        # Where that coordinator is reached; "" while no coordinator has taken the transaction over.
        self.address = address
        super().__init__()


class JournalUnavailable(JournalError):
    """The journal is unavailable. The request may have been applied; retry with the same xid."""


class RowLocked(JournalUnavailable):
    """A statement was rolled back because another session has locked a row that it needs."""


class StatementRejected(JournalUnavailable):
    """The journal's server is running, and has returned an error for a statement."""


class JournalLocked(JournalError):
    """Another coordinator uses this journal. Stop it, or use another journal."""

    reason = "JOURNAL_LOCKED"


class JournalMoved(JournalError):
    """The journal is a copy. If the original is not used any more, start with --journal-moved."""

    status = "FAILED_PRECONDITION"
    reason = "JOURNAL_MOVED"


class SchemaMismatch(JournalError):
    """The journal has a different schema version than this trypact needs."""

    status = "FAILED_PRECONDITION"
    reason = "SCHEMA_MISMATCH"


class NotAJournal(SchemaMismatch):
    """The database contains other tables. Give the journal a database of its own."""

    reason = "NOT_A_JOURNAL"


class OwnershipLost(JournalError):
    """This coordinator's lease on the journal has ended. It must stop, and can be restarted."""

    reason = "OWNERSHIP_LOST"

    def __init__(self, message: str = "", *, after_loss: bool = False) -> None:
        # Whether a known or suspected loss of history is the cause, so that a new term can begin.
        self.after_loss = after_loss
        super().__init__(message)


class RecordRejected(JournalError):
    """The journal's database rejected this record. Nothing of it was written."""

    status = "INTERNAL"
    reason = "RECORD_REJECTED"


class UnreadableRow(JournalError):
    """A row of the journal cannot be decoded. Run `trypact journal verify`."""

    status = "DATA_LOSS"
    reason = "UNREADABLE_ROW"


class BadSetting(CoordinatorError):
    """A setting has an invalid value."""

    status = "INVALID_ARGUMENT"
    reason = "BAD_SETTING"

    def __init__(self, key: str, why: str, source: str = "") -> None:
        """Create a sentence whose subject is `key`; `source` is its flag, variable or file."""
        self.key = key
        super().__init__(f"{key} ({source}) {why}" if source else f"{key} {why}")


class CannotListen(CoordinatorError):
    """The coordinator cannot listen on this address."""

    status = "UNAVAILABLE"
    reason = "CANNOT_LISTEN"


class NotLoopback(CannotListen):
    """Without TLS, only loopback addresses are allowed by default.

    Set --tls-cert and --tls-key, listen on 127.0.0.1, or pass --insecure in a trusted network.
    """

    reason = "NOT_LOOPBACK"


class InvariantViolated(CoordinatorError):
    """An invariant was violated. The transaction is frozen; report this as a bug."""

    reason = "INVARIANT_VIOLATED"


class IllegalTransition(InvariantViolated):
    """The transition tables have no entry for this state and trigger."""


def permits_new_term(error: CoordinatorError) -> bool:
    """Return whether a coordinator that stops with this error is replaced in its process."""
    return isinstance(error, NotReady) or (isinstance(error, OwnershipLost) and error.after_loss)


def invariant(holds: bool, message: str) -> None:
    """Raise InvariantViolated if `holds` is false. Unlike assert, it is never disabled."""
    if not holds:
        raise InvariantViolated(message)

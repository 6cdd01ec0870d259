"""Help for errors that services of the Python SDK return to their callers, by reason.

A service that joins its caller's transaction returns the reason of the coordinator's error or one
of these, in the details of the gRPC status. Participants return HANDLER_FAILED to the coordinator.
"""

from trypact_coordinator.cli.error_help.coordinator_errors import ErrorHelp

# Reason -> gRPC status, summary, help.
SERVICE_ERRORS = {
    "TRANSACTION_CANCELLED": (
        "FAILED_PRECONDITION",
        "The transaction was cancelled.",
        ErrorHelp(
            "business",
            "`trypact tx explain XID` shows which participant refused and why. No repair is "
            "needed.",
            "A service tried to add a branch to its caller's transaction, but the transaction was "
            "already cancelled: by a refusal, its deadline, an operator, or a rollback of its "
            "initiator.",
            "transaction order-17 was cancelled: the deadline passed",
            "TransactionCancelled",
        ),
    ),
    "TRANSACTION_FAILED": (
        "INTERNAL",
        "The transaction was cancelled because a participant failed; its branches are undone.",
        ErrorHelp(
            "participant",
            "`trypact tx explain XID` shows which participant failed. Find the error in its log, "
            "and repair it. Then start a new transaction.",
            "A handler raised five exceptions or has spent the retry budget of its branch, "
            "the payload does not fit the participant's request type, or the participant did not "
            "answer in time. A business refusal is a BRANCH_REFUSED or TRANSACTION_CANCELLED.",
            "transaction order-17 was cancelled, because branch 'reserve' failed: invalid payload: "
            "pieces: is missing",
            "TransactionFailed",
        ),
    ),
    "BRANCH_REFUSED": (
        "FAILED_PRECONDITION",
        "A participant refused the Try of a branch; the transaction is being cancelled.",
        ErrorHelp(
            "business",
            "`trypact tx explain XID` shows which participant refused and why. No repair is "
            "needed.",
            "A participant refused a Try for a business reason, which is at the end of the "
            "message. `try_` raises this error, and leaving the transaction's block releases the "
            "other reservations. A service that joined your transaction returns it as a gRPC "
            "status. Catching the error does not save the transaction, because the refusal has "
            "already cancelled it.",
            "inventory.reserve refused branch 'Reserve/reserve' of transaction order-17: "
            "out_of_stock",
            "BranchRefused",
        ),
    ),
    "OUTCOME_UNKNOWN": (
        "DEADLINE_EXCEEDED",
        "The transaction may be confirmed, cancelled, open, or not started.",
        ErrorHelp(
            "transient",
            "Retry with the same xid, never with a new one. `trypact tx explain XID` shows what "
            "blocks the transaction.",
            "The client's request timeout expired before the transaction was settled. It may still "
            "be confirmed or cancelled. To get the outcome, repeat `execute`, or call `wait(xid)` "
            "or `get(xid)`. `decision(xid, cancel_if_unknown=True)` makes sure that a transaction "
            "that has not started never will. A service that joined a transaction returns this "
            "error if its Try has no result; repeat that call with the same branch name before the "
            "transaction is confirmed.",
            "the outcome of transaction order-17 is unknown: it did not answer within 30 s; retry "
            "with the same xid",
            "OutcomeUnknown",
        ),
    ),
    "COORDINATOR_UNAVAILABLE": (
        "UNAVAILABLE",
        "The coordinator does not answer; retry later.",
        ErrorHelp(
            "operator",
            "Start the coordinator, or correct the address in the client's configuration.",
            "The client could not reach the coordinator within its request timeout. If the message "
            "ends with 'not started', there is no transaction. Otherwise the request may have "
            "arrived: retry with the same xid. A service that joined a transaction returns this "
            "error to its caller; repeat that call before the transaction is confirmed.",
            "the coordinator at 127.0.0.1:7000 does not answer (connection refused)",
            "CoordinatorUnavailable",
        ),
    ),
    "HANDLER_FAILED": (
        "ERROR",
        "A participant's handler raised an exception. The coordinator retries the call.",
        ErrorHelp(
            "participant",
            "Find the exception in the participant's log and fix the handler. The coordinator "
            "retries the call automatically.",
            "A handler refuses with `raise Refuse(reason)` and postpones a call with RetryLater. "
            "Any other exception may be temporary, so the coordinator retries with increasing "
            "delays: a Try until its fifth exception, a Confirm or Cancel until it "
            "succeeds. The local transaction of the handler was rolled back. A Try whose result "
            "is false fails in the same way, because a result does not refuse.",
            "wallet.charge cancel: the handler raised KeyError; see the participant's log",
        ),
    ),
    "NO_TRANSACTION": (
        "FAILED_PRECONDITION",
        "The call has no transaction, and this operation needs one.",
        ErrorHelp(
            "caller",
            "Make the call in a transaction's block, through a channel with the client "
            "interceptor.",
            "The method requires a transaction, but the call has no `trypact-xid` metadata. Either "
            "the caller has not started a transaction, or its channel lacks the interceptor that "
            "sends the metadata, or it calls from a thread that lacks the block's context; use "
            "`pool.submit(contextvars.copy_context().run, stub.Method, request)`. A method with "
            "`joins(..., required=False)` also serves calls without a transaction.",
            "this method needs a transaction; call it inside a transaction's block, over a channel "
            "with trypact.interceptors.ClientInterceptor",
            "NoTransaction",
        ),
    ),
    "PAYLOAD_ERROR": (
        "INTERNAL",
        "A payload cannot be encoded or decoded.",
        ErrorHelp(
            "caller",
            "Use the same types for the method and its action.",
            "The request of the method cannot be encoded as the payload of its branch, or the "
            "result of the Try cannot be decoded as the response of the method. The message has "
            "the path of the field.",
            "payload.lines[0].price: is nan, which JSON does not support",
            "PayloadError",
        ),
    ),
}

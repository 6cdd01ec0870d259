"""Help for the errors of the coordinator, by reason.

`trypact explain`, the error output of commands and the reference's error pages use these texts.
"""

from typing import NamedTuple


class ErrorHelp(NamedTuple):
    """When an error happens and how to fix it."""

    # "caller", "operator", "participant", "transient" (a retry succeeds), "bug" (in trypact) or
    # "business" (a participant refused).
    category: str
    # Printed after the error at the command line, so one or two short sentences.
    fix: str
    when: str
    # A message of this error.
    example: str
    # The class of `trypact.errors` that the Python SDK raises; "" if no call raises it.
    raises: str = ""


COORDINATOR_ERRORS = {
    "INVALID_ARGUMENT": ErrorHelp(
        "caller",
        "Correct the field that the message names.",
        "The coordinator validates every field before it does anything, so the request had no "
        "effect. The status has a google.rpc.BadRequest with the name of the field. The message "
        "has the invalid value and the allowed ones.",
        "branches.after: has a cycle: ship -> ship",
        "InvalidRequest",
    ),
    "LIMIT_EXCEEDED": ErrorHelp(
        "caller",
        "Send less data. The reference lists all limits.",
        "A payload, a name, the number of branches or another size is above its limit. The message "
        "names the field and the limit. Store larger data elsewhere and send its key in the "
        "payload. The request had no effect.",
        "branches[0].payload: is 262145 bytes long; allowed: at most 262144",
        "LimitExceeded",
    ),
    "UNAUTHENTICATED": ErrorHelp(
        "caller",
        "Set TRYPACT_TOKEN, or TRYPACT_TOKEN_FILE to a file with a token.",
        "The coordinator requires a token and the call has none, or its token was revoked, has "
        "expired or is unknown. On the coordinator's host, `trypact token create` creates a new "
        "one while both variables are unset. The request had no effect.",
        "The call has no valid token. Set TRYPACT_TOKEN or TRYPACT_TOKEN_FILE.",
        "Unauthenticated",
    ),
    "NOT_ALLOWED": ErrorHelp(
        "caller",
        "Follow the advice in the message, or use a token that has this right.",
        "The token is valid, but lacks a scope: for this method, this participant, an action, a "
        "topic or a reserved xid. `trypact token list` shows the scopes of all tokens. Or the "
        "transaction was started by a token with another name, and the caller has no secret to "
        "join it. The request had no effect.",
        "the token of 'payment' lacks the scope participant:mail; an administrator grants it with "
        "`trypact token update payment --add-scope participant:mail`",
        "NotAllowed",
    ),
    "UNKNOWN_TOKEN": ErrorHelp(
        "operator",
        "Check the name with `trypact token list`.",
        "`trypact token rotate` and `trypact token revoke` need the name of a token that is "
        "neither revoked nor expired.",
        "'payment' has no valid token",
    ),
    "UNKNOWN_PARTICIPANT": ErrorHelp(
        "caller",
        "Check the name with `trypact participant list`, or start the participant.",
        "The part of an action before the dot is the name of a participant. No participant with "
        "this name has ever registered with this coordinator. The transaction was not started. A "
        "participant that has registered once stays known until `trypact participant remove`.",
        "branch 'reserve': no participant 'inventry' is registered (did you mean 'inventory'?); "
        "registered: inventory",
        "UnknownParticipant",
    ),
    "UNKNOWN_ACTION": ErrorHelp(
        "caller",
        "Check the action with `trypact participant list`.",
        "The participant is registered, but without this action. Either the name is misspelled, or "
        "the running version of the participant does not have the action yet. The transaction was "
        "not started.",
        "branch 'reserve': participant 'inventory' has no action 'reserv' (did you mean "
        "'reserve'?); it has: reserve, tell",
        "UnknownAction",
    ),
    "KIND_NOT_SERVED": ErrorHelp(
        "caller",
        "Check the action's kinds with `trypact participant list`.",
        "An action serves the branch kinds of its decorator: `@participant.tcc` has Try, Confirm "
        "and Cancel, `@participant.message` only Deliver. The branch has a different kind. The "
        "transaction was not started.",
        "branch 'notify': inventory.reserve serves no message branches; it serves: saga, tcc",
        "KindNotServed",
    ),
    "UNKNOWN_TRANSACTION": ErrorHelp(
        "caller",
        "Search labels too with `trypact tx list --text ID`. The outcome is removed 97 days after "
        "the transaction.",
        "The journal has no transaction with this xid. This does not mean that it was cancelled: "
        "the request that starts it may still arrive. To rule that out, call GetDecision with "
        "`cancel_if_unknown`, which records the xid as cancelled before it answers.",
        "transaction order-17 does not exist",
        "UnknownTransaction",
    ),
    "UNKNOWN_BRANCH": ErrorHelp(
        "caller",
        "`trypact tx show XID` lists the branches.",
        "The transaction exists but has no branch with this id. Ids are case-sensitive.",
        "transaction order-17 has no branch 'reserv'",
        "UnknownBranch",
    ),
    "XID_CONFLICT": ErrorHelp(
        "caller",
        "Send exactly the first request again; see `trypact tx show XID`. Use another xid only for "
        "another operation, because the first one may be confirmed.",
        "A transaction with this xid exists, but with another name, branch, payload or "
        "order, or one of the two is interactive. The coordinator rejects the request, because the "
        "outcome of the first one would be wrong for the second. Usually two different operations "
        "use the same id. A run of an interactive transaction also gets this error if it has fewer "
        "branches than an earlier run, or more than a committed one. The message names the first "
        "difference, and the state of the existing transaction.",
        "transaction order-17 (confirmed) exists with different content: branch 'reserve' has "
        "another payload",
        "XidConflict",
    ),
    "BRANCH_CONFLICT": ErrorHelp(
        "caller",
        "Send exactly the first request again; see `trypact tx show XID`. Keep times and random "
        "values out of payloads, and give an `id` to Tries whose order can change.",
        "A Try that is repeated with the same branch id returns the first result. This one has the "
        "id of an existing branch, but another action or payload. The transaction may be confirmed "
        "with the first content, so another xid could repeat its effect.",
        "branch 'reserve' exists with different content in transaction order-17 (trying)",
        "BranchConflict",
    ),
    "ALREADY_CONFIRMED": ErrorHelp(
        "caller",
        "A decision never changes: see `trypact tx explain XID`. Start another transaction to "
        "reverse the effect.",
        "The request tried to cancel a transaction that is already confirmed. The first decision "
        "wins, for example of the initiator or an operator. A repeated run of a confirmed "
        "interactive transaction also gets this error after the retention, when the results of "
        "its Tries are deleted. A fence refuses with the same reason when a Cancel arrives for "
        "a confirmed branch.",
        "The decision is Confirm, and a decision never changes.",
        "AlreadyConfirmed",
    ),
    "ALREADY_CANCELLED": ErrorHelp(
        "caller",
        "A decision never changes: see `trypact tx explain XID`. Start a new transaction to try "
        "again.",
        "The request tried to confirm a transaction or to add a branch to it, but the transaction "
        "is already cancelled: by a refusal, its deadline, its initiator or an operator, or by "
        "GetDecision with `cancel_if_unknown` before it was started. All reservations are "
        "released. A fence refuses with the same reason when a Try or Confirm arrives for a "
        "cancelled branch.",
        "transaction order-17 was cancelled before it was started",
        "AlreadyCancelled",
    ),
    "NOT_DECIDED": ErrorHelp(
        "caller",
        "Cancel it first (`trypact tx cancel XID --reason ...`), or wait for the deadline.",
        "A branch can be skipped only after the decision. Before it, the effect that has to be "
        "corrected by hand is not known.",
        "The transaction is not decided yet, and this is only possible after the decision.",
        "NotDecided",
    ),
    "TRANSACTION_FROZEN": ErrorHelp(
        "bug",
        "Report it with the output of `trypact tx show XID -o json`.",
        "The coordinator detected a violated invariant in this transaction and stopped processing "
        "it. Other transactions are not affected. The message names the invariant.",
        "transaction order-17 is frozen: Confirm was decided before every Try was OK",
        "TransactionFrozen",
    ),
    "TRY_UNSETTLED": ErrorHelp(
        "caller",
        "Wait until every Try has returned OK, or cancel: `trypact tx cancel XID --reason ...`.",
        "A transaction can be confirmed only when the OK of every Try is in the journal. At least "
        "one Try has not been sent, has not returned, or is being retried after a lost answer. The "
        "Python SDK also raises this error when a call that carried the transaction to another "
        "service returned no answer, or none that shows its effect.",
        "A Try of this transaction has not returned OK yet, so it cannot be confirmed.",
        "TryUnsettled",
    ),
    "UNKNOWN_TOPIC": ErrorHelp(
        "caller",
        "Check the topic with `trypact participant list`, or start a participant that subscribes "
        "to it.",
        "The transaction has a message for a topic without subscribers. Either no participant has "
        "ever subscribed, or all of them have registered again without the topic. The transaction "
        "was not started.",
        "branch 'paid': topic 'order.payed' has no subscriber",
        "UnknownTopic",
    ),
    "PIVOT_SENT": ErrorHelp(
        "caller",
        "Wait for the result of the pivot; `trypact tx explain XID` shows its participant.",
        "A pivot is a saga step without compensation, so its result decides the transaction. It "
        "was already sent and may have taken effect. Neither the deadline nor an operator can "
        "cancel the transaction now.",
        "The pivot was sent, so only its answer can decide this transaction.",
        "PivotSent",
    ),
    "BRANCH_SETTLED": ErrorHelp(
        "caller",
        "No action is needed; see `trypact tx show XID`.",
        "The branch cannot be skipped, because it is already settled. Either its participant has "
        "answered in the meantime, or an operator has skipped it before.",
        "The branch is settled already.",
    ),
    "CAUSE_CHANGED": ErrorHelp(
        "caller",
        "Read `trypact tx explain XID`, and repeat the command if the skip is still right.",
        "The branch was not skipped, because it now fails with another error than in the preview, "
        "or is being retried. A correction by hand for the former error may not fit any more.",
        "The branch is no longer stuck with the cause for which it was to be skipped.",
    ),
    "PARTICIPANT_IN_USE": ErrorHelp(
        "caller",
        "Stop its instances, and wait until `trypact tx list --participant NAME --open` is empty. "
        "Check `--scheduled` too.",
        "`trypact participant remove` removes only participants that nothing needs. A live "
        "instance would register again, and an open transaction still calls the participant.",
        "'inventory' has live instances: inventory-1",
    ),
    "PARTICIPANT_UNAVAILABLE": ErrorHelp(
        "transient",
        "Start the participant, or wait until `trypact participant list` shows a live instance.",
        "The participant is registered, but all its instances with this action are deregistered, "
        "revoked or have sent no heartbeat within the heartbeat timeout. "
        "The transaction was not started, because it could "
        "only wait for its deadline. Transactions that started earlier continue. Only tcc and "
        "saga branches need a live instance; messages and notices do not.",
        "branch 'reserve': no instance of 'inventory' has sent a heartbeat for 15000 ms",
        "ParticipantUnavailable",
    ),
    "OVERLOADED": ErrorHelp(
        "transient",
        "Retry with the same xid after the given delay. The SDK does this automatically.",
        "The coordinator's queues or a participant's queue are too long, or too many transactions "
        "are in memory. The coordinator then rejects new transactions. The status has a "
        "google.rpc.RetryInfo with the delay. Existing transactions continue, and requests for "
        "them are never rejected. A caller also gets this error after too many reads of results, "
        "new endpoints or repetitions of one command, because each has a row in the audit log.",
        "The coordinator is overloaded. The transaction was not started; retry after 100 ms.",
        "Overloaded",
    ),
    "STARTING": ErrorHelp(
        "transient",
        "Retry in a moment. The SDK does this automatically, with the same xid.",
        "The coordinator listens on its port before it has opened its journal. It rejects all "
        "requests until then.",
        "The coordinator is starting and rejects requests. Retry later.",
        "Starting",
    ),
    "SHUTTING_DOWN": ErrorHelp(
        "transient",
        "Retry in a moment. The SDK does this automatically, with the same xid.",
        "The coordinator received a signal to stop. The next coordinator on the same journal "
        "resumes all open transactions.",
        "The coordinator is shutting down and rejects new requests. Retry later.",
        "ShuttingDown",
    ),
    "NOT_READY": ErrorHelp(
        "operator",
        "Give the client the addresses of all coordinators. `trypact cluster` shows the cause.",
        "This coordinator cannot reach a participant or cannot use the journal, and another "
        "coordinator can. It hands its transactions over, or could not forward a new one. The SDK "
        "repeats the request at another coordinator, with the same xid.",
        "This coordinator cannot reach inventory. The request may have been applied. Repeat it, "
        "at another coordinator if there is one.",
        "NotReady",
    ),
    "OTHER_INSTALLATION": ErrorHelp(
        "operator",
        "Correct the address or its DNS record. Restart the caller if the journal was replaced.",
        "Each journal has an id, which its backups and copies keep. Clients, participants and the "
        "console send the id of the first coordinator that responded, and a coordinator of another "
        "journal rejects their requests without processing them. They continue by themselves when "
        "the address leads to their own installation again.",
        "the coordinator belongs to the installation 5b1e0c9a7d3f2e48, not to 90c4d2f1a6b87e35",
        "OtherInstallation",
    ),
    "JOURNAL_UNAVAILABLE": ErrorHelp(
        "operator",
        "Check the journal's URL, and that its database or directory is available and writable.",
        "The coordinator cannot read or write its journal. The record of this request may have "
        "been written before the error. Retry with the same xid to get the result.",
        "the journal postgresql://trypact@db/journal cannot be reached: connection refused",
        "JournalUnavailable",
    ),
    "HELD_ELSEWHERE": ErrorHelp(
        "transient",
        "Retry in a moment. The SDK does this automatically, with the same xid.",
        "Each open transaction is driven by one coordinator, and this request reached another one. "
        "The coordinator that drives the transaction could not be reached, or it has stopped and "
        "its transactions are taken over within seconds.",
        "Another coordinator drives this transaction. Retry later.",
        "HeldElsewhere",
    ),
    "JOURNAL_LOCKED": ErrorHelp(
        "operator",
        "Stop the other coordinator, or use another journal.",
        "Only one coordinator at a time can use an SQLite journal, and commands such as `trypact "
        "journal migrate` need a journal without coordinators.",
        "the journal trypact.db is used by another coordinator (host-1 pid 4711). Stop it first, "
        "or use another journal.",
    ),
    "JOURNAL_MOVED": ErrorHelp(
        "operator",
        "If no coordinator uses the original any more, start once with `--journal-moved`.",
        "The journal was copied from another host or path. A coordinator on the copy would call "
        "the participants of the original and decide its open transactions a second time.",
        "the journal host-2:/srv/trypact.db is a copy of host-1:/srv/trypact.db. If no coordinator "
        "uses the original any more, start once with --journal-moved.",
    ),
    "SCHEMA_MISMATCH": ErrorHelp(
        "operator",
        "Run `trypact journal migrate` if the schema is older; otherwise install a newer trypact.",
        "The journal's tables have another schema version than this trypact needs. `trypact serve` "
        "does not migrate an existing journal, because an older trypact could not use it "
        "afterwards.",
        "the journal trypact.db has schema version 1, and this trypact needs version 2. Run "
        "`trypact journal migrate`.",
    ),
    "NOT_A_JOURNAL": ErrorHelp(
        "operator",
        "Set --journal to another file or database.",
        "The file or database of --journal contains tables of another application, or a journal "
        "of a development version from before the first release. Nothing was written to it.",
        "shop.db contains tables, but no journal. Give the journal a database of its own.",
    ),
    "OWNERSHIP_LOST": ErrorHelp(
        "operator",
        "If the message names a remedy, apply it. Then start the coordinator again, if its "
        "supervisor does not. Other coordinators continue its work.",
        "Each coordinator has a lease on its journal, and writes without a lease are rejected. "
        "Another coordinator has ended this lease, because the heartbeats had stopped or because "
        "it has the same name. Or the journal was restored from a backup or failed over to an "
        "older copy, or its SQLite file was deleted or replaced. This coordinator stops, because "
        "its state is outdated.",
        "This coordinator's lease on the journal has ended. It must stop, and can be restarted.",
        "OwnershipLost",
    ),
    "BAD_SETTING": ErrorHelp(
        "operator",
        "Correct the setting; `trypact serve --help` lists all of them.",
        "A flag, an environment variable or a key of the configuration file has an invalid value. "
        "The message names the setting and where it was set.",
        "call-timeout (TRYPACT_CALL_TIMEOUT): '5' is not a duration such as 250ms, 5s, 10m, 1h30m "
        "or 2d",
    ),
    "CANNOT_LISTEN": ErrorHelp(
        "operator",
        "Use another address (--listen, --http-listen, --console-listen), or stop the process that "
        "uses it.",
        "The address is invalid, does not belong to this machine, or is in use.",
        "cannot listen on 127.0.0.1:7000: another process uses this address.",
    ),
    "NOT_LOOPBACK": ErrorHelp(
        "operator",
        "Set --tls-cert and --tls-key, listen on 127.0.0.1 (--http-listen if the message names it, "
        "else --listen), or pass --insecure in a trusted network.",
        "Without TLS, payloads and tokens can be read on the network. Therefore the coordinator "
        "listens on non-loopback addresses only with a certificate or with --insecure. The web "
        "console never does.",
        "0.0.0.0:7000 is reachable from other machines, and there is no TLS: payloads and tokens "
        "could be read on the network.",
    ),
    "UNREADABLE_ROW": ErrorHelp(
        "operator",
        "Keep a copy of the journal, run `trypact journal verify`, and report the error.",
        "A row of the journal is damaged or was written by a newer trypact. Only this transaction "
        "is affected.",
        "the row of transaction order-17 is damaged: Input data was truncated",
        "UnreadableRow",
    ),
    "RECORD_REJECTED": ErrorHelp(
        "bug",
        "Report it with the coordinator's log, which has the record and the database's error.",
        "The journal's database rejected a record with an error that a retry cannot resolve, such "
        "as a violated constraint. Nothing of the record was written.",
        "The journal's database rejected this record. Nothing of it was written.",
        "RecordRejected",
    ),
    "INVARIANT_VIOLATED": ErrorHelp(
        "bug",
        "Report it with the output of `trypact tx show XID -o json`.",
        "The coordinator detected a violated invariant while it processed this transaction. It "
        "froze the transaction and wrote nothing else. Other transactions are not affected.",
        "Confirm was decided before every Try was OK",
        "InvariantViolated",
    ),
    "INTERNAL": ErrorHelp(
        "bug",
        "If a participant returned it, read the participant's log. Otherwise report it with the "
        "coordinator's log.",
        "As the last error of a branch, this is the gRPC status of the participant, whose log has "
        "the details. From the coordinator, it is an unexpected exception. The message has a "
        "reference, under which the coordinator's log has the details. The outcome of the request "
        "is unknown: retry with the same xid.",
        "Unexpected error in the coordinator; see reference 5f2c9a10 in its log.",
        "CoordinatorFault",
    ),
}


def fix_for(reason: str) -> str:
    """Return the fix for a reason, or a general one for a reason that this version lacks."""
    known = COORDINATOR_ERRORS.get(reason)
    return known.fix if known else "See the coordinator's log."

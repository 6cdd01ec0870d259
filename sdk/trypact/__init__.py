"""trypact: distributed transactions across services.

Initiators use `Client` or `SyncClient`, and describe branches with `tcc`, `saga`, `message` and
`notice`. Participants use `Participant` with handlers and a fence. Importing this package imports
neither SQLAlchemy nor the coordinator. Only enums and errors are imported before their first use,
because the coordinator and the command line use only the stubs in `trypact.v1`.

    >>> async with trypact.Client("127.0.0.1:7000") as client:
    ...     outcome = await client.execute("order", [tcc("inventory.reserve", {"pieces": 2})])
    >>> print(outcome.state)
    confirmed
"""

from typing import TYPE_CHECKING

from trypact import errors
from trypact._optional_imports import lazy_exports
from trypact.enums import (
    BranchState,
    Decision,
    DeliverOn,
    Kind,
    Operation,
    State,
    WaitUntil,
)
from trypact.errors import (
    BranchRefused,
    CoordinatorUnavailable,
    NoTransaction,
    OutcomeUnknown,
    Overloaded,
    PayloadError,
    Refuse,
    RequestRefused,
    RetryLater,
    TransactionCancelled,
    TransactionFailed,
    TrypactError,
)

if TYPE_CHECKING:
    from trypact import counter, fence, instrumentation, payload
    from trypact.action import Action
    from trypact.call import PENDING, Call, PendingType, Reserved
    from trypact.client.async_client import Client
    from trypact.client.branches import Branch, message, notice, saga, tcc
    from trypact.client.outcome import Attempt, DecisionStatus, ReportResult
    from trypact.client.outgoing_call import OutgoingCall, call_id, optional, outside
    from trypact.client.sync_client import SyncClient
    from trypact.client.sync_transaction import SyncJoinedTransaction, SyncTransaction
    from trypact.client.transaction import JoinedTransaction, Transaction
    from trypact.contrib.joining import joins
    from trypact.ids import new_xid
    from trypact.outcome import BranchOutcome, Outcome
    from trypact.participant.completion import (
        AsyncPendingCompleter,
        CompletionResult,
        PendingCompleter,
    )
    from trypact.participant.grpc.server import ParticipantServer
    from trypact.participant.handlers.marks import batch_handler, shares_commit
    from trypact.participant.http.instance import HttpInstance
    from trypact.participant.participant import Participant
    from trypact.participant.sql.statement import statement
    from trypact.payload.places import Places
    from trypact.replays import derived_id, forbid_replay

__all__ = [
    "PENDING",
    "Action",
    "AsyncPendingCompleter",
    "Attempt",
    "Branch",
    "BranchOutcome",
    "BranchRefused",
    "BranchState",
    "Call",
    "Client",
    "CompletionResult",
    "CoordinatorUnavailable",
    "Decision",
    "DecisionStatus",
    "DeliverOn",
    "HttpInstance",
    "JoinedTransaction",
    "Kind",
    "NoTransaction",
    "Operation",
    "Outcome",
    "OutcomeUnknown",
    "OutgoingCall",
    "Overloaded",
    "Participant",
    "ParticipantServer",
    "PayloadError",
    "PendingCompleter",
    "PendingType",
    "Places",
    "Refuse",
    "ReportResult",
    "RequestRefused",
    "Reserved",
    "RetryLater",
    "State",
    "SyncClient",
    "SyncJoinedTransaction",
    "SyncTransaction",
    "Transaction",
    "TransactionCancelled",
    "TransactionFailed",
    "TrypactError",
    "WaitUntil",
    "batch_handler",
    "call_id",
    "counter",
    "derived_id",
    "errors",
    "fence",
    "forbid_replay",
    "instrumentation",
    "joins",
    "message",
    "new_xid",
    "notice",
    "optional",
    "outside",
    "payload",
    "saga",
    "shares_commit",
    "statement",
    "tcc",
]
__dir__ = __all__.copy

__getattr__ = lazy_exports(
    __name__,
    {
        "action": ["Action"],
        "call": ["Call", "PENDING", "PendingType", "Reserved"],
        "client.async_client": ["Client"],
        "client.branches": ["Branch", "message", "notice", "saga", "tcc"],
        "client.outcome": ["Attempt", "DecisionStatus", "ReportResult"],
        "client.outgoing_call": ["OutgoingCall", "call_id", "optional", "outside"],
        "client.sync_client": ["SyncClient"],
        "client.sync_transaction": ["SyncJoinedTransaction", "SyncTransaction"],
        "client.transaction": ["JoinedTransaction", "Transaction"],
        "contrib.joining": ["joins"],
        "counter": ["counter"],
        "fence": ["fence"],
        "ids": ["new_xid"],
        "instrumentation": ["instrumentation"],
        "outcome": ["BranchOutcome", "Outcome"],
        "participant.completion": ["AsyncPendingCompleter", "CompletionResult", "PendingCompleter"],
        "participant.grpc.server": ["ParticipantServer"],
        "participant.handlers.marks": ["batch_handler", "shares_commit"],
        "participant.http.instance": ["HttpInstance"],
        "participant.sql.statement": ["statement"],
        "participant.participant": ["Participant"],
        "payload": ["payload"],
        "payload.places": ["Places"],
        "replays": ["derived_id", "forbid_replay"],
    },
)

"""Makes a coordinator of release 0.4 reject a request whose checks it would omit.

Protobuf ignores unknown fields, so that coordinator would confirm an order without a required
participant. A flag in its response would come after the decision, and an earlier request may have
reached another coordinator of the cluster. But it does reject a run that lists an unknown branch.
"""

from typing import TypeVar

from trypact.v1.initiator_pb2 import CommitRequest, EndCallRequest

RequestT = TypeVar("RequestT", CommitRequest, EndCallRequest)

# The old coordinator quotes it in its error.
GUARD_ID = "needs-a-coordinator-of-0.5"


def needs_guard(request: CommitRequest | EndCallRequest) -> bool:
    """Return whether a request has a field that a coordinator must not ignore."""
    return bool(request.requires or request.failed_call_ids)


def guarded(request: RequestT) -> RequestT:
    """Append the guard to the branch ids of a request that needs it, and return the request."""
    if needs_guard(request):
        request.branch_ids.append(GUARD_ID)
    return request

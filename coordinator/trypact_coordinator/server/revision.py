"""Compares the protocol's revision of a request with the revisions that this coordinator serves.

Each request is checked, because a load balancer or a forwarded request may lead to another
coordinator than the one that a connection began with. Over HTTP, the revision is in the query,
because a coordinator rejects an unknown query but ignores an unknown header. A request from `curl`
may omit it, because the HTTP API also rejects each unknown field.
"""

from collections.abc import Mapping

from trypact._shared.protocol.metadata import INSTALLATION, REVISION_KEY
from trypact._shared.protocol.revision import OLDEST_REVISION, REVISION

from trypact_coordinator.core.errors import UnsupportedRevision

_SERVED = [str(number) for number in range(OLDEST_REVISION, REVISION + 1)]


def check_revision(metadata: Mapping[str, str]) -> None:
    """Raise UnsupportedRevision unless the coordinator serves the revision of a call.

    Only a request that was written by hand may omit it. The SDK also sends an installation, and the
    HTTP server passes "" for a route that requires a revision.
    """
    revision = metadata.get(REVISION_KEY)
    if revision in _SERVED or (revision is None and INSTALLATION not in metadata):
        return
    served = f"this coordinator supports revision={' or '.join(_SERVED)}"
    if not revision:
        raise UnsupportedRevision(
            f"The request names no revision of the protocol; {served}. If a trypact library or "
            "command has sent it, upgrade that sender to the coordinator's version."
        )
    raise UnsupportedRevision(
        f"The request has revision {revision[:16]!r} of the protocol; {served}. Upgrade the "
        "coordinator or the sender, whichever is older."
    )

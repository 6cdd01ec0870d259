"""The dispatch participant's actions: it subscribes to the changes of orders.

The work needs other services, so the handlers only write a message for the relay; see `jobs.py`.
"""

from collections.abc import Sequence

from sqlalchemy import Connection
from trypact import Call, Participant, batch_handler, derived_id
from trypact.fence import Fence
from trypact.outbox import Message

from trypact_shop.contracts import topics
from trypact_shop.contracts.dispatch import SHIP, DispatchRequest, PutBackRequest, ShippedRequest
from trypact_shop.participants.dispatch.tables import outbox
from trypact_shop.runtime.persistence.database import BATCH_DELAY_S
from trypact_shop.runtime.process.failpoint import failpoint

NAME = "dispatch"


def participant(fence: Fence) -> Participant:
    """Return the participant with all its actions."""
    dispatch = Participant(NAME, fence=fence, batch_delay=BATCH_DELAY_S, observer=failpoint())
    dispatch.subscribe(topics.ORDER_CREATED, request=DispatchRequest, handler=lock)
    dispatch.subscribe(topics.ORDER_PAID, request=DispatchRequest, handler=deduct)
    dispatch.subscribe(topics.ORDER_CANCELLED, request=DispatchRequest, handler=unlock)
    dispatch.subscribe(topics.ORDER_REFUNDED, request=PutBackRequest, handler=put_back)
    dispatch.message(SHIP, handler=ship)
    return dispatch


@batch_handler
def lock(calls: Sequence[Call[DispatchRequest]], connection: Connection) -> None:
    """Request that the warehouse locks the pieces of unpaid orders."""
    outbox.add(connection, _message("lock", calls))


@batch_handler
def deduct(calls: Sequence[Call[DispatchRequest]], connection: Connection) -> None:
    """Request that the warehouse deducts the pieces of paid orders."""
    outbox.add(connection, _message("deduct", calls))


def unlock(call: Call[DispatchRequest], connection: Connection) -> None:
    """Request that the warehouse unlocks the pieces of a cancelled order."""
    outbox.add(connection, _message("unlock", [call]))


def put_back(call: Call[PutBackRequest], connection: Connection) -> None:
    """Request that the warehouse puts refunded pieces back."""
    outbox.add(connection, Message("put_back", call.request))


def ship(call: Call[ShippedRequest], connection: Connection) -> None:
    """Request that the warehouse closes the parcels of an order that its seller has shipped."""
    outbox.add(connection, Message("ship", call.request))


def _message(topic: str, calls: Sequence[Call[DispatchRequest]]) -> Message:
    """Return one message for all orders of a batch. The warehouse ignores a duplicate order."""
    orders = {"order_ids": [call.request.order_id for call in calls]}
    return Message(topic, orders, id=derived_id(*(call.derived_id(topic) for call in calls)))

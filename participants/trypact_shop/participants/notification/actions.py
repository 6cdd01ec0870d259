"""The notification participant's actions: notify a user."""

from collections.abc import Sequence
from typing import Any
from urllib.parse import quote

from sqlalchemy import Connection
from trypact import Call, Participant, batch_handler
from trypact.fence import Fence
from trypact.outbox import Message

from trypact_shop.contracts.notification import SEND, SEND_REFUND, SendRequest
from trypact_shop.participants.notification.tables import outbox, sent_log
from trypact_shop.runtime.persistence.bulk_insert import insert_all
from trypact_shop.runtime.persistence.database import BATCH_DELAY_S, branch_of
from trypact_shop.runtime.process.failpoint import failpoint

NAME = "notification"

# By the name of the transaction and its decision.
_TEXTS = {
    ("order.submit", "confirm"): "Your order {order_id} has been placed.",
    ("order.submit", "cancel"): "Your order {order_id} could not be placed; nothing was charged.",
    ("order.pay", "confirm"): "We have received the payment of your order {order_id}.",
    ("order.reprice", "confirm"): "The price of your order {order_id} has been changed.",
    ("order.cancel", "confirm"): "Your order {order_id} has been cancelled.",
    ("order.refund", "confirm"): "Goods of your order {order_id} have been refunded.",
    ("order.return.agreed", "confirm"): "Please send back the goods of your order {order_id}.",
    ("order.return.rejected", "confirm"): "A return of your order {order_id} has been rejected.",
    ("order.ship", "confirm"): "A parcel of your order {order_id} has been shipped.",
    ("order.receive", "confirm"): "A parcel of your order {order_id} has been received.",
    ("payment.refund", "confirm"): "Your payment of order {order_id} has been refunded.",
}


def participant(fence: Fence, *, by_sms: bool = False) -> Participant:
    """Return the participant with all its actions. Without `by_sms`, texts are only logged."""
    notification = Participant(NAME, fence=fence, batch_delay=BATCH_DELAY_S, observer=failpoint())
    for action in (SEND, SEND_REFUND):
        notification.notice(action, handler=send if by_sms else log)
    return notification


@batch_handler
def log(calls: Sequence[Call[SendRequest]], connection: Connection) -> None:
    """Log the text for each flow and its decision."""
    insert_all(connection, sent_log, (_text(call) | branch_of(call) for call in calls))


@batch_handler
def send(calls: Sequence[Call[SendRequest]], connection: Connection) -> None:
    """Log the texts, and add them to the outbox for the SMS provider."""
    log(calls, connection)
    # Both ids may have slashes. Without escaping, an initiator could use the reference of a text of
    # another transaction, which the provider would then drop as a duplicate.
    messages = [
        Message(
            "sms",
            _text(call) | {"reference": f"{quote(call.xid, safe='')}/{call.branch_id}"},
            id=call.derived_id("sms"),
        )
        for call in calls
    ]
    outbox.add_many(connection, messages)


def _flow(call: Call[SendRequest]) -> str:
    return "payment.refund" if call.action == SEND_REFUND.name else call.request.flow


def _text(call: Call[SendRequest]) -> dict[str, Any]:
    order_id = call.request.order_id
    text = _TEXTS[_flow(call), str(call.decision)].format(order_id=order_id)
    return {"user_id": call.request.user_id, "order_id": order_id, "text": text}

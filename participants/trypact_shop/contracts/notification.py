"""Actions and payloads of the notification participant."""

from dataclasses import dataclass

from trypact import Action

from trypact_shop.contracts.validation import Checked, Id


@dataclass(frozen=True, slots=True)
class SendRequest(Checked):
    """Notify a user of the outcome of an order's transaction."""

    order_id: Id
    user_id: Id
    # The name of the transaction. A return adds its state: "order.return.agreed".
    flow: str = "order.submit"


# For notices.
SEND = Action("notification.send", request=SendRequest)
# It ignores `flow`, so that the payment service cannot send the texts of the order service.
SEND_REFUND = Action("notification.send_refund", request=SendRequest)

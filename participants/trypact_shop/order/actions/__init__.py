"""The order participant's actions: status changes of orders, each logged.

A Try marks the order (`status_ex`), so that no other transaction can change it
meanwhile. Confirm changes the status, and Cancel removes the mark. A Try that finds a mark is
retried, because the other transaction may still be cancelled.

Requests name the payment order, whose mark excludes all other transactions of the order. Payment
and cancellation change all three levels at once; shipment, receipt and settlement change the order
of one shop, and a refund changes the orders of its items.
"""

from trypact import Participant
from trypact.fence import Fence

from trypact_shop.contracts.order import (
    CreateRequest,
    EndRequest,
    ExpireRequest,
    PayRequest,
    ReceiveRequest,
    RefundRequest,
    RepriceRequest,
    ReturnDueRequest,
    SettleRequest,
    ShipRequest,
)
from trypact_shop.order.actions.create import Create
from trypact_shop.order.actions.payment_order import CancelOrder, Pay
from trypact_shop.order.actions.refund import Refund
from trypact_shop.order.actions.reprice import Reprice
from trypact_shop.order.actions.shop_order import Receive, Settle, Ship
from trypact_shop.order.actions.timers import expire, receive_due, return_due, settle_due
from trypact_shop.runtime.batch_handlers import BATCH_DELAY_S

NAME = "order"


def participant(fence: Fence) -> Participant:
    """Return the participant with all its actions."""
    order = Participant(NAME, fence=fence, batch_delay=BATCH_DELAY_S)
    order.tcc("create", request=CreateRequest, batch=True)(Create)
    order.tcc("pay", request=PayRequest, batch=True)(Pay)
    order.tcc("cancel", request=EndRequest, batch=True)(CancelOrder)
    order.tcc("reprice", request=RepriceRequest)(Reprice)
    order.tcc("refund", request=RefundRequest)(Refund)
    order.tcc("ship", request=ShipRequest)(Ship)
    order.tcc("receive", request=ReceiveRequest)(Receive)
    order.tcc("settle", request=SettleRequest)(Settle)
    order.message("expire", request=ExpireRequest, batch=True)(expire)
    order.message("receive_due", request=ReceiveRequest)(receive_due)
    order.message("settle_due", request=ReceiveRequest)(settle_due)
    order.message("return_due", request=ReturnDueRequest)(return_due)
    return order

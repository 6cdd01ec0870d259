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
    CANCEL,
    CREATE,
    EXPIRE,
    PAY,
    RECEIVE,
    RECEIVE_DUE,
    REFUND,
    REPRICE,
    RETURN_DUE,
    SETTLE,
    SETTLE_DUE,
    SHIP,
)
from trypact_shop.participants.order.actions.create import Create
from trypact_shop.participants.order.actions.payment_order import CancelOrder, Pay
from trypact_shop.participants.order.actions.refund import Refund
from trypact_shop.participants.order.actions.reprice import Reprice
from trypact_shop.participants.order.actions.shop_order import Receive, Settle, Ship
from trypact_shop.participants.order.actions.timers import (
    expire,
    receive_due,
    return_due,
    settle_due,
)
from trypact_shop.runtime.persistence.database import BATCH_DELAY_S
from trypact_shop.runtime.process.failpoint import failpoint

NAME = "order"


def participant(fence: Fence) -> Participant:
    """Return the participant with all its actions."""
    order = Participant(NAME, fence=fence, batch_delay=BATCH_DELAY_S, observer=failpoint())
    order.tcc(CREATE, handler=Create)
    order.tcc(PAY, handler=Pay)
    order.tcc(CANCEL, handler=CancelOrder)
    order.tcc(REPRICE, handler=Reprice)
    order.tcc(REFUND, handler=Refund)
    order.tcc(SHIP, handler=Ship)
    order.tcc(RECEIVE, handler=Receive)
    order.tcc(SETTLE, handler=Settle)
    order.message(EXPIRE, handler=expire)
    order.message(RECEIVE_DUE, handler=receive_due)
    order.message(SETTLE_DUE, handler=settle_due)
    order.message(RETURN_DUE, handler=return_due)
    return order

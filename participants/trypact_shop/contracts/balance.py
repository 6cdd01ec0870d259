"""Actions and payloads of the balance participant. Amounts are cents or coins."""

from dataclasses import dataclass

from trypact import Action

from trypact_shop.contracts.validation import Amount, Checked, Id


@dataclass(frozen=True, slots=True)
class FreezeRequest(Checked):
    """Freeze an amount in a user's account for an order."""

    order_id: Id
    user_id: Id
    amount: Amount


@dataclass(frozen=True, slots=True)
class RefundRequest(Checked):
    """Refund a part, or all, of an order's charge."""

    order_id: Id
    amount: Amount


# For tcc branches.
FREEZE = Action("balance.freeze", request=FreezeRequest)
FREEZE_COINS = Action("balance.freeze_coins", request=FreezeRequest)
REFUND = Action("balance.refund", request=RefundRequest)
REFUND_COINS = Action("balance.refund_coins", request=RefundRequest)

"""Actions and payloads of the balance participant. Amounts are cents or coins."""

from dataclasses import dataclass

from trypact import Action

from trypact_shop.contracts import validation as checks


@dataclass(frozen=True, slots=True)
class FreezeRequest:
    """Freeze an amount in a user's account for an order."""

    order_id: int
    user_id: int
    amount: int

    def __post_init__(self) -> None:
        checks.identity("order_id", self.order_id)
        checks.identity("user_id", self.user_id)
        checks.whole("amount", self.amount, 1, checks.CENTS_MAX)


@dataclass(frozen=True, slots=True)
class RefundRequest:
    """Refund a part, or all, of an order's charge."""

    order_id: int
    amount: int

    def __post_init__(self) -> None:
        checks.identity("order_id", self.order_id)
        checks.whole("amount", self.amount, 1, checks.CENTS_MAX)


# For tcc branches.
FREEZE = Action("balance.freeze", request=FreezeRequest)
FREEZE_COINS = Action("balance.freeze_coins", request=FreezeRequest)
REFUND = Action("balance.refund", request=RefundRequest)
REFUND_COINS = Action("balance.refund_coins", request=RefundRequest)

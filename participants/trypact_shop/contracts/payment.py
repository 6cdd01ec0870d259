"""Actions and payloads of the payment participant."""

from dataclasses import dataclass

from trypact import Action

from trypact_shop.contracts import validation as checks
from trypact_shop.contracts.errors import Invalid


@dataclass(frozen=True, slots=True)
class CloseRequest:
    """Close the open payments of an order at the gateway."""

    order_id: int

    def __post_init__(self) -> None:
        checks.identity("order_id", self.order_id)


@dataclass(frozen=True, slots=True)
class RefundOrderRequest:
    """Refund a part, or all, of the payment of an order."""

    order_id: int
    amount_cents: int
    reason: str

    def __post_init__(self) -> None:
        checks.identity("order_id", self.order_id)
        checks.cents("amount_cents", self.amount_cents)
        checks.text("reason", self.reason)


@dataclass(frozen=True, slots=True)
class RefundRequest:
    """Pay a refund at the gateway."""

    refund_id: int

    def __post_init__(self) -> None:
        checks.identity("refund_id", self.refund_id)


@dataclass(frozen=True, slots=True)
class RecordSettlementRequest:
    """Record how the money for a shop's order is divided; the three amounts add up to 0."""

    order_id: int
    shop_order_id: int
    buyer_user_id: int
    shop_id: int
    buyer_cents: int
    seller_cents: int
    platform_cents: int

    def __post_init__(self) -> None:
        checks.identity("order_id", self.order_id)
        checks.identity("shop_order_id", self.shop_order_id)
        for name in ("buyer_cents", "seller_cents", "platform_cents"):
            checks.whole(name, getattr(self, name), -checks.CENTS_MAX, checks.CENTS_MAX)
        total = self.buyer_cents + self.seller_cents + self.platform_cents
        if total:
            raise Invalid("buyer_cents", f"the amounts add up to {total}", "a sum of 0")


# For saga steps.
CLOSE = Action("payment.close", request=CloseRequest)
REFUND = Action("payment.refund", request=RefundRequest)
REFUND_ORDER = Action("payment.refund_order", request=RefundOrderRequest)

# For messages.
RECORD_SETTLEMENT = Action("payment.record_settlement", request=RecordSettlementRequest)

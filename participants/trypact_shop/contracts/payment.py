"""Actions and payloads of the payment participant."""

from dataclasses import dataclass

from trypact import Action

from trypact_shop.contracts import validation as checks
from trypact_shop.contracts.errors import Invalid
from trypact_shop.contracts.validation import Checked, Id, PositiveCents, Text


@dataclass(frozen=True, slots=True)
class CloseRequest(Checked):
    """Close the open payments of an order at the gateway."""

    order_id: Id
    # Whether the delivery was refused. No payment can then help, so none prevents the cancellation.
    is_undeliverable: bool = False


@dataclass(frozen=True, slots=True)
class RefundOrderRequest(Checked):
    """Refund a part, or all, of the payment of an order."""

    order_id: Id
    amount_cents: PositiveCents
    reason: Text


@dataclass(frozen=True, slots=True)
class RefundRequest(Checked):
    """Pay a refund at the gateway."""

    refund_id: Id


@dataclass(frozen=True, slots=True)
class RecordSettlementRequest(Checked):
    """Record how the money for a shop's order is divided; the three amounts add up to 0."""

    order_id: Id
    shop_order_id: Id
    buyer_user_id: int
    shop_id: int
    buyer_cents: int
    seller_cents: int
    platform_cents: int

    def _check(self) -> None:
        for name in ("buyer_cents", "seller_cents", "platform_cents"):
            checks.whole(name, getattr(self, name), -checks.CENTS_MAX, checks.CENTS_MAX)
        total = self.buyer_cents + self.seller_cents + self.platform_cents
        if total:
            raise Invalid(
                "buyer_cents", f"must add up to 0 with seller_cents and platform_cents, got {total}"
            )


# For saga steps.
CLOSE = Action("payment.close", request=CloseRequest)
REFUND = Action("payment.refund", request=RefundRequest)
REFUND_ORDER = Action("payment.refund_order", request=RefundOrderRequest)

# For messages.
RECORD_SETTLEMENT = Action("payment.record_settlement", request=RecordSettlementRequest)

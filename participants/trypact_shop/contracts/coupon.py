"""Actions and payloads of the coupon participant."""

from dataclasses import dataclass

from trypact import Action

from trypact_shop.contracts.validation import Cents, Checked, Id


@dataclass(frozen=True, slots=True)
class UseRequest(Checked):
    """Use a user's coupon for an order."""

    order_id: Id
    user_id: Id
    coupon_id: Id
    # The price of the goods that the coupon applies to.
    price_cents: Cents


@dataclass(frozen=True, slots=True)
class UseResult:
    """The discount of the coupon."""

    coupon_price_cents: int


@dataclass(frozen=True, slots=True)
class GiveBackRequest(Checked):
    """Give a used coupon back to its owner."""

    order_id: Id
    coupon_id: Id


# For tcc branches.
USE = Action("coupon.use", request=UseRequest, result=UseResult)
GIVE_BACK = Action("coupon.give_back", request=GiveBackRequest)

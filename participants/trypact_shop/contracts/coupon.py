"""Actions and payloads of the coupon participant."""

from dataclasses import dataclass

from trypact import Action

from trypact_shop.contracts import validation as checks


@dataclass(frozen=True, slots=True)
class UseRequest:
    """Use a user's coupon for an order."""

    order_id: int
    user_id: int
    coupon_id: int
    # The price of the goods that the coupon applies to.
    price_cents: int

    def __post_init__(self) -> None:
        checks.identity("order_id", self.order_id)
        checks.identity("user_id", self.user_id)
        checks.identity("coupon_id", self.coupon_id)
        checks.cents("price_cents", self.price_cents, least=0)


@dataclass(frozen=True, slots=True)
class UseResult:
    """The discount of the coupon."""

    coupon_price_cents: int


@dataclass(frozen=True, slots=True)
class GiveBackRequest:
    """Give a used coupon back to its owner."""

    order_id: int
    coupon_id: int

    def __post_init__(self) -> None:
        checks.identity("order_id", self.order_id)
        checks.identity("coupon_id", self.coupon_id)


# For tcc branches.
USE = Action("coupon.use", request=UseRequest, result=UseResult)
GIVE_BACK = Action("coupon.give_back", request=GiveBackRequest)

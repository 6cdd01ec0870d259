"""Actions and payloads of the member participant."""

from dataclasses import dataclass

from trypact import Action

from trypact_shop.contracts import validation as checks
from trypact_shop.contracts.business import GoodsRequest


@dataclass(frozen=True, slots=True)
class TakePointsRequest:
    """Take back points that an order earned, and as much growth."""

    order_id: int
    # The version of the order that was refunded; it identifies the refund.
    version: int
    points: int

    def __post_init__(self) -> None:
        checks.identity("order_id", self.order_id)
        checks.whole("version", self.version, 0, checks.ID_MAX)
        checks.whole("points", self.points, 0, checks.CENTS_MAX)


@dataclass(frozen=True, slots=True)
class AddPointsRequest:
    """Add the points and the growth that a user earned by an order."""

    order_id: int
    user_id: int
    points: int
    growth: int

    def __post_init__(self) -> None:
        checks.identity("order_id", self.order_id)
        checks.identity("user_id", self.user_id)
        checks.whole("points", self.points, 0, checks.CENTS_MAX)
        checks.whole("growth", self.growth, 0, checks.CENTS_MAX)


# For tcc branches.
EXTEND = Action("member.extend", request=GoodsRequest)
SHORTEN = Action("member.shorten", request=GoodsRequest)

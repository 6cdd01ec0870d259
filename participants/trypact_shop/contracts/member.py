"""Actions and payloads of the member participant."""

from dataclasses import dataclass

from trypact import Action

from trypact_shop.contracts.business import GoodsRequest
from trypact_shop.contracts.validation import Checked, Count, Id, Version


@dataclass(frozen=True, slots=True)
class TakePointsRequest(Checked):
    """Take back points that an order earned, and as much growth."""

    order_id: Id
    # The version of the order that was refunded; it identifies the refund.
    version: Version
    points: Count


@dataclass(frozen=True, slots=True)
class AddPointsRequest(Checked):
    """Add the points and the growth that a user earned by an order."""

    order_id: Id
    user_id: Id
    points: Count
    growth: Count


# For tcc branches.
EXTEND = Action("member.extend", request=GoodsRequest)
SHORTEN = Action("member.shorten", request=GoodsRequest)

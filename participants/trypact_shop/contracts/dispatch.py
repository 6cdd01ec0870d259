"""Actions and payloads of the dispatch participant."""

from dataclasses import dataclass

from trypact import Action

from trypact_shop.contracts import validation as checks
from trypact_shop.contracts.inventory import Line


@dataclass(frozen=True, slots=True)
class DispatchRequest:
    """Lock, deduct or unlock the pieces of an order."""

    order_id: int

    def __post_init__(self) -> None:
        checks.identity("order_id", self.order_id)


@dataclass(frozen=True, slots=True)
class PutBackRequest:
    """Put refunded pieces of an order back."""

    order_id: int
    # The version of the order that was refunded; it identifies the refund.
    version: int
    # Without those that the buyer keeps.
    lines: list[Line]

    def __post_init__(self) -> None:
        checks.identity("order_id", self.order_id)
        checks.whole("version", self.version, 0, checks.ID_MAX)


@dataclass(frozen=True, slots=True)
class ShippedRequest:
    """Close the parcels of a shop's order; `order_id` is its payment order."""

    order_id: int
    shop_order_id: int

    def __post_init__(self) -> None:
        checks.identity("order_id", self.order_id)
        checks.identity("shop_order_id", self.shop_order_id)


# For messages.
SHIP = Action("dispatch.ship", request=ShippedRequest)

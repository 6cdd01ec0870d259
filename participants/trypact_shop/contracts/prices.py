"""Prices of an order in three levels, and refunds of it. Pure functions.

An order has a payment order (level 1), one order for each shop (level 2) and one for each sku
(level 3). Each level has its own discount:

    price of a line      = pieces x list price - item discount
    price of a shop      = sum of its lines    - shop discount
    price of the order   = sum of its shops    - platform discount

Shipping is added to the amount to pay; coins, balance and a discount of the payment gateway are
subtracted from it. None of them changes a price. All amounts are in cents.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass


def split(amount: int, weights: Sequence[int]) -> list[int]:
    """Divide an amount in proportion to the weights, by largest remainder.

    The parts add up to the amount, and equal remainders are rounded up from the first one. No part
    exceeds its weight if the amount does not exceed the sum of the weights. Raises ValueError if
    all weights are 0 and the amount is not.
    """
    if amount == 0:
        return [0] * len(weights)
    total = sum(weights)
    if total == 0:
        raise ValueError(f"{amount} cannot be divided: all weights are 0")
    parts = [amount * weight // total for weight in weights]
    remainders = [amount * weight % total for weight in weights]
    by_remainder = sorted(range(len(weights)), key=lambda index: -remainders[index])
    for index in by_remainder[: amount - sum(parts)]:
        parts[index] += 1
    return parts


@dataclass(frozen=True, slots=True)
class Line:
    """The pieces of one sku: an order of level 3."""

    sku_id: int
    quantity: int
    # The price of one piece, and the discount of the whole line.
    list_price_cents: int
    item_discount_cents: int = 0

    @property
    def price_cents(self) -> int:
        """The price after the item discount."""
        return self.quantity * self.list_price_cents - self.item_discount_cents


@dataclass(frozen=True, slots=True)
class Shop:
    """The lines of one shop: an order of level 2."""

    shop_id: int
    lines: list[Line]
    shop_discount_cents: int = 0
    shipping_cents: int = 0

    @property
    def price_cents(self) -> int:
        """The price after the shop discount."""
        return sum(line.price_cents for line in self.lines) - self.shop_discount_cents


@dataclass(frozen=True, slots=True)
class Cart:
    """The shops of a purchase: an order of level 1. A coin is worth one cent."""

    shops: list[Shop]
    platform_discount_cents: int = 0
    coins: int = 0
    balance_cents: int = 0
    # The discount that the payment gateway gives; known after the payment.
    gateway_discount_cents: int = 0

    @property
    def price_cents(self) -> int:
        """The price after the platform discount."""
        return sum(shop.price_cents for shop in self.shops) - self.platform_discount_cents

    @property
    def shipping_cents(self) -> int:
        """The shipping fees of all shops."""
        return sum(shop.shipping_cents for shop in self.shops)

    @property
    def payable_cents(self) -> int:
        """The amount that the payment gateway has to charge."""
        deducted = self.coins + self.balance_cents + self.gateway_discount_cents
        return self.price_cents + self.shipping_cents - deducted


def line_costs(cart: Cart) -> list[list[int]]:
    """Return the cost of each line, by shop: its price less its share of all discounts."""
    shares = split(cart.platform_discount_cents, [shop.price_cents for shop in cart.shops])
    costs = []
    for shop, share in zip(cart.shops, shares, strict=True):
        prices = [line.price_cents for line in shop.lines]
        discounts = split(shop.shop_discount_cents + share, prices)
        costs.append([price - discount for price, discount in zip(prices, discounts, strict=True)])
    return costs


@dataclass(frozen=True, slots=True)
class RefundableLine:
    """The pieces and the cost of a line that are not refunded."""

    shop_id: int
    quantity: int
    cents: int

    def cents_of(self, pieces: int) -> int:
        """Return the refund for some of the pieces."""
        return split(self.cents, [pieces, self.quantity - pieces])[0]


class Refundable:
    """The pieces and amounts of a paid order that are not refunded yet.

    Each refund takes its part of the rest of the line, and is divided by the rest of each means of
    payment. So the refunds of all pieces add up to the paid amounts.

    Args:
        lines: by their id.
        shipping: the shipping fee of each shop in cents.
        paid_by: the amount of each means of payment in cents.
    """

    def __init__(
        self,
        lines: Mapping[int, RefundableLine],
        shipping: Mapping[int, int],
        paid_by: Mapping[str, int],
    ) -> None:
        self.lines = dict(lines)
        self.shipping = dict(shipping)
        self.paid_by = dict(paid_by)

    def refund(self, line_id: int, pieces: int, *, with_shipping: bool = False) -> dict[str, int]:
        """Refund pieces of one line; return the amount for each means of payment.

        `with_shipping` adds the shop's shipping fee to the refund of the shop's last piece. Raises
        ValueError if fewer pieces are left.
        """
        line = self.lines[line_id]
        if not 0 < pieces <= line.quantity:
            raise ValueError(f"pieces must be between 1 and {line.quantity}, got {pieces}")
        amount = line.cents_of(pieces)
        self.lines[line_id] = RefundableLine(
            line.shop_id, line.quantity - pieces, line.cents - amount
        )
        if with_shipping and not self.pieces_of(line.shop_id):
            amount += self.shipping.pop(line.shop_id, 0)
        parts = split(amount, list(self.paid_by.values()))
        refunded = dict(zip(self.paid_by, parts, strict=True))
        self.paid_by = {means: self.paid_by[means] - refunded[means] for means in refunded}
        return refunded

    def pieces_of(self, shop_id: int) -> int:
        """Return the number of a shop's pieces that are not refunded."""
        return sum(line.quantity for line in self.lines.values() if line.shop_id == shop_id)


@dataclass(frozen=True, slots=True)
class Settlement:
    """The division of the money for a shop's order; the three amounts add up to 0."""

    # Negative: the amount that the buyer has paid and did not get back.
    buyer_cents: int
    seller_cents: int
    # The commission less the platform's own discount; it can be negative.
    platform_cents: int


@dataclass(frozen=True, slots=True)
class SoldLine:
    """A line with its cost after all discounts, and its refunds."""

    quantity: int
    price_cents: int
    cost_cents: int
    refunded_quantity: int
    refunded_cents: int


def settle(
    shop_price_cents: int,
    lines: Sequence[SoldLine],
    shipping_cents: int,
    commission_bp: int,
) -> Settlement:
    """Divide the money for a shop's order.

    The platform pays the seller for its own discount on the pieces that are not refunded. It
    charges a commission on the price after the shop's discount.

    Args:
        shop_price_cents: the price after the shop's discount.
        lines: of the shop's order.
        shipping_cents: the shipping fee, of which the seller pays no commission.
        commission_bp: in basis points; 500 are 5 %.
    """
    platform_discount = shop_price_cents - sum(line.cost_cents for line in lines)
    shares = split(platform_discount, [line.price_cents for line in lines])
    kept_cost = sum(line.cost_cents - line.refunded_cents for line in lines)
    price = kept_cost + sum(
        split(share, [line.quantity - line.refunded_quantity, line.refunded_quantity])[0]
        for line, share in zip(lines, shares, strict=True)
    )
    seller = price + shipping_cents - (price * commission_bp + 5_000) // 10_000
    buyer = kept_cost + shipping_cents
    return Settlement(-buyer, seller, buyer - seller)

"""The sample application's price model: examples from a file, and random carts."""

import json
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from trypact import payload
from trypact_shop.contracts.prices import (
    Cart,
    Line,
    Refundable,
    RefundableLine,
    Shop,
    line_costs,
    split,
)

pytestmark = pytest.mark.long

EXAMPLES = json.loads(Path(__file__).with_name("prices.json").read_text())


def refundable(cart: Cart) -> Refundable:
    """Return what can be refunded of a cart; the id of a line is its sku."""
    lines = {
        line.sku_id: RefundableLine(shop.shop_id, line.quantity, cost)
        for shop, costs in zip(cart.shops, line_costs(cart), strict=True)
        for line, cost in zip(shop.lines, costs, strict=True)
    }
    shipping = {shop.shop_id: shop.shipping_cents for shop in cart.shops}
    paid_by = {
        "gateway": cart.payable_cents,
        "balance": cart.balance_cents,
        "coins": cart.coins,
        "gateway_discount": cart.gateway_discount_cents,
    }
    return Refundable(lines, shipping, paid_by)


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda example: example["name"])
def test_prices_and_refunds_match_the_example(example: dict[str, Any]) -> None:
    cart = payload.decode(json.dumps(example["cart"]).encode(), Cart)

    prices = [[line.price_cents for line in shop.lines] for shop in cart.shops]
    assert prices == example["line_prices_cents"]
    assert [shop.price_cents for shop in cart.shops] == example["shop_prices_cents"]
    assert cart.price_cents == example["price_cents"]
    assert cart.payable_cents == example["payable_cents"]
    assert line_costs(cart) == example["line_costs_cents"]

    left = refundable(cart)
    for refund in example["refunds"]:
        refunded = left.refund(
            refund["sku_id"], refund["pieces"], with_shipping=refund["with_shipping"]
        )
        assert refunded == refund["refunded"]
    assert left.paid_by == example["left"]


@st.composite
def carts(draw: st.DrawFn) -> Cart:
    """A cart whose discounts and means of payment do not exceed its price."""
    skus = iter(range(1, 100))

    def line() -> Line:
        quantity, price = draw(st.integers(1, 9)), draw(st.integers(0, 9_999))
        return Line(next(skus), quantity, price, draw(st.integers(0, quantity * price)))

    def shop(shop_id: int) -> Shop:
        lines = [line() for _ in range(draw(st.integers(1, 4)))]
        discount = draw(st.integers(0, sum(line.price_cents for line in lines)))
        return Shop(shop_id, lines, discount, draw(st.integers(0, 999)))

    shops = [shop(number) for number in range(1, draw(st.integers(1, 3)) + 1)]
    discount = draw(st.integers(0, sum(shop.price_cents for shop in shops)))
    payable, means = Cart(shops, discount).payable_cents, []
    for _ in range(3):
        means.append(draw(st.integers(0, payable)))
        payable -= means[-1]
    return Cart(shops, discount, *means)


@settings(max_examples=300)
@given(carts(), st.randoms(use_true_random=False))
def test_refunds_of_all_pieces_return_each_cent_once(cart: Cart, random: Any) -> None:
    pieces = [
        line.sku_id for shop in cart.shops for line in shop.lines for _ in range(line.quantity)
    ]
    random.shuffle(pieces)
    left = refundable(cart)
    paid_by, refunded = left.paid_by, Counter[str]()

    for sku_id in pieces:
        refund = left.refund(sku_id, 1, with_shipping=True)
        assert min(refund.values()) >= 0
        refunded.update(refund)

    assert refunded == Counter(paid_by)
    assert set(left.paid_by.values()) == {0}


@settings(max_examples=300)
@given(carts())
def test_line_costs_add_up_to_the_price(cart: Cart) -> None:
    costs = line_costs(cart)

    assert sum(map(sum, costs)) == cart.price_cents
    for shop, shop_costs in zip(cart.shops, costs, strict=True):
        for line, cost in zip(shop.lines, shop_costs, strict=True):
            assert 0 <= cost <= line.price_cents


@pytest.mark.parametrize("pieces", [0, -1, 3])
def test_refund_rejects_pieces_out_of_range(pieces: int) -> None:
    left = refundable(Cart([Shop(1, [Line(7, 2, 100)])]))
    with pytest.raises(ValueError, match=f"pieces must be between 1 and 2, got {pieces}"):
        left.refund(7, pieces)


def test_split_rejects_an_amount_without_weights() -> None:
    assert split(0, [0, 0]) == [0, 0]
    with pytest.raises(ValueError, match="3 cannot be divided"):
        split(3, [0, 0])

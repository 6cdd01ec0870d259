"""Carts as hashes of Redis."""

import pytest
from trypact_shop.contracts.errors import Invalid
from trypact_shop.contracts.validation import LINES_MAX
from trypact_shop.participants.checkout.cart import (
    changed,
    check_space,
    entry_of,
    read_cart,
    without,
)
from trypact_shop.v1.checkout_pb2 import CartItem

pytestmark = pytest.mark.long


def test_cart_entries_keep_quantity_and_selection() -> None:
    items = [
        CartItem(sku_id=2, quantity=3, selected=True),
        CartItem(sku_id=10, quantity=1, selected=False),
    ]

    entries = {str(item.sku_id).encode(): str(entry_of(item)).encode() for item in items}

    assert read_cart(dict(reversed(entries.items()))) == items


@pytest.mark.parametrize(
    "item",
    [
        CartItem(sku_id=0, quantity=1, selected=True),
        CartItem(sku_id=1, quantity=0, selected=True),
        CartItem(sku_id=1, quantity=-1, selected=True),
    ],
)
def test_cart_rejects_invalid_items(item: CartItem) -> None:
    with pytest.raises(Invalid, match="item"):
        entry_of(item)


def test_cart_rejects_a_quantity_that_exceeds_its_field() -> None:
    with pytest.raises(Invalid, match="quantity"):
        changed([], 1, 2**31)


def test_full_cart_accepts_only_changes_of_its_items() -> None:
    items = [
        CartItem(sku_id=sku_id, quantity=1, selected=True) for sku_id in range(1, LINES_MAX + 1)
    ]

    check_space(items, LINES_MAX)
    with pytest.raises(Invalid, match="the cart is full"):
        check_space(items, LINES_MAX + 1)


def test_order_removes_only_the_ordered_pieces_from_the_cart() -> None:
    items = [
        CartItem(sku_id=1, quantity=5, selected=True),
        CartItem(sku_id=2, quantity=2, selected=False),
        CartItem(sku_id=3, quantity=1, selected=True),
        CartItem(sku_id=4, quantity=1, selected=True),
    ]

    assert without(items, {1: 2, 2: 1, 3: 1, 9: 1}) == {1: 3, 2: -1, 3: 0}


@pytest.mark.parametrize(
    ("sku_id", "add", "selected", "expected"),
    [
        (1, 2, None, CartItem(sku_id=1, quantity=5, selected=False)),
        (1, 0, True, CartItem(sku_id=1, quantity=3, selected=True)),
        (1, -4, None, CartItem(sku_id=1, quantity=0, selected=False)),
        (2, 1, None, CartItem(sku_id=2, quantity=1, selected=True)),
    ],
)
def test_cart_change_keeps_what_it_does_not_name(
    sku_id: int, add: int, selected: bool | None, expected: CartItem
) -> None:
    assert (
        changed([CartItem(sku_id=1, quantity=3, selected=False)], sku_id, add, selected) == expected
    )

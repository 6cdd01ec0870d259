"""Carts in Redis: for each buyer a hash with an entry for each sku.

An entry is the quantity, negative if the item is not selected for the next order.
"""

from collections.abc import Iterable, Mapping

from trypact_shop.contracts import validation as checks
from trypact_shop.contracts.errors import Invalid
from trypact_shop.v1.checkout_pb2 import CartItem


def cart_key(buyer_user_id: int) -> str:
    """Return the Redis key of a buyer's cart."""
    return f"cart:{buyer_user_id}"


def read_cart(entries: Mapping[bytes | str, bytes | str]) -> list[CartItem]:
    """Return the items of a cart's hash, sorted by sku."""
    cart = ((int(sku_id), int(entry)) for sku_id, entry in entries.items())
    return [
        CartItem(sku_id=sku_id, quantity=abs(entry), selected=entry > 0)
        for sku_id, entry in sorted(cart)
    ]


def entry_of(item: CartItem) -> int:
    """Return an item's entry. Raises Invalid."""
    checks.identity("item.sku_id", item.sku_id)
    checks.quantity("item.quantity", item.quantity)
    return item.quantity if item.selected else -item.quantity


def changed(
    items: Iterable[CartItem], sku_id: int, add: int, selected: bool | None = None
) -> CartItem:
    """Return an item of a cart with more pieces, or fewer if `add` is negative.

    A `selected` of None keeps the selection; a new item is selected. Raises Invalid.
    """
    new = CartItem(sku_id=sku_id, selected=True)
    known = next((item for item in items if item.sku_id == sku_id), new)
    selection = known.selected if selected is None else selected
    if quantity := max(known.quantity + add, 0):
        checks.quantity("item.quantity", quantity)
    return CartItem(sku_id=sku_id, quantity=quantity, selected=selection)


def check_space(items: list[CartItem], sku_id: int) -> None:
    """Raise Invalid if a cart is full and does not contain the sku."""
    if len(items) >= checks.LINES_MAX and all(item.sku_id != sku_id for item in items):
        raise Invalid(
            "item",
            "cannot be added, because the cart is full; "
            f"it holds at most {checks.LINES_MAX} different items",
        )


def without(items: list[CartItem], ordered: Mapping[int, int]) -> dict[int, int]:
    """Return the new entries of a cart after an order, 0 for an item to remove.

    Args:
        items: the cart.
        ordered: the ordered quantity of each sku.
    """
    left = (
        changed(items, each.sku_id, -ordered[each.sku_id])
        for each in items
        if each.sku_id in ordered
    )
    return {item.sku_id: entry_of(item) if item.quantity else 0 for item in left}

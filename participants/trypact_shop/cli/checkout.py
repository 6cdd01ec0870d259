"""Commands of the checkout: cart, checkout."""

from typing import Any

import click

from trypact_shop.cli.calls import call
from trypact_shop.cli.errors import from_refusal
from trypact_shop.cli.options import AMOUNT, NUMBER, coupons, details, output
from trypact_shop.cli.orders import item, print_order
from trypact_shop.cli.output import show_json, show_table
from trypact_shop.contracts.amounts import yuan


@click.command()
@click.argument("items", nargs=-1, type=item)
@click.option("--buyer", type=NUMBER, required=True, help="User id of the buyer.")
@click.option("--deselect", is_flag=True, help="Keep ITEMS in the cart for a later order.")
@output
def cart(items: tuple[tuple[int, int], ...], buyer: int, deselect: bool, as_json: bool) -> None:
    """Show a buyer's cart, after setting ITEMS, each SKU or SKU:QUANTITY.

    The quantity 0 removes an item.
    """
    from trypact_shop.v1 import checkout_pb2

    what = "the cart was not changed"
    for sku_id, quantity in items:
        entry = checkout_pb2.CartItem(sku_id=sku_id, quantity=quantity, selected=not deselect)
        change = checkout_pb2.SetCartItemRequest(buyer_user_id=buyer, item=entry)
        call("checkout", "SetCartItem", change, what)
    request = checkout_pb2.GetCartRequest(buyer_user_id=buyer)
    answer = call("checkout", "GetCart", request, "the cart cannot be shown")
    if as_json:
        show_json(answer)
        return
    rows = [(each.sku_id, each.quantity, "yes" if each.selected else "no") for each in answer.items]
    show_table(("sku", "pieces", "selected"), rows, right=("pieces",))


@click.command()
@click.option("--buyer", type=NUMBER, required=True, help="User id of the buyer.")
@coupons
@click.option(
    "--balance", type=AMOUNT, help="Yuan from the balance, such as 8.00. [default the rest]"
)
@click.option("--coins", type=NUMBER, default=0, help="Coins to pay with, 0.01 yuan each.")
@details
@click.option(
    "--address",
    type=NUMBER,
    default=0,
    help="Address from `trypact shop addresses`. [default the first]",
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation of the price.")
@output
def checkout(
    buyer: int,
    coupon_ids: tuple[int, ...],
    balance: int | None,
    coins: int,
    details: dict[str, Any],
    address: int,
    yes: bool,
    as_json: bool,
) -> None:
    """Price the selected items of a cart, and order them after a confirmation."""
    from trypact_shop.v1 import checkout_pb2

    what = "the cart was not ordered"
    query = checkout_pb2.PreviewRequest(
        buyer_user_id=buyer, coupon_ids=coupon_ids, money_paid_cents=balance, coins_paid=coins
    )
    preview = call("checkout", "Preview", query, what)
    priced = preview.order
    if not yes:
        price = yuan(priced.price_cents + priced.ship_expense_cents)
        paid = yuan(priced.money_paid_cents)
        question = f"{price}, of which the balance pays {paid}. Order it?"
        click.confirm(question, abort=True, err=True)
    request = checkout_pb2.SubmitRequest(
        buyer_user_id=buyer, token=preview.token, address_id=address, **details
    )
    order = call("checkout", "Submit", request, what).order
    print_order(order, as_json)
    if order.HasField("refusal"):
        refusal = order.refusal
        raise from_refusal(order.order_id, refusal.participant, refusal.code, refusal.reason)

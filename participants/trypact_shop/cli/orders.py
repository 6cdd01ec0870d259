"""The command `place`, and the text of an order."""

import click

from trypact_shop.cli.calls import call
from trypact_shop.cli.errors import from_refusal
from trypact_shop.cli.options import NUMBER, amount, output, repeatable
from trypact_shop.cli.output import print_table, print_wrapped, show_json, word
from trypact_shop.contracts.amounts import yuan
from trypact_shop.contracts.order import full_address
from trypact_shop.v1 import order_pb2

# Fits the message's int32; the shop's services validate the value.
_SKU_DIGITS_MAX = 18
_QUANTITY_DIGITS_MAX = 9


def item(text: str) -> tuple[int, int]:
    """Read SKU or SKU:QUANTITY. Raises click.BadParameter."""
    sku, colon, quantity = text.partition(":")
    numbers = (sku, quantity if colon else "1")
    if not all(number.isascii() and number.isdigit() for number in numbers):
        raise click.BadParameter(f"{text!r} is neither SKU nor SKU:QUANTITY, such as 1001:2")
    if len(sku) > _SKU_DIGITS_MAX or len(quantity) > _QUANTITY_DIGITS_MAX:
        raise click.BadParameter(f"{text!r} is too large a number")
    return int(numbers[0]), int(numbers[1])


@click.command()
@click.argument("items", nargs=-1, required=True, type=item)
@click.option("--buyer", type=NUMBER, required=True, help="User id of the buyer.")
@click.option(
    "--coupon",
    "coupon_ids",
    type=NUMBER,
    multiple=True,
    help="Coupon to use. Repeatable: one for each shop, and one for all shops.",
)
@click.option(
    "--balance", type=amount, help="Yuan from the balance, such as 8.00. [default the rest]"
)
@click.option("--coins", type=NUMBER, default=0, help="Coins to pay with, 0.01 yuan each.")
@click.option("--extra", default="", help="Extra text that the order type requires.")
@click.option("--note", default="", help="Note to the sellers.")
@click.option("--ship-to", nargs=3, metavar="NAME PHONE ADDRESS", help="Recipient of the parcels.")
@repeatable
@click.option("--interactive", is_flag=True, help="Run the Tries one at a time.")
@output
def place(
    items: tuple[tuple[int, int], ...],
    buyer: int,
    coupon_ids: tuple[int, ...],
    balance: int | None,
    coins: int,
    extra: str,
    note: str,
    ship_to: tuple[str, str, str] | None,
    request_id: str,
    interactive: bool,
    as_json: bool,
) -> None:
    """Place an order for ITEMS, each SKU or SKU:QUANTITY."""
    form = order_pb2.SUBMIT_FORM_INTERACTIVE if interactive else order_pb2.SUBMIT_FORM_ONE_SHOT
    request = order_pb2.SubmitOrderRequest(
        request_id=request_id,
        buyer_user_id=buyer,
        coupon_ids=coupon_ids,
        money_paid_cents=balance,
        coins_paid=coins,
        form=form,
        extra=extra,
        buyer_comment=note,
    )
    if ship_to:
        name, mobile, address = ship_to
        request.recipient.CopyFrom(order_pb2.Recipient(name=name, mobile=mobile, address=address))
    for sku_id, quantity in items:
        request.lines.add(sku_id=sku_id, quantity=quantity)
    what = "the request for the order has failed"
    order = call("order.SubmitOrder", request, what).order
    print_order(order, as_json)
    if order.HasField("refusal"):
        raise from_refusal(order)


def print_order(order: order_pb2.Order, as_json: bool) -> None:
    """Print an order as text or as JSON."""
    if as_json:
        show_json(order)
        return
    status = word(order_pb2.OrderStatus, order.status)
    click.echo(f"order {order.order_id}  {status}  buyer {order.buyer_user_id}  xid {order.xid}")
    if order.HasField("business"):
        click.echo(f"{order.business.name}  {order.extra}".rstrip())
    if order.HasField("recipient"):
        to = order.recipient
        click.echo(f"ship to {to.name}, {to.mobile}, {full_address(to)}")
    if order.buyer_comment:
        click.echo(f"note: {order.buyer_comment}")
    if order.cancel_reason:
        click.echo(f"cancelled: {order.cancel_reason}")
    if order.shops:
        _show_levels(order)
    if order.HasField("refusal"):
        click.echo(f"refused by {order.refusal.participant}: {order.refusal.reason}")


def _show_levels(order: order_pb2.Order) -> None:
    """Print the items, then the sum of each shop and of the order."""
    rows = [
        (
            shop.shop_id,
            item.sku_id,
            item.title,
            item.quantity,
            yuan(item.list_price_cents),
            yuan(item.promotion_amount_cents),
            yuan(item.price_cents),
            yuan(item.cost_cents),
        )
        for shop in order.shops
        for item in shop.items
    ]
    numbers = ("PIECES", "LIST PRICE", "DISCOUNT", "PRICE", "COST")
    print_table(("SHOP", "SKU", "GOODS", *numbers), rows, right=numbers)
    for shop in order.shops:
        goods = sum(item.price_cents for item in shop.items)
        click.echo(
            f"shop {shop.shop_id}: goods {yuan(goods)}"
            f" - discount {yuan(shop.promotion_amount_cents)} = {yuan(shop.price_cents)}"
            f", shipping {yuan(shop.ship_expense_cents)}"
            f"\n  order {shop.order_id}, {word(order_pb2.OrderStatus, shop.status)}"
        )
        if shop.code:
            click.echo(f"  code {shop.code}")
    shops = sum(shop.price_cents for shop in order.shops)
    click.echo(
        f"shops {yuan(shops)} - coupon {yuan(order.promotion_amount_cents)}"
        f" = price {yuan(order.price_cents)}"
    )
    is_paid = order.pay_amount_cents and order.status not in (
        order_pb2.ORDER_STATUS_PENDING,
        order_pb2.ORDER_STATUS_CREATED,
        order_pb2.ORDER_STATUS_CANCELLED,
    )
    print_wrapped(
        f"price {yuan(order.price_cents)} + shipping {yuan(order.ship_expense_cents)}"
        f" - coins {yuan(order.coins_paid)} - balance {yuan(order.money_paid_cents)}"
        f" = to pay {yuan(order.pay_amount_cents)}{' (paid)' if is_paid else ''}"
    )
    if order.refunded_cents:
        click.echo(f"refunded {yuan(order.refunded_cents)}")

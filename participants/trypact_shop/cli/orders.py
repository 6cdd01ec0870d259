"""Commands about orders: place, cancel, show, list, delete, block."""

from datetime import UTC, datetime
from typing import Any

import click

from trypact_shop.cli.calls import call
from trypact_shop.cli.errors import Failure, from_refusal
from trypact_shop.cli.options import AMOUNT, NUMBER, output, repeatable
from trypact_shop.cli.output import show_json, show_table, word
from trypact_shop.contracts.amounts import yuan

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
    help="Coupon to use; repeat it for one of each shop and one for all shops.",
)
@click.option(
    "--balance", type=AMOUNT, help="Yuan from the balance, such as 8.00. [default the rest]"
)
@click.option("--coins", type=NUMBER, default=0, help="Coins to pay with, 0.01 yuan each.")
@click.option("--extra", default="", help="Text that the order type needs.")
@click.option("--note", default="", help="Note to the sellers.")
@click.option("--invoice", default="", help="The name on the invoice.")
@click.option(
    "--client",
    type=click.Choice(["ios", "android", "web"]),
    help="The program that places the order.",
)
@click.option("--ship-to", nargs=3, metavar="NAME PHONE ADDRESS", help="Recipient of the parcels.")
@click.option("--source", default="", help="The page or campaign that has led to the order.")
@click.option(
    "--marketplace", type=click.IntRange(0, 32_767), default=0, help="Number of the market."
)
@repeatable
@click.option("--interactive", is_flag=True, help="One Try after the other.")
@output
def place(
    items: tuple[tuple[int, int], ...],
    buyer: int,
    coupon_ids: tuple[int, ...],
    balance: int | None,
    coins: int,
    extra: str,
    note: str,
    invoice: str,
    client: str | None,
    ship_to: tuple[str, str, str] | None,
    source: str,
    marketplace: int,
    request_id: str,
    interactive: bool,
    as_json: bool,
) -> None:
    """Place an order for ITEMS, each SKU or SKU:QUANTITY."""
    from trypact_shop.v1 import order_pb2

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
        invoice_title=invoice,
        source=source,
        marketplace=marketplace,
        client_type=order_pb2.ClientType.Value(f"CLIENT_TYPE_{(client or 'unspecified').upper()}"),
    )
    if ship_to:
        name, mobile, address = ship_to
        request.recipient.CopyFrom(order_pb2.Recipient(name=name, mobile=mobile, address=address))
    for sku_id, quantity in items:
        request.lines.add(sku_id=sku_id, quantity=quantity)
    what = "the request for the order has failed"
    order = call("order", "SubmitOrder", request, what).order
    print_order(order, as_json)
    if order.HasField("refusal"):
        refusal = order.refusal
        raise from_refusal(order.order_id, refusal.participant, refusal.code, refusal.reason)


@click.command()
@click.argument("order_id", type=NUMBER)
@click.option("--reason", default="by the buyer", show_default=True, help="Why.")
@output
def cancel(order_id: int, reason: str, as_json: bool) -> None:
    """Cancel an unpaid order."""
    from trypact_shop.v1 import order_pb2

    what = f"order {order_id} was not cancelled"
    request = order_pb2.CancelOrderRequest(order_id=order_id, reason=reason)
    answer = call("order", "CancelOrder", request, what)
    print_order(answer.order, as_json)
    if answer.HasField("refusal"):
        raise Failure(
            what,
            f"{answer.refusal.participant} refused: {answer.refusal.reason}",
            f"`trypact shop show {order_id}` shows the order's status.",
        )


@click.command()
@click.argument("order_id", type=NUMBER)
@click.option("--snapshots", is_flag=True, help="Print its snapshots: as placed, and repriced.")
@output
def show(order_id: int, snapshots: bool, as_json: bool) -> None:
    """Show one order."""
    from trypact_shop.v1 import order_pb2

    if snapshots:
        _show_snapshots(order_id, as_json)
        return
    request = order_pb2.GetOrderRequest(order_id=order_id)
    answer = call("order", "GetOrder", request, f"order {order_id} cannot be shown")
    print_order(answer.order, as_json)


def _show_snapshots(order_id: int, as_json: bool) -> None:
    from trypact_shop.v1 import order_pb2

    request = order_pb2.ListOrderSnapshotsRequest(order_id=order_id)
    what = f"the snapshots of order {order_id} cannot be shown"
    answer = call("order", "ListOrderSnapshots", request, what)
    if as_json:
        show_json(answer)
        return
    for snapshot in answer.snapshots:
        time = datetime.fromtimestamp(snapshot.time_s, UTC)
        click.echo(f"version {snapshot.version}  {time:%Y-%m-%d %H:%M:%S} UTC  md5 {snapshot.md5}")
        print_order(snapshot.order, as_json)


@click.command("list")
@click.option("--buyer", type=NUMBER, default=0, help="Only this buyer's.")
@click.option("--limit", type=click.IntRange(1, 200), default=50, help="Maximum number of orders.")
@click.option("--deleted", is_flag=True, help="Deleted orders, which can be restored.")
@output
def list_orders(buyer: int, limit: int, deleted: bool, as_json: bool) -> None:
    """List orders, newest first."""
    from trypact_shop.v1 import order_pb2

    request = order_pb2.ListOrdersRequest(buyer_user_id=buyer, page_size=limit, deleted=deleted)
    answer = call("order", "ListOrders", request, "the orders cannot be listed")
    if as_json:
        show_json(answer)
        return
    rows = [
        (
            order.order_id,
            order.buyer_user_id,
            word(order_pb2.OrderStatus, order.status),
            yuan(order.price_cents),
            yuan(order.coins_paid),
            yuan(order.money_paid_cents),
            yuan(order.pay_amount_cents),
            f"{order.refusal.participant}: {order.refusal.code}" if order.refusal.code else "",
        )
        for order in answer.orders
    ]
    amounts = ("price", "coins", "balance", "to pay")
    columns = ("order", "buyer", "status", *amounts, "refused by")
    show_table(columns, rows, right=amounts)
    if answer.next_page_token:
        click.echo(f"Only the newest {limit} orders are listed.", err=True)


@click.command()
@click.argument("order_id", type=NUMBER)
@click.option("--for-ever", "deletion", flag_value="for_ever", help="It cannot be restored.")
@click.option("--restore", "deletion", flag_value="none", help="List the order again.")
def delete(order_id: int, deletion: str | None) -> None:
    """Delete an ended order from its buyer's list."""
    from trypact_shop.v1 import order_pb2

    value = order_pb2.Deletion.Value(f"DELETION_{(deletion or 'restorable').upper()}")
    request = order_pb2.DeleteOrderRequest(order_id=order_id, deletion=value)
    call("order", "DeleteOrder", request, f"order {order_id} was not changed")


@click.command()
@click.argument("user_id", type=NUMBER)
@click.option("--reason", required=True, help="Why; the buyer's refusals name it.")
def block(user_id: int, reason: str) -> None:
    """Refuse a buyer's orders from now on."""
    from trypact_shop.v1 import order_pb2

    request = order_pb2.BlockBuyerRequest(user_id=user_id, reason=reason)
    call("order", "BlockBuyer", request, f"user {user_id} was not blocked")
    click.echo(f"user {user_id} is blocked", err=True)


def print_order(order: Any, as_json: bool) -> None:
    """Print an order as text or as JSON."""
    from trypact_shop.contracts.order import full_address
    from trypact_shop.v1 import order_pb2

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
    if order.invoice_title:
        click.echo(f"invoice to {order.invoice_title}")
    if order.client_type:
        click.echo(f"placed with {word(order_pb2.ClientType, order.client_type)}")
    if order.source or order.marketplace:
        click.echo(f"market {order.marketplace}, source {order.source or 'unknown'}")
    if order.cancel_reason:
        click.echo(f"cancelled: {order.cancel_reason}")
    if order.shops:
        _show_levels(order)
    if order.HasField("refusal"):
        click.echo(f"refused by {order.refusal.participant}: {order.refusal.reason}")


def _show_levels(order: Any) -> None:
    """Print the items, then the sum of each shop and of the order."""
    from trypact_shop.v1 import order_pb2

    rows = [
        (
            shop.shop_id,
            item.sku_id,
            item.title,
            item.quantity,
            item.refunded_quantity or "",
            yuan(item.list_price_cents),
            yuan(item.promotion_amount_cents),
            yuan(item.price_cents),
            yuan(item.cost_cents),
        )
        for shop in order.shops
        for item in shop.items
    ]
    numbers = ("pieces", "refunded", "list price", "discount", "price", "cost")
    show_table(("shop", "sku", "goods", *numbers), rows, right=numbers)
    for shop in order.shops:
        goods = sum(item.price_cents for item in shop.items)
        click.echo(
            f"shop {shop.shop_id}: goods {yuan(goods)}"
            f" - discount {yuan(shop.promotion_amount_cents)} = {yuan(shop.price_cents)}"
            f", shipping {yuan(shop.ship_expense_cents)}"
            f"  (order {shop.order_id}, {word(order_pb2.OrderStatus, shop.status)})"
        )
        if shop.HasField("parcel"):
            click.echo(f"  parcel {shop.parcel.parcel_number}, {shop.parcel.express_company}")
        if shop.code:
            click.echo(f"  code {shop.code}")
        if shop.HasField("seller_notes"):
            notes = shop.seller_notes
            texts = (notes.comment, ", ".join(notes.tags), notes.external_id)
            click.echo(f"  seller's notes: {' | '.join(filter(None, texts))}")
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
    click.echo(
        f"price {yuan(order.price_cents)} + shipping {yuan(order.ship_expense_cents)}"
        f" - coins {yuan(order.coins_paid)} - balance {yuan(order.money_paid_cents)}"
        f" = to pay {yuan(order.pay_amount_cents)}{' (paid)' if is_paid else ''}"
    )
    if order.refunded_cents:
        click.echo(f"refunded {yuan(order.refunded_cents)}")

"""Commands that show and change shops, stock, accounts and coupons."""

from collections.abc import Mapping
from datetime import UTC, datetime

import click

from trypact_shop.cli.calls import call
from trypact_shop.cli.errors import NOT_FOUND, USAGE, Failure
from trypact_shop.cli.options import AMOUNT, ID, NUMBER, ORDER_TYPE, PERCENT, output, repeatable
from trypact_shop.cli.output import show_json, show_table, word
from trypact_shop.contracts.amounts import yuan

_NEW_COMMISSION_BP = 500


@click.command()
@click.argument("sku_ids", nargs=-1, type=ID)
@click.option(
    "--of-orders", is_flag=True, help="Only pieces of orders, as the warehouses count them."
)
@output
def stock(sku_ids: tuple[int, ...], of_orders: bool, as_json: bool) -> None:
    """Show the stock in each warehouse, of all goods or of SKU_IDS."""
    from trypact_shop.v1 import inventory_pb2

    if of_orders:
        _show_local_stock(sku_ids, as_json)
        return
    request = inventory_pb2.GetStockRequest(sku_ids=sku_ids)
    answer = call("inventory", "GetStock", request, "the stock cannot be shown")
    if as_json:
        show_json(answer)
        return
    rows = [
        (
            s.sku_id,
            s.goods_name,
            s.warehouse_id,
            yuan(s.price_cents),
            s.available,
            s.reserved,
            s.sold,
            s.total,
        )
        for s in answer.stocks
    ]
    numbers = ("price", "available", "reserved", "sold", "total")
    show_table(("sku", "goods", "warehouse", *numbers), rows, right=numbers)


def _show_local_stock(sku_ids: tuple[int, ...], as_json: bool) -> None:
    """Show the pieces that are locked, are to be shipped, or have left."""
    from trypact_shop.v1 import warehouse_pb2

    request = warehouse_pb2.GetLocalStockRequest(sku_ids=sku_ids)
    answer = call("warehouse", "GetLocalStock", request, "the stock cannot be shown")
    if as_json:
        show_json(answer)
        return
    rows = [(s.sku_id, s.warehouse_id, s.locked, s.deducted, s.shipped) for s in answer.stocks]
    numbers = ("locked", "deducted", "shipped")
    show_table(("sku", "warehouse", *numbers), rows, right=numbers)


@click.command()
@click.argument("user_ids", nargs=-1, type=ID)
@output
def accounts(user_ids: tuple[int, ...], as_json: bool) -> None:
    """Show the accounts of all users, or of USER_IDS."""
    from trypact_shop.v1 import balance_pb2

    request = balance_pb2.ListAccountsRequest(user_ids=user_ids)
    answer = call("balance", "ListAccounts", request, "the accounts cannot be shown")
    if as_json:
        show_json(answer)
        return
    rows = [
        (
            a.user_id,
            yuan(a.money_available_cents),
            yuan(a.money_frozen_cents),
            yuan(a.money_spent_cents),
            yuan(a.money_deposited_cents),
            a.coins_available,
        )
        for a in answer.accounts
    ]
    numbers = ("available", "frozen", "spent", "paid in", "coins")
    show_table(("user", *numbers), rows, right=numbers)


@click.command()
@click.option("--owner", type=ID, default=None, help="Only this user's.")
@output
def coupons(owner: int | None, as_json: bool) -> None:
    """Show coupons with their owners and the orders that hold or used them."""
    from trypact_shop.v1 import coupon_pb2

    request = coupon_pb2.ListCouponsRequest(user_id=owner or 0)
    answer = call("coupon", "ListCoupons", request, "the coupons cannot be shown")
    if as_json:
        show_json(answer)
        return
    rows = [
        (
            c.coupon_id,
            c.user_id,
            yuan(c.coupon_price_cents),
            yuan(c.least_cents),
            c.shop_id or "all",
            word(coupon_pb2.CouponState, c.state),
            c.order_id or "",
        )
        for c in answer.coupons
    ]
    show_table(
        ("coupon", "owner", "worth", "minimum", "shop", "state", "order"),
        rows,
        right=("worth", "minimum"),
    )


@click.command()
@output
def shops(as_json: bool) -> None:
    """Show the shops with their shipping fees and commissions."""
    from trypact_shop.v1 import inventory_pb2

    answer = call(
        "inventory", "GetShops", inventory_pb2.GetShopsRequest(), "the shops cannot be shown"
    )
    if as_json:
        show_json(answer)
        return
    rows = [
        (
            s.shop_id,
            s.shop_name,
            yuan(s.ship_expense_cents),
            yuan(s.free_from_cents) if s.free_from_cents else "",
            f"{s.commission_bp / 100:g} %",
        )
        for s in answer.shops
    ]
    numbers = ("shipping", "free from", "commission")
    show_table(("shop", "name", *numbers), rows, right=numbers)


@click.command("save-shop")
@click.argument("shop_id", type=ID)
@click.option("--name", "shop_name", help="Name of the shop; required for a new one.")
@click.option(
    "--shipping",
    "ship_expense_cents",
    type=AMOUNT,
    help="Shipping fee of an order in yuan; 0.00 for a new shop.",
)
@click.option(
    "--free-from",
    "free_from_cents",
    type=AMOUNT,
    help="Price of the goods in yuan from which shipping is free; 0.00 for never.",
)
@click.option(
    "--commission",
    "commission_bp",
    type=PERCENT,
    help="The platform's commission in percent; 5.00 for a new shop.",
)
def save_shop(shop_id: int, **fields: str | int | None) -> None:
    """Create a shop, or change its name and terms. Omitted options keep their values."""
    from trypact_shop.v1 import inventory_pb2

    what = f"shop {shop_id} was not saved"
    query = inventory_pb2.GetShopsRequest(shop_ids=[shop_id])
    if found := call("inventory", "GetShops", query, what).shops:
        (shop,) = found
    elif fields["shop_name"] is None:
        raise Failure(what, "a new shop needs a name", "Add --name.", USAGE)
    else:
        shop = inventory_pb2.Shop(shop_id=shop_id, commission_bp=_NEW_COMMISSION_BP)
    _set_given(shop, fields)
    call("inventory", "SaveShop", inventory_pb2.SaveShopRequest(shop=shop), what)
    click.echo(f"shop {shop_id} saved", err=True)


@click.command("add-stock")
@click.argument("sku_id", type=ID)
@click.argument("quantity", type=click.IntRange(0, 10**7))
@click.option("--name", "goods_name", help="Name of the goods; required for a new sku.")
@click.option(
    "--price",
    "price_cents",
    type=AMOUNT,
    help="Price in yuan, such as 12.50; required for a new sku.",
)
@click.option(
    "--list-price",
    "list_price_cents",
    type=AMOUNT,
    help="Price before the discount; --price resets it.",
)
@click.option(
    "--shop", "shop_id", type=ID, help="The shop that sells them; required for a new sku."
)
@click.option("--warehouse", type=ID, default=1, show_default=True, help="Where they go.")
@click.option(
    "--type",
    "order_type",
    type=ORDER_TYPE,
    help="Type of their orders; 1 for a new sku.",
)
@repeatable
def add_stock(
    sku_id: int, quantity: int, warehouse: int, request_id: str, **fields: str | int | None
) -> None:
    """Add pieces of a sku to a warehouse. An existing sku keeps the properties that are omitted."""
    from trypact_shop.v1 import inventory_pb2

    what = f"sku {sku_id} was not stocked"
    query = inventory_pb2.GetGoodsRequest(sku_ids=[sku_id])
    try:
        (goods,) = call("inventory", "GetGoods", query, what).goods
    except Failure as failure:
        if failure.exit_code != NOT_FOUND:
            raise
        if None in (fields["goods_name"], fields["price_cents"], fields["shop_id"]):
            why = "a new sku needs a name, a price and a shop"
            raise Failure(what, why, "Add --name, --price and --shop.", USAGE) from None
        goods = inventory_pb2.Goods(sku_id=sku_id)
    if fields["list_price_cents"] is None:
        fields["list_price_cents"] = fields["price_cents"]
    _set_given(goods, fields)
    request = inventory_pb2.AddStockRequest(
        goods=goods, warehouse_id=warehouse, quantity=quantity, request_id=request_id
    )
    call("inventory", "AddStock", request, f"the request for sku {sku_id} has failed")
    click.echo(f"sku {sku_id}: {quantity} added to warehouse {warehouse}", err=True)


@click.command()
@click.argument("user_id", type=ID)
@click.argument("amount", type=AMOUNT)
@click.option("--coins", type=click.IntRange(0, 10**12), default=0, help="Coins to add as well.")
@repeatable
def deposit(user_id: int, amount: int, coins: int, request_id: str) -> None:
    """Pay AMOUNT yuan, such as 100.00, into a user's account. The first payment opens it."""
    from trypact_shop.v1 import balance_pb2

    request = balance_pb2.DepositRequest(
        user_id=user_id, money_cents=amount, coins=coins, request_id=request_id
    )
    call("balance", "Deposit", request, f"the request for user {user_id} has failed")
    click.echo(f"{yuan(amount)} paid in for user {user_id}", err=True)


@click.command("issue-coupon")
@click.argument("coupon_id", type=ID)
@click.option("--owner", type=ID, required=True, help="User id.")
@click.option("--worth", type=AMOUNT, required=True, help="Discount in yuan, such as 5.00.")
@click.option(
    "--least",
    type=AMOUNT,
    default="0.00",
    help="Price in yuan that the goods must have at least.",
)
@click.option("--shop", type=NUMBER, default=0, help="Only for this shop's goods.")
@click.option(
    "--expires", type=click.DateTime(["%Y-%m-%d"]), help="First day (UTC) on which it is invalid."
)
def issue_coupon(
    coupon_id: int, owner: int, worth: int, least: int, shop: int, expires: datetime | None
) -> None:
    """Issue a coupon to a user."""
    from trypact_shop.v1 import coupon_pb2

    request = coupon_pb2.IssueCouponRequest(
        coupon_id=coupon_id,
        user_id=owner,
        coupon_price_cents=worth,
        least_cents=least,
        shop_id=shop,
        expire_time_s=int(expires.replace(tzinfo=UTC).timestamp()) if expires else 0,
    )
    call("coupon", "IssueCoupon", request, f"coupon {coupon_id} was not issued")
    click.echo(f"coupon {coupon_id} worth {yuan(worth)} issued to user {owner}", err=True)


def _set_given(message: object, fields: Mapping[str, object]) -> None:
    """Set the fields of a message whose options were given."""
    for name, value in fields.items():
        if value is not None:
            setattr(message, name, value)

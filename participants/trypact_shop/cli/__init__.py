"""`trypact shop ...`: commands for the shop. Each command is imported when it runs."""

import importlib

import click

from trypact_shop.cli.errors import GuardedGroup

# Name -> (module, attribute, one line for the listing).
_COMMANDS = {
    "up": ("processes", "up", "Run all participants of the shop until interrupted."),
    "credentials": ("credentials", "credentials", "Create the tokens and keys of all services."),
    "seed": ("processes", "seed", "Fill the shop with goods, buyers and coupons."),
    "schema": ("schema", "schema", "Print the statements that create a service's tables."),
    "add-user": ("members", "add_user", "Create an account for the web pages."),
    "place": ("orders", "place", "Place an order without a cart."),
    "pay": ("payments", "pay", "Pay the open amount of an order."),
    "reconcile": ("payments", "reconcile", "Compare the payments with the gateway's bill."),
    "cancel": ("orders", "cancel", "Cancel an unpaid order."),
    "parcels": ("parcels", "parcels", "List the parcels in the warehouses."),
    "pack": ("parcels", "pack", "Pack a parcel, which then leaves the warehouse."),
    "return": ("returns", "apply_for_return", "Apply for the return of shipped goods."),
    "returns": ("returns", "list_returns", "List returns with their return-stock documents."),
    "answer-return": ("returns", "answer_return", "Take the next step in a return."),
    "show": ("orders", "show", "Show one order."),
    "list": ("orders", "list_orders", "List orders, newest first."),
    "delete": ("orders", "delete", "Delete an ended order from its buyer's list."),
    "stock": ("stock", "stock", "Show the stock of each warehouse."),
    "accounts": ("stock", "accounts", "Show the users' balances."),
    "coupons": ("stock", "coupons", "Show coupons, their owners and orders."),
    "order-types": ("order_types", "list_types", "List the order types and their actions."),
    "register-type": ("order_types", "register_type", "Create an order type, or change it."),
    "shops": ("stock", "shops", "Show the shops and their shipping fees."),
    "save-shop": ("stock", "save_shop", "Create a shop, or change its terms."),
    "add-stock": ("stock", "add_stock", "Add pieces of a sku to a warehouse."),
    "deposit": ("stock", "deposit", "Pay into a user's account."),
    "issue-coupon": ("stock", "issue_coupon", "Issue a coupon to a user."),
    "block": ("orders", "block", "Refuse a buyer's orders."),
}

_EPILOG = (
    "TRYPACT_SHOP_ORDER, TRYPACT_SHOP_INVENTORY and so on override the services' default "
    "addresses. Exit codes: 0 ok, 1 failed or refused, 2 usage, 4 not found, 5 conflict."
)


class _LazyGroup(GuardedGroup):
    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(_COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in _COMMANDS:
            return None
        module, attribute, _ = _COMMANDS[cmd_name]
        found = getattr(importlib.import_module(f"trypact_shop.cli.{module}"), attribute)
        return found if isinstance(found, click.Command) else None

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, about) for name, (_, _, about) in _COMMANDS.items()])


@click.group(cls=_LazyGroup, epilog=_EPILOG)
def shop() -> None:
    """Run and use the sample shop."""

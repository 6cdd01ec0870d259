"""`trypact shop ...`: commands for the shop. Each command is imported when it runs."""

import importlib

import click

from trypact_shop.cli.errors import Failure

# Name -> (module, attribute, one line for the listing).
_COMMANDS = {
    "up": ("processes", "up", "Run all participants of the shop until interrupted."),
    "credentials": ("credentials", "credentials", "Create the tokens and keys of all services."),
    "seed": ("processes", "seed", "Fill the shop with goods, buyers and coupons."),
    "schema": ("schema", "schema", "Print the statements that create a service's tables."),
    "place": ("orders", "place", "Place an order without a cart."),
    "pay": ("payments", "pay", "Pay the open amount of an order."),
    "call": ("calls", "call_command", "Call a method of a service, or list the methods."),
}

_EPILOG = (
    "TRYPACT_SHOP_ORDER, TRYPACT_SHOP_INVENTORY and so on override the services' default "
    "addresses. Exit codes: 0 ok, 1 failed or refused, 2 usage, 4 not found, 5 conflict."
)


class _LazyGroup(click.Group):
    def invoke(self, ctx: click.Context) -> object:
        """Run a command; a Failure becomes its lines and its exit code."""
        try:
            return super().invoke(ctx)
        except Failure as failure:
            click.echo(failure.lines(), err=True)
            ctx.exit(failure.exit_code)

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

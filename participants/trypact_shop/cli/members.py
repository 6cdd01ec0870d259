"""The command add-user."""

import click

from trypact_shop.cli.calls import call
from trypact_shop.cli.errors import CONFLICT, Failure
from trypact_shop.cli.options import ID


@click.command("add-user")
@click.argument("name")
@click.option(
    "--role",
    type=click.Choice(["buyer", "seller", "platform"]),
    default="buyer",
    show_default=True,
    help="Role of the user.",
)
@click.option(
    "--shop", "shop_ids", type=ID, multiple=True, help="Shop of a seller; may be repeated."
)
@click.password_option(help="At least 8 characters.")
def add_user(name: str, role: str, shop_ids: tuple[int, ...], password: str) -> None:
    """Create an account for the web pages."""
    from trypact_shop.v1 import member_pb2

    request = member_pb2.RegisterRequest(
        name=name,
        password=password,
        role=member_pb2.Role.Value(f"ROLE_{role.upper()}"),
        shop_ids=shop_ids,
    )
    what = f"the account {name} was not created"
    user = call("member", "Register", request, what)
    if (user.role, set(user.shop_ids)) != (request.role, set(shop_ids)):
        why = "it exists with another role or other shops"
        raise Failure(what, why, "Use another name.", CONFLICT)
    click.echo(f"user {user.user_id} can sign in as {name}", err=True)

"""Commands about order types: order-types, register-type."""

import click

from trypact_shop.cli.calls import call
from trypact_shop.cli.options import ORDER_TYPE, output
from trypact_shop.cli.output import show_json, show_table, word


@click.command("order-types")
@output
def list_types(as_json: bool) -> None:
    """List the order types with the actions of their participants."""
    from trypact_shop.v1 import order_pb2

    request = order_pb2.ListOrderBusinessesRequest()
    answer = call("order", "ListOrderBusinesses", request, "the order types cannot be listed")
    if as_json:
        show_json(answer)
        return
    rows = [
        (
            each.type,
            each.name,
            word(order_pb2.Delivery, each.delivery),
            each.reserve,
            each.deliver + (" (final)" if each.is_final else ""),
            each.release,
            each.take_back,
        )
        for each in answer.businesses
    ]
    show_table(("type", "name", "delivery", "reserve", "deliver", "release", "take back"), rows)


@click.command("register-type")
@click.argument("order_type", type=ORDER_TYPE)
@click.option("--name", required=True, help="Name of the type.")
@click.option("--deliver", default="", help="Action for a paid order, such as member.extend.")
@click.option("--reserve", default="", help="Action for a new order.")
@click.option("--release", default="", help="Action for a cancelled order; it undoes --reserve.")
@click.option("--take-back", default="", help="Action for a refund; it undoes --deliver.")
@click.option("--final", is_flag=True, help="The delivery cannot be undone.")
@click.option(
    "--delivery",
    type=click.Choice(["parcel", "direct", "code", "voucher", "booking"]),
    default="direct",
    show_default=True,
    help="How the goods reach the buyer; direct means by --deliver.",
)
@click.option("--extra", default="", help='Text that the buyer has to enter, as "Phone number".')
def register_type(
    order_type: int,
    name: str,
    deliver: str,
    reserve: str,
    release: str,
    take_back: str,
    final: bool,
    delivery: str,
    extra: str,
) -> None:
    """Create an order type, or change it for new orders."""
    from trypact_shop.v1 import order_pb2

    business = order_pb2.OrderBusiness(
        type=order_type,
        name=name,
        deliver=deliver,
        reserve=reserve,
        release=release,
        take_back=take_back,
        is_final=final,
        delivery=order_pb2.Delivery.Value(f"DELIVERY_{delivery.upper()}"),
        extra_name=extra,
    )
    request = order_pb2.RegisterOrderBusinessRequest(business=business)
    call("order", "RegisterOrderBusiness", request, f"order type {order_type} was not registered")
    click.echo(f"order type {order_type} registered", err=True)

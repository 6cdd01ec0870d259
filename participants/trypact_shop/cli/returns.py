"""Commands about returns: return, answer-return, returns."""

from typing import Any

import click

from trypact_shop.cli.calls import call
from trypact_shop.cli.options import NUMBER, output
from trypact_shop.cli.orders import item, pieces
from trypact_shop.cli.output import show_json, show_table, word

_REASONS = ("lost", "refused", "dissatisfied", "damaged")
_STEPS = ("agree", "reject", "send-back", "appeal", "withdraw")


@click.command("return")
@click.argument("shop_order_id", type=NUMBER)
@click.option(
    "--item",
    "items",
    multiple=True,
    type=item,
    help="SKU or SKU:QUANTITY; all pieces that are left if not given.",
)
@click.option("--reason", type=click.Choice(_REASONS), required=True, help="Why.")
@click.option("--note", default="", help="An explanation for the seller.")
@click.option("--keep", is_flag=True, help="The buyer keeps the goods.")
@output
def apply(
    shop_order_id: int,
    items: tuple[tuple[int, int], ...],
    reason: str,
    note: str,
    keep: bool,
    as_json: bool,
) -> None:
    """Apply for the return of goods of a shipped order; it is the order of one shop."""
    from trypact_shop.v1 import order_pb2, return_pb2

    what = f"goods of order {shop_order_id} are not returned"
    request = return_pb2.ApplyForReturnRequest(
        shop_order_id=shop_order_id,
        reason=return_pb2.ReturnReason.Value(f"RETURN_REASON_{reason.upper()}"),
        note=note,
        keeps_goods=keep,
    )
    if items:
        query = order_pb2.GetOrderRequest(order_id=shop_order_id)
        found = call("order", "GetOrder", query, what).order
        request.items.extend(pieces(found.shops, items))
    _show(_call("ApplyForReturn", request, what).return_request, as_json)


@click.command("answer-return")
@click.argument("return_id", type=NUMBER)
@click.argument("step", type=click.Choice(_STEPS))
@click.option("--remark", default="", help="An explanation.")
@click.option("--carrier", default="", help="The carrier, for send-back.")
@click.option("--parcel", default="", help="The number of the parcel, for send-back.")
@output
def answer(
    return_id: int, step: str, remark: str, carrier: str, parcel: str, as_json: bool
) -> None:
    """Continue a return as its buyer, its seller or the platform."""
    from trypact_shop.v1 import order_pb2, return_pb2

    name = step.upper().replace("-", "_")
    request = return_pb2.ChangeReturnRequest(
        return_id=return_id,
        step=return_pb2.ReturnStep.Value(f"RETURN_STEP_{name}"),
        remark=remark,
        parcel=order_pb2.Parcel(express_company=carrier, parcel_number=parcel),
    )
    what = f"return {return_id} was not changed"
    _show(_call("ChangeReturn", request, what).return_request, as_json)


@click.command("returns")
@click.option("--buyer", type=NUMBER, default=0, help="Only this buyer's.")
@click.option("--order", "order_id", type=NUMBER, default=0, help="Only of this payment order.")
@output
def list_returns(buyer: int, order_id: int, as_json: bool) -> None:
    """List returns, newest first."""
    from trypact_shop.v1 import return_pb2

    request = return_pb2.ListReturnsRequest(buyer_user_id=buyer, order_id=order_id)
    found = _call("ListReturns", request, "the returns cannot be listed")
    if as_json:
        show_json(found)
    else:
        _show_all(found.returns)


def _call(method: str, request: Any, what: str) -> Any:
    return call("order", method, request, what, service="return")


def _show(found: Any, as_json: bool) -> None:
    if as_json:
        show_json(found)
    else:
        _show_all([found])


def _show_all(found: Any) -> None:
    from trypact_shop.v1 import return_pb2

    rows = [
        (
            each.return_id,
            each.shop_order_id,
            word(return_pb2.ReturnState, each.state),
            word(return_pb2.ReturnReason, each.reason),
            sum(piece.quantity for piece in each.items),
            each.parcel.parcel_number,
            each.remark,
        )
        for each in found
    ]
    columns = ("return", "order", "state", "reason", "pieces", "parcel", "remark")
    show_table(columns, rows, right=("pieces",))

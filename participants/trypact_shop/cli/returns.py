"""Commands about returns: return, returns, answer-return."""

from collections.abc import Iterable
from typing import Any

import click

from trypact_shop.cli.calls import call
from trypact_shop.cli.options import ID, output
from trypact_shop.cli.output import show_json, show_table, word

_REASONS = ("dissatisfied", "damaged", "lost", "refused")
_STEPS = ("agree", "send_back", "receive", "reject", "appeal", "withdraw")


@click.command("return")
@click.argument("shop_order_id", type=ID)
@click.option("--reason", type=click.Choice(_REASONS), required=True, help="The buyer's reason.")
@output
def apply_for_return(shop_order_id: int, reason: str, as_json: bool) -> None:
    """Apply for the return of all goods of a shop's shipped order."""
    from trypact_shop.v1 import return_pb2

    request = return_pb2.ApplyForReturnRequest(
        shop_order_id=shop_order_id,
        reason=return_pb2.ReturnReason.Value(f"RETURN_REASON_{reason.upper()}"),
    )
    answer = call("return", "ApplyForReturn", request, f"order {shop_order_id} was not returned")
    _show(answer, [answer.return_request], as_json)


@click.command("returns")
@click.argument("order_id", type=ID, required=False)
@output
def list_returns(order_id: int | None, as_json: bool) -> None:
    """List the newest 200 returns of all orders, or of the payment order ORDER_ID."""
    from trypact_shop.v1 import return_pb2

    request = return_pb2.ListReturnsRequest(order_id=order_id or 0)
    answer = call("return", "ListReturns", request, "the returns cannot be listed")
    _show(answer, answer.returns, as_json)


@click.command("answer-return")
@click.argument("return_id", type=ID)
@click.argument("step", type=click.Choice(_STEPS))
@click.option("--remark", default="", help="The text of the answer.")
@click.option("--carrier", default="", help="For send_back: the carrier.")
@click.option("--number", default="", help="For send_back: the number of the parcel.")
@click.option("--unsellable", is_flag=True, help="For receive: the refund writes the goods off.")
@output
def answer_return(
    return_id: int,
    step: str,
    remark: str,
    carrier: str,
    number: str,
    unsellable: bool,
    as_json: bool,
) -> None:
    """Take the next step in a return, for its buyer, its seller or the platform.

    The usual steps are agree, send_back, receive and agree. The step receive writes the
    return-stock document, and the last one reviews it and starts the refund.
    """
    from trypact_shop.v1 import order_pb2, return_pb2

    request = return_pb2.ChangeReturnRequest(
        return_id=return_id,
        step=return_pb2.ReturnStep.Value(f"RETURN_STEP_{step.upper()}"),
        remark=remark,
        parcel=order_pb2.Parcel(express_company=carrier, parcel_number=number),
        is_unsellable=unsellable,
    )
    answer = call("return", "ChangeReturn", request, f"return {return_id} was not changed")
    _show(answer, [answer.return_request], as_json)


def _show(answer: Any, returns: Iterable[Any], as_json: bool) -> None:
    from trypact_shop.v1 import return_pb2

    if as_json:
        show_json(answer)
        return
    rows = [
        (
            each.return_id,
            each.shop_order_id,
            sum(item.quantity for item in each.items),
            word(return_pb2.ReturnState, each.state),
            each.stock_document.document_id or "",
            "yes" if each.stock_document.is_unsellable else "",
            each.changes[-1].remark,
        )
        for each in returns
    ]
    show_table(("return", "order", "pieces", "state", "document", "unsellable", "remark"), rows)

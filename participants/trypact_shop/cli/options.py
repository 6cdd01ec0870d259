"""Options of the commands `place` and `pay`."""

import re

import click
from trypact import new_xid

from trypact_shop.contracts import validation
from trypact_shop.contracts.errors import Invalid

# Any int64; the shop's services validate the value.
NUMBER = click.IntRange(-(2**63), 2**63 - 1)


def amount(text: str) -> int:
    """Read yuan with two decimals, such as 5.00, as cents. Raises click.BadParameter."""
    if re.fullmatch(r"[0-9]{1,10}\.[0-9]{2}", text) is None:
        why = f"{text!r} is not an amount in yuan with two decimals, such as 5.00"
        raise click.BadParameter(why)
    return int(text.replace(".", ""))


def _request_id(context: click.Context, option: click.Parameter, text: str) -> str:
    try:
        validation.request_id(text)
    except Invalid as error:
        raise click.BadParameter(str(error)) from None
    return text


output = click.option(
    "-o",
    "as_json",
    type=click.Choice(["table", "json"]),
    default="table",
    show_default=True,
    callback=lambda ctx, param, value: value == "json",
    help="Output format.",
)
repeatable = click.option(
    "--request-id",
    default=new_xid,
    callback=_request_id,
    help="Idempotency key: requests with the same id are applied once. Default: a new id.",
)

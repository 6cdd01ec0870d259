"""Options of the commands `place` and `pay`."""

import re
from collections.abc import Callable
from typing import Any

import click
from trypact.ids import new_xid

from trypact_shop.contracts import validation
from trypact_shop.contracts.errors import Invalid

# Any int64; the shop's services validate the value.
NUMBER = click.IntRange(-(2**63), 2**63 - 1)


class _Yuan(click.ParamType[int]):
    """An amount with two decimals, such as 5.00, which is 500 cents in a request."""

    name = "amount"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Return the cents."""
        if isinstance(value, int):
            return value
        if re.fullmatch(r"[0-9]{1,10}\.[0-9]{2}", value) is None:
            self.fail(
                f"{value!r} is not an amount in yuan with two decimals, such as 5.00", param, ctx
            )
        return int(value.replace(".", ""))


AMOUNT = _Yuan()


def output(command: Callable[..., Any]) -> Callable[..., Any]:
    """Give a command `-o table|json`; it receives `as_json`."""
    return click.option(
        "-o",
        "as_json",
        type=click.Choice(["table", "json"]),
        default="table",
        show_default=True,
        callback=lambda ctx, param, value: value == "json",
        help="How to show the answer.",
    )(command)


def repeatable(command: Callable[..., Any]) -> Callable[..., Any]:
    """Give a command `--request-id`; it receives the given idempotency key or a new one."""

    def given_or_new(context: click.Context, option: click.Parameter, given: str | None) -> str:
        if given is None:
            return new_xid()
        try:
            validation.request_id(given)
        except Invalid as error:
            raise click.BadParameter(str(error)) from None
        return given

    return click.option(
        "--request-id",
        callback=given_or_new,
        help="Idempotency key: requests with the same id are applied once. Default: a new id.",
    )(command)

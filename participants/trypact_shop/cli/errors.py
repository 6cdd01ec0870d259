"""Command errors: three lines (error, cause, fix) and an exit code.

0 ok · 1 failed or refused · 2 usage · 4 not found · 5 conflict, as in all commands of trypact.
"""

import shlex
from typing import TYPE_CHECKING, Any

import click

if TYPE_CHECKING:
    import grpc

FAILED = 1
USAGE = 2
NOT_FOUND = 4
CONFLICT = 5

USE_KEYS = (
    "Start the shop with `trypact shop up`, and run the command in the same folder. Or set"
    " TRYPACT_SHOP_CREDENTIALS to the folder `credentials` in the shop's data."
)


class Failure(Exception):
    """A command failed."""

    def __init__(self, what: str, why: str, todo: str, exit_code: int = FAILED) -> None:
        super().__init__(what)
        self.what = what
        self.why = why
        self.todo = todo
        self.exit_code = exit_code

    def lines(self) -> str:
        """Return the three lines."""
        return f"error: {self.what}\ncause: {self.why}\n  fix: {self.todo}"


class GuardedGroup(click.Group):
    """A command group that prints a Failure as three lines instead of a traceback."""

    def invoke(self, ctx: click.Context) -> Any:
        """Run a command; a Failure becomes its lines and its exit code."""
        try:
            return super().invoke(ctx)
        except Failure as failure:
            click.echo(failure.lines(), err=True)
            ctx.exit(failure.exit_code)


_REFUSALS = {
    "out_of_stock": "Order fewer pieces; `trypact shop stock` shows what is left.",
    "unknown_goods": "`trypact shop stock` lists what is sold.",
    "coupon_used": "Use another coupon; `trypact shop coupons` lists them.",
    "foreign_coupon": "Use a coupon of the buyer's; `trypact shop coupons` lists them.",
    "coupon_minimum": "Order more of the goods that the coupon applies to, or omit it.",
    "coupon_expired": "Use another coupon; `trypact shop coupons` lists them.",
    "unknown_coupon": "`trypact shop coupons` lists them.",
    "balance_short": "Let the balance pay less (--balance), or pay in more.",
    "no_account": "Open an account first: `trypact shop deposit`.",
    "order_limit": "Place more than one order.",
    "buyer_blocked": "Nothing can be sold to this buyer.",
}


def from_refusal(order_id: int, participant: str, code: str, reason: str) -> Failure:
    """Return the failure for an order that was refused."""
    return Failure(
        f"order {order_id} was not placed",
        f"{participant} refused: {reason}",
        _REFUSALS.get(code, f"`trypact tx explain order-{order_id}` explains why."),
    )


def from_rpc_error(
    error: "grpc.RpcError", what: str, participant: str, endpoint: str, request_id: str = ""
) -> Failure:
    """Return the failure for a call that failed; `request_id` is its idempotency key, if any."""
    call: Any = error
    status, details = call.code().name, call.details() or "no details were given"
    if status == "INVALID_ARGUMENT":
        return Failure(what, details, "Correct the value and try again.", USAGE)
    if status == "NOT_FOUND":
        fix = "`trypact shop list`, `stock` and `parcels` show the valid numbers."
        return Failure(what, details, fix, NOT_FOUND)
    if status == "FAILED_PRECONDITION":
        fix = "`trypact shop list` shows the orders and their status."
        if participant == "warehouse":
            fix = "`trypact shop parcels --state open` lists the parcels that can be packed."
        return Failure(what, details, fix)
    if status == "UNAUTHENTICATED":
        return Failure(what, f"{participant} does not accept the operator's key", USE_KEYS)
    if status == "ALREADY_EXISTS":
        return Failure(what, details, "Use another id for other content.", CONFLICT)
    # The response may have been lost after the request took effect.
    repeat = f"It may have taken effect: repeat it with `--request-id {shlex.quote(request_id)}`."
    if status == "UNAVAILABLE" and _is_of_the_shop(call):
        check = "Check whether the command took effect before you run it again."
        return Failure(what, details, repeat if request_id else check)
    if status in ("UNAVAILABLE", "DEADLINE_EXCEEDED"):
        start = "Start the shop with `trypact shop up`, or name its address in the environment."
        why = f"{participant} does not answer at {endpoint}"
        return Failure(what, why, f"{repeat} {start}" if request_id else start)
    return Failure(what, f"{status}: {details}", f"See the log of {participant}.")


def _is_of_the_shop(call: Any) -> bool:
    keys = {key for key, _ in call.trailing_metadata() or ()}
    return "grpc-status-details-bin" in keys

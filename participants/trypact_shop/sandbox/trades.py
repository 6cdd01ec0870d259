"""The trades of the sandbox: payments, closures and refunds, the same for all gateways.

Times are seconds since 1970, passed as `now`; amounts are in cents.
"""

import itertools
import secrets
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto

from trypact_shop.contracts.amounts import yuan
from trypact_shop.contracts.errors import Conflict, Invalid, NotFound


class Status(StrEnum):
    """The state of a trade. A refunded trade stays paid."""

    OPEN = "open"
    PAID = "paid"
    CLOSED = "closed"


class RefundResult(Enum):
    """The result of a refund request."""

    PAID = auto()
    # The refund with this request number was paid before.
    DUPLICATE = auto()
    TRADE_NOT_PAID = auto()
    # The request number was used for another amount.
    OTHER_AMOUNT = auto()
    # All refunds together exceed the payment.
    TOO_MUCH = auto()


@dataclass
class Trade:
    """One payment. `out_trade_no` is the merchant's number, `trade_no` the gateway's."""

    gateway: str
    out_trade_no: str
    app_id: str
    total_cents: int
    subject: str
    notify_url: str
    created_at: float
    expires_at: float
    merchant_id: str = ""
    return_url: str = ""
    trade_no: str = ""
    status: Status = Status.OPEN
    paid_at: float | None = None
    # The part of the payment that a third party pays, such as a coupon of the gateway.
    discount_cents: int = 0
    # The amount of each refund by its request number.
    refunds: dict[str, int] = field(default_factory=dict)

    @property
    def refunded_cents(self) -> int:
        """The sum of all refunds."""
        return sum(self.refunds.values())


class Trades:
    """All trades of the sandbox.

    Args:
        first: the first new trade's number; later ones count up.
        stored: the trades of earlier runs.
        save: stores a trade after each change.
    """

    def __init__(
        self,
        first: int,
        stored: Iterable[Trade] = (),
        save: Callable[[Trade], None] = lambda trade: None,
    ) -> None:
        self._all = {trade.out_trade_no: trade for trade in stored}
        last = max((int(trade.trade_no) for trade in self._all.values()), default=0)
        self._numbers = itertools.count(max(first, last + 1))
        self._save = save
        # If set, the APIs return no trade before it is paid, like Alipay before the buyer's login.
        self.exist_only_when_paid = False
        # The secret address of the bill, which the APIs return for a signed request.
        self.bill_path = f"bills/{secrets.token_hex(16)}.csv"

    def open(self, trade: Trade) -> Trade:
        """Add a trade at the first request with its number; return the trade of that number.

        Raises Invalid, and Conflict if the number has another amount or gateway.
        """
        number = trade.out_trade_no
        if not number.replace("_", "a").isalnum() or not number.isascii():
            raise Invalid("out_trade_no", f"must consist of letters, digits and _, got {number!r}")
        if trade.total_cents < 1:
            raise Invalid("total_amount", f"must be at least 0.01, got {yuan(trade.total_cents)}")
        known = self._all.setdefault(number, trade)
        if (known.gateway, known.total_cents) != (trade.gateway, trade.total_cents):
            amount = yuan(known.total_cents)
            raise Conflict(f"trade {number} has the amount {amount} at {known.gateway}")
        known.trade_no = known.trade_no or f"{next(self._numbers)}"
        self._save(known)
        return known

    def get(self, out_trade_no: str, now: float) -> Trade:
        """Return a trade; an unpaid one is closed once it has expired. Raises NotFound."""
        trade = self._all.get(out_trade_no)
        if trade is None:
            raise NotFound(f"there is no trade {out_trade_no}")
        if now >= trade.expires_at:
            self.close(trade)
        return trade

    def find(self, gateway: str, out_trade_no: object, now: float) -> Trade | None:
        """Return a trade as the API of its gateway shows it; None if it does not exist there."""
        trade = self._all.get(str(out_trade_no))
        if trade is None or trade.gateway != gateway:
            return None
        trade = self.get(trade.out_trade_no, now)
        return None if self.exist_only_when_paid and trade.paid_at is None else trade

    def pay(
        self, out_trade_no: str, now: float, discount_cents: int = 0, excess_cents: int = 0
    ) -> Trade:
        """Pay a trade as its buyer. `excess_cents` is paid in addition, as an injected fault.

        Raises NotFound, Invalid for a wrong discount, and Conflict if the trade is paid or closed.
        """
        trade = self.get(out_trade_no, now)
        if trade.status != Status.OPEN:
            raise Conflict(f"trade {out_trade_no} is {trade.status}")
        if not discount_cents < trade.total_cents:
            raise Invalid(
                "discount",
                f"must be less than {yuan(trade.total_cents)}, got {yuan(discount_cents)}",
            )
        trade.status, trade.paid_at, trade.discount_cents = Status.PAID, now, discount_cents
        trade.total_cents += excess_cents
        self._save(trade)
        return trade

    def close(self, trade: Trade) -> bool:
        """Close the trade unless it is paid; return whether it is closed."""
        if trade.status == Status.OPEN:
            trade.status = Status.CLOSED
            self._save(trade)
        return trade.status == Status.CLOSED

    def refund(self, trade: Trade, request_no: str, amount_cents: int) -> RefundResult:
        """Refund a part or all of the payment. A duplicate request number changes nothing."""
        if trade.status != Status.PAID:
            return RefundResult.TRADE_NOT_PAID
        if request_no in trade.refunds:
            is_same = trade.refunds[request_no] == amount_cents
            return RefundResult.DUPLICATE if is_same else RefundResult.OTHER_AMOUNT
        if not 0 < amount_cents <= trade.total_cents - trade.refunded_cents:
            return RefundResult.TOO_MUCH
        trade.refunds[request_no] = amount_cents
        self._save(trade)
        return RefundResult.PAID

    def bill(self, gateway: str = "") -> str:
        """Return the payments and refunds of one or all gateways as CSV; refunds are negative."""
        rows = ["trade_no,out_trade_no,type,amount,out_request_no"]
        for trade in self._all.values():
            if trade.paid_at is None or gateway not in ("", trade.gateway):
                continue
            prefix = f"{trade.trade_no},{trade.out_trade_no}"
            rows.append(f"{prefix},pay,{yuan(trade.total_cents)},")
            rows += [
                f"{prefix},refund,-{yuan(amount)},{number}"
                for number, amount in trade.refunds.items()
            ]
        return "\r\n".join(rows) + "\r\n"

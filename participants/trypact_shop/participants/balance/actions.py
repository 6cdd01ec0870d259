"""The balance participant's actions: charge and refund, in money and in coins."""

from dataclasses import asdict
from functools import cache

from sqlalchemy import Column, Connection, Update, bindparam, insert, select, text, update
from trypact import Call, Participant, Refuse, statement
from trypact.fence import Fence

from trypact_shop.contracts.balance import (
    FREEZE,
    FREEZE_COINS,
    REFUND,
    REFUND_COINS,
    FreezeRequest,
    RefundRequest,
)
from trypact_shop.participants.balance.tables import COINS, MONEY, LogType, Wallet, account, charge
from trypact_shop.runtime.persistence.database import must_change

NAME = "balance"

# Built once, since building a statement costs more CPU than executing it.
_LOCK_ACCOUNT = select(account).where(account.c.user_id == bindparam("user_id")).with_for_update()
_PAYER = text("SELECT user_id FROM charge WHERE order_id = :order_id AND asset = :asset")
_END_CHARGE = text(
    "UPDATE charge SET state = :state, update_time = CURRENT_TIMESTAMP"
    " WHERE order_id = :order_id AND asset = :asset"
)
_END_REFUND = text(
    "UPDATE charge SET refunding = refunding - :amount, refunded = refunded + :amount,"
    " update_time = CURRENT_TIMESTAMP WHERE order_id = :order_id AND asset = :asset"
)


def participant(fence: Fence) -> Participant:
    """Return the participant with all its actions."""
    balance = Participant(NAME, fence=fence)
    balance.tcc(FREEZE, handler=Freeze(MONEY))
    balance.tcc(FREEZE_COINS, handler=Freeze(COINS))
    balance.tcc(REFUND, handler=Refund)
    balance.tcc(REFUND_COINS, handler=RefundCoins)
    return balance


class Freeze:
    """Try freezes the amount; Confirm spends it; Cancel unfreezes it."""

    def __init__(self, wallet: Wallet) -> None:
        self.wallet = wallet

    def try_(self, call: Call[FreezeRequest], connection: Connection) -> None:
        """Freeze the amount, or refuse if the account is missing or its balance too low."""
        request, wallet = call.request, self.wallet
        values = asdict(request) | {"asset": wallet.asset}
        row = connection.execute(_LOCK_ACCOUNT, values).mappings().first()
        if row is None:
            raise Refuse("no_account", f"user {request.user_id} has no account")
        if row[wallet.available] < request.amount:
            raise Refuse(
                "balance_short",
                f"user {request.user_id} has {wallet.text(row[wallet.available])} available,"
                f" {wallet.text(request.amount)} were requested",
            )
        if connection.scalar(_PAYER, values) is not None:
            raise Refuse(
                "already_charged", f"order {request.order_id} was charged in {wallet.asset}"
            )
        _move(connection, request, wallet.available, wallet.frozen)
        connection.execute(insert(charge), values | {"state": "frozen"})

    def confirm(self, call: Call[FreezeRequest], connection: Connection) -> None:
        """Spend the frozen amount."""
        _move(connection, call.request, self.wallet.frozen, self.wallet.spent)
        self._end_charge(connection, call.request.order_id, "spent")
        _log(connection, self.wallet, LogType.ORDER_PAID, call.request)

    def cancel(self, call: Call[FreezeRequest], connection: Connection) -> None:
        """Make the frozen amount available again."""
        _move(connection, call.request, self.wallet.frozen, self.wallet.available)
        self._end_charge(connection, call.request.order_id, "unfrozen")

    def _end_charge(self, connection: Connection, order_id: int, state: str) -> None:
        values = {"order_id": order_id, "asset": self.wallet.asset, "state": state}
        must_change(connection.execute(_END_CHARGE, values), 1, f"the charge of order {order_id}")


class Refund:
    """Try reserves the refund in the order's charge; Confirm pays it out."""

    wallet = MONEY

    try_ = statement(
        "UPDATE charge SET refunding = refunding + :amount"
        " WHERE order_id = :order_id AND asset = 'money'"
        " AND state = 'spent' AND amount - refunding - refunded >= :amount",
        refuse=("refund_too_large", "the refunds exceed the money that the order spent"),
    )

    def confirm(self, call: Call[RefundRequest], connection: Connection) -> None:
        """Add the refund to the account."""
        request, wallet = call.request, self.wallet
        values = asdict(request) | {"asset": wallet.asset}
        user_id = connection.scalar(_PAYER, values)
        if user_id is None:
            raise Refuse("reservation_lost", f"order {request.order_id} has no charge")
        paid = FreezeRequest(request.order_id, user_id, request.amount)
        _move(connection, paid, wallet.spent, wallet.available)
        connection.execute(_END_REFUND, values)
        _log(connection, wallet, LogType.ORDER_REFUNDED, paid)

    cancel = statement(
        "UPDATE charge SET refunding = refunding - :amount, update_time = CURRENT_TIMESTAMP"
        " WHERE order_id = :order_id AND asset = 'money'"
    )


class RefundCoins(Refund):
    """The same for coins."""

    wallet = COINS

    try_ = statement(
        "UPDATE charge SET refunding = refunding + :amount"
        " WHERE order_id = :order_id AND asset = 'coins'"
        " AND state = 'spent' AND amount - refunding - refunded >= :amount",
        refuse=("refund_too_large", "the refunds exceed the coins that the order spent"),
    )
    cancel = statement(
        "UPDATE charge SET refunding = refunding - :amount, update_time = CURRENT_TIMESTAMP"
        " WHERE order_id = :order_id AND asset = 'coins'"
    )


def _move(
    connection: Connection, request: FreezeRequest, source: Column[int], target: Column[int]
) -> None:
    """Move the amount from one column of the user's account to another."""
    values = {"user": request.user_id, "amount": request.amount}
    changed = connection.execute(_moving(source, target), values)
    must_change(changed, 1, f"account {request.user_id}")


@cache
def _moving(source: Column[int], target: Column[int]) -> Update:
    amount = bindparam("amount", type_=source.type)
    return (
        update(account)
        .where(account.c.user_id == bindparam("user"), source >= amount)
        .values({source: source - amount, target: target + amount})
    )


def _log(connection: Connection, wallet: Wallet, log_type: LogType, request: FreezeRequest) -> None:
    row = {
        "user_id": request.user_id,
        "order_id": request.order_id,
        "money_log_type": int(log_type),
        wallet.used.name: request.amount,
    }
    connection.execute(insert(wallet.log), row)

"""The balance participant's actions: charge and refund, in money and in coins."""

from collections import Counter
from collections.abc import Iterable, Sequence
from functools import cache
from typing import Any, ClassVar

from sqlalchemy import Column, Connection, Select, Update, bindparam, func, select, update
from trypact import Call, Participant, Refuse, batch_handler
from trypact.fence import Fence

from trypact_shop.balance.tables import COINS, MONEY, LogType, Wallet, account, charge
from trypact_shop.contracts.balance import (
    FREEZE,
    FREEZE_COINS,
    REFUND,
    REFUND_COINS,
    FreezeRequest,
    RefundRequest,
)
from trypact_shop.runtime.batch_handlers import BATCH_DELAY_S, accepted, change_all, decide_each
from trypact_shop.runtime.bulk_insert import insert_all
from trypact_shop.runtime.database import must_change

NAME = "balance"

# Built once, since building a statement costs more CPU than executing it.
_OF_ORDERS = (
    charge.c.asset == bindparam("wallet"),
    charge.c.order_id.in_(bindparam("order_ids", expanding=True)),
)
_CHARGED = select(charge.c.order_id).where(*_OF_ORDERS)
_END_CHARGES = (
    update(charge).where(*_OF_ORDERS).values(state=bindparam("ended_as"), update_time=func.now())
)


@cache
def _lock(available: Column[int]) -> Select[Any]:
    return (
        select(account.c.user_id, available.label("available"))
        .where(account.c.user_id.in_(bindparam("users", expanding=True)))
        .order_by(account.c.user_id)
        .with_for_update()
    )


@cache
def _move(source: Column[int], target: Column[int]) -> Update:
    moved: Any = bindparam("moved", type_=source.type)
    return (
        update(account)
        .where(account.c.user_id == bindparam("user"), source >= moved)
        .values({source: source - moved, target: target + moved})
    )


def participant(fence: Fence) -> Participant:
    """Return the participant with all its actions."""
    balance = Participant(NAME, fence=fence, batch_delay=BATCH_DELAY_S)
    balance.tcc(FREEZE)(Freeze)
    balance.tcc(FREEZE_COINS)(FreezeCoins)
    balance.tcc(REFUND)(Refund)
    balance.tcc(REFUND_COINS)(RefundCoins)
    return balance


class Freeze:
    """Try freezes the amount; Confirm spends it (log type 1); Cancel unfreezes it."""

    wallet: ClassVar[Wallet] = MONEY

    @batch_handler
    def try_(
        self, calls: Sequence[Call[FreezeRequest]], connection: Connection
    ) -> list[Refuse | None]:
        """Freeze each amount, or refuse if the account is missing or its balance too low."""
        wallet = self.wallet
        available = _available(connection, wallet, {call.request.user_id for call in calls})
        charged = _charged(connection, wallet, [call.request.order_id for call in calls])

        def freeze(request: FreezeRequest) -> None:
            left = available.get(request.user_id)
            if left is None:
                raise Refuse("no_account", f"user {request.user_id} has no account")
            if left < request.amount:
                raise Refuse(
                    "balance_short",
                    f"user {request.user_id} has {wallet.text(left)} available,"
                    f" {wallet.text(request.amount)} were requested",
                )
            if request.order_id in charged:
                raise Refuse(
                    "already_charged", f"order {request.order_id} was charged in {wallet.asset}"
                )
            available[request.user_id] = left - request.amount
            charged.add(request.order_id)

        results = decide_each(calls, freeze)
        frozen = [request for request, _ in accepted(calls, results)]
        _move_all(connection, frozen, wallet.available, wallet.frozen)
        charges = (
            {
                "order_id": request.order_id,
                "asset": wallet.asset,
                "user_id": request.user_id,
                "amount": request.amount,
                "state": "frozen",
            }
            for request in frozen
        )
        insert_all(connection, charge, charges)
        return results

    @batch_handler
    def confirm(self, calls: Sequence[Call[FreezeRequest]], connection: Connection) -> None:
        """Spend the frozen amounts."""
        requests, wallet = [call.request for call in calls], self.wallet
        _move_all(connection, requests, wallet.frozen, wallet.spent)
        _end_charges(connection, wallet, requests, "spent")
        _log_all(connection, wallet, LogType.ORDER_PAID, requests)

    @batch_handler
    def cancel(self, calls: Sequence[Call[FreezeRequest]], connection: Connection) -> None:
        """Make the frozen amounts available again."""
        requests, wallet = [call.request for call in calls], self.wallet
        _move_all(connection, requests, wallet.frozen, wallet.available)
        _end_charges(connection, wallet, requests, "unfrozen")


class FreezeCoins(Freeze):
    """The same for coins."""

    wallet = COINS


class Refund:
    """Try reserves the refund in the order's charge; Confirm pays it out (log type 2)."""

    wallet: ClassVar[Wallet] = MONEY

    def try_(self, call: Call[RefundRequest], connection: Connection) -> None:
        """Reserve the refund, or refuse if it exceeds the spent amount not yet refunded."""
        request, wallet = call.request, self.wallet
        order = (charge.c.order_id == request.order_id) & (charge.c.asset == wallet.asset)
        left = charge.c.amount - charge.c.refunding - charge.c.refunded
        set_aside = connection.execute(
            update(charge)
            .where(order, charge.c.state == "spent", left >= request.amount)
            .values(refunding=charge.c.refunding + request.amount)
        )
        if set_aside.rowcount == 1:
            return
        row = connection.execute(select(charge.c.state, left.label("left")).where(order)).first()
        if row is None or row.state != "spent":
            raise Refuse("not_charged", f"order {request.order_id} spent no {wallet.asset}")
        raise Refuse(
            "refund_too_large",
            f"order {request.order_id} has {wallet.text(row.left)} left,"
            f" {wallet.text(request.amount)} were requested",
        )

    def confirm(self, call: Call[RefundRequest], connection: Connection) -> None:
        """Add the refunds to the accounts."""
        request, wallet = call.request, self.wallet
        user_id = connection.scalar(
            select(charge.c.user_id).where(
                charge.c.order_id == request.order_id, charge.c.asset == wallet.asset
            )
        )
        if user_id is None:
            raise Refuse("not_charged", f"order {request.order_id} spent no {wallet.asset}")
        paid = FreezeRequest(request.order_id, user_id, request.amount)
        _move_all(connection, [paid], wallet.spent, wallet.available)
        _set_charge(
            connection,
            wallet,
            request.order_id,
            refunding=charge.c.refunding - request.amount,
            refunded=charge.c.refunded + request.amount,
        )
        _log_all(connection, wallet, LogType.ORDER_REFUNDED, [paid])

    def cancel(self, call: Call[RefundRequest], connection: Connection) -> None:
        """Release the reserved refunds; the amounts stay spent."""
        refunding = charge.c.refunding - call.request.amount
        _set_charge(connection, self.wallet, call.request.order_id, refunding=refunding)


class RefundCoins(Refund):
    """The same for coins."""

    wallet = COINS


def _available(connection: Connection, wallet: Wallet, users: Iterable[int]) -> dict[int, int]:
    """Lock the accounts of the users, and return their balances."""
    rows = connection.execute(_lock(wallet.available), {"users": sorted(users)})
    return {row.user_id: row.available for row in rows}


def _charged(connection: Connection, wallet: Wallet, orders: Iterable[int]) -> set[int]:
    """Return the orders that were charged."""
    return set(connection.scalars(_CHARGED, {"wallet": wallet.asset, "order_ids": list(orders)}))


def _move_all(
    connection: Connection,
    requests: Sequence[FreezeRequest],
    source: Column[int],
    target: Column[int],
) -> None:
    """Update the accounts in the order of their user ids, to avoid deadlocks."""
    amounts: Counter[int] = Counter()
    for request in requests:
        amounts[request.user_id] += request.amount
    rows = ({"user": user_id, "moved": amount} for user_id, amount in sorted(amounts.items()))
    change_all(connection, _move(source, target), rows, lambda row: f"account {row['user']}")


def _end_charges(
    connection: Connection, wallet: Wallet, requests: Sequence[FreezeRequest], state: str
) -> None:
    order_ids = [request.order_id for request in requests]
    parameters = {"order_ids": order_ids, "wallet": wallet.asset, "ended_as": state}
    charges = ", ".join(f"the charge of order {order_id}" for order_id in order_ids)
    must_change(connection.execute(_END_CHARGES, parameters), len(order_ids), charges)


def _set_charge(connection: Connection, wallet: Wallet, order_id: int, **values: Any) -> None:
    changed = connection.execute(
        update(charge)
        .where(charge.c.order_id == order_id, charge.c.asset == wallet.asset)
        .values(values | {"update_time": func.now()})
    )
    must_change(changed, 1, f"the charge of order {order_id}")


def _log_all(
    connection: Connection, wallet: Wallet, log_type: LogType, requests: Sequence[FreezeRequest]
) -> None:
    rows = (
        {
            "user_id": request.user_id,
            "order_id": request.order_id,
            "money_log_type": int(log_type),
            wallet.used.name: request.amount,
        }
        for request in requests
    )
    insert_all(connection, wallet.log, rows)

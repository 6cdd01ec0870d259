"""The balance participant's tables: accounts, charges of orders, and a log for each asset.

A check constraint ensures that available + frozen + spent = deposited in each account.
"""

from dataclasses import dataclass
from enum import IntEnum

from sqlalchemy import (
    BigInteger,
    CheckConstraint,
    Column,
    ForeignKey,
    MetaData,
    SmallInteger,
    String,
    Table,
)

from trypact_shop.contracts.amounts import yuan
from trypact_shop.runtime.persistence.database import COUNTED, time_column
from trypact_shop.runtime.persistence.idempotency import request_table

metadata = MetaData()
# The request ids of deposits.
applied_request = request_table(metadata)


class LogType(IntEnum):
    """The column `money_log_type`."""

    ORDER_PAID = 1
    ORDER_REFUNDED = 2


def _amount(name: str) -> Column[int]:
    return Column(name, BigInteger, nullable=False, server_default="0")


def _adds_up(prefix: str, suffix: str = "") -> list[CheckConstraint]:
    names = {part: f"{prefix}_{part}{suffix}" for part in ("available", "frozen", "spent")}
    total = f"{prefix}_deposited{suffix}"
    return [
        *(
            CheckConstraint(f"{name} >= 0", name=f"account_{prefix}_{part}")
            for part, name in names.items()
        ),
        CheckConstraint(f"{' + '.join(names.values())} = {total}", name=f"account_{prefix}_sum"),
    ]


account = Table(
    "account",
    metadata,
    Column("user_id", BigInteger, primary_key=True, autoincrement=False),
    _amount("money_available_cents"),
    _amount("money_frozen_cents"),
    _amount("money_spent_cents"),
    _amount("money_deposited_cents"),
    _amount("coins_available"),
    _amount("coins_frozen"),
    _amount("coins_spent"),
    _amount("coins_deposited"),
    time_column("create_time"),
    *_adds_up("money", "_cents"),
    *_adds_up("coins"),
)

# The charge of an order and its refunds, one row for each asset.
charge = Table(
    "charge",
    metadata,
    Column("order_id", BigInteger, primary_key=True, autoincrement=False),
    Column("asset", String(8), primary_key=True),
    Column("user_id", ForeignKey("account.user_id"), nullable=False, index=True),
    Column("amount", BigInteger, nullable=False),
    Column("refunding", BigInteger, nullable=False, server_default="0"),
    Column("refunded", BigInteger, nullable=False, server_default="0"),
    Column("state", String(16), nullable=False),
    time_column("update_time"),
    CheckConstraint("asset IN ('money', 'coins')", name="charge_asset"),
    CheckConstraint("amount > 0 AND refunding >= 0 AND refunded >= 0", name="charge_amounts"),
    CheckConstraint("refunding + refunded <= amount", name="charge_refunds"),
    CheckConstraint("state IN ('frozen', 'spent', 'unfrozen')", name="charge_state"),
    CheckConstraint("state = 'spent' OR refunding + refunded = 0", name="charge_refund_of_spent"),
)


def _log(name: str, used: str) -> Table:
    return Table(
        name,
        metadata,
        Column("id", COUNTED, primary_key=True),
        Column("user_id", BigInteger, nullable=False, index=True),
        Column("order_id", BigInteger, nullable=False, index=True),
        Column("money_log_type", SmallInteger, nullable=False),
        Column(used, BigInteger, nullable=False),
        time_column("create_time"),
        CheckConstraint("money_log_type IN (1, 2)", name=f"{name}_type"),
        CheckConstraint(f"{used} > 0", name=f"{name}_amount"),
    )


money_log = _log("money_log", "use_money_cents")
coin_log = _log("coin_log", "use_coins")


@dataclass(frozen=True)
class Wallet:
    """The columns and the log of one asset."""

    asset: str
    available: Column[int]
    frozen: Column[int]
    spent: Column[int]
    log: Table
    used: Column[int]

    def text(self, amount: int) -> str:
        """Return an amount with its unit: "12.50 yuan" or "50 coins"."""
        return f"{yuan(amount)} yuan" if self.asset == "money" else f"{amount} coins"


MONEY = Wallet(
    "money",
    account.c.money_available_cents,
    account.c.money_frozen_cents,
    account.c.money_spent_cents,
    money_log,
    money_log.c.use_money_cents,
)
COINS = Wallet(
    "coins",
    account.c.coins_available,
    account.c.coins_frozen,
    account.c.coins_spent,
    coin_log,
    coin_log.c.use_coins,
)

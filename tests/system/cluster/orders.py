"""Orders that two participants process. Their effects must be exactly those of the outcomes."""

import asyncio
import contextlib
import sys
from collections import Counter, defaultdict
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple

import trypact
from sqlalchemy import select

from tests.support.counting_participant import Account, effects
from tests.support.repository import ROOT
from tests.support.servers.process import ServerProcess
from tests.system.cluster.load import Load

NAMES = ("account", "stock")
TOTAL = 1_000_000_000
_REPEATED = (
    trypact.CoordinatorUnavailable,
    trypact.OutcomeUnknown,
    trypact.errors.ParticipantUnavailable,
)
# One of so many orders is refused by the last participant.
_REFUSED_EACH = 8
# Effects of an order, by participant and outcome. A cancelled order can also have none.
_CONFIRMED = {
    "account": {("take", "try"), ("take", "confirm"), ("notify", "deliver")},
    "stock": {("ship", "try")},
}
_CANCELLED = {"account": {("take", "try"), ("take", "cancel")}, "stock": set[tuple[str, str]]()}


class Answer(NamedTuple):
    """The outcome of an order that a client has received."""

    xid: str
    amount: int
    is_confirmed: bool


class Orders(Load):
    """Orders of one tcc branch, one saga step and one message.

    Args:
        folder: contains the databases of the participants.
        coordinators: their addresses, separated by commas.
        buyers: the number of concurrent orders.
    """

    def __init__(self, folder: Path, coordinators: str, buyers: int) -> None:
        super().__init__(buyers)
        self._folder = folder
        self._coordinators = coordinators
        self._accounts = {name: Account(folder / f"{name}.db", TOTAL) for name in NAMES}
        self._answers: list[Answer] = []
        # Each buyer connects to a random coordinator. A long pause shows in `seconds`.
        self._clients = [trypact.Client(coordinators, request_timeout=90) for _ in range(buyers)]

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Each participant is a process."""
        processes = [ServerProcess(self._command(name), folder=ROOT) for name in NAMES]
        try:
            for process in processes:
                await asyncio.to_thread(process.wait_for, "is registered with the coordinator")
            yield
        finally:
            for client in self._clients:
                await client.close()
            for process in processes:
                await asyncio.to_thread(process.kill)

    def _command(self, name: str) -> list[str | Path]:
        module, listen = "tests.support.counting_participant", f"unix:{self._folder}/{name}.sock"
        database = self._folder / f"{name}.db"
        return [sys.executable, "-m", module, database, self._coordinators, listen, name]

    async def order(self, buyer: int, number: int) -> None:
        amount = TOTAL + 1 if number % _REFUSED_EACH == 0 else 1 + number % 3
        xid = f"order-{buyer}-{number}"
        is_confirmed = await self._execute(self._clients[buyer - 1], xid, amount)
        self._answers.append(Answer(xid, amount, is_confirmed))

    async def _execute(self, client: trypact.Client, xid: str, amount: int) -> bool:
        """Retry an order until its outcome is known."""
        branches = [
            trypact.tcc("account.take", {"amount": 1}),
            trypact.saga("stock.ship", {"amount": amount}, after=["take"]),
            trypact.message("account.notify", {}),
        ]
        while True:
            try:
                return (await client.execute("order", branches, xid=xid)).confirmed
            except trypact.TransactionCancelled:
                if amount <= TOTAL:
                    self.errors["cancelled without a refusal"] += 1
                return False
            except _REPEATED as error:
                self.errors[type(error).__name__] += 1

    async def check(self) -> None:
        """Each order must have had all its effects once, or none."""
        found = {name: _effects_of(account) for name, account in self._accounts.items()}
        for answer in self._answers:
            for name, effects_by_xid in found.items():
                expected = (_CONFIRMED if answer.is_confirmed else _CANCELLED)[name]
                seen = effects_by_xid.pop(answer.xid, Counter())
                assert set(seen) == expected or not (seen or answer.is_confirmed), (answer, seen)
                assert set(seen.values()) <= {1}, f"{answer} had an effect twice: {seen}"
        assert not any(found.values()), f"effects of unknown orders: {found}"
        confirmed = [answer for answer in self._answers if answer.is_confirmed]
        shipped = sum(answer.amount for answer in confirmed)
        balances = {name: account.balance() for name, account in self._accounts.items()}
        assert balances == {
            "account": (TOTAL - len(confirmed), 0, len(confirmed)),
            "stock": (TOTAL - shipped, 0, shipped),
        }


def _effects_of(account: Account) -> defaultdict[str, Counter[tuple[str, str]]]:
    """Return the number of each effect, by xid."""
    columns = (effects.c.xid, effects.c.branch_id, effects.c.operation)
    found: defaultdict[str, Counter[tuple[str, str]]] = defaultdict(Counter)
    with account.engine.connect() as connection:
        for xid, branch_id, operation in connection.execute(select(*columns)):
            found[xid][branch_id, operation] += 1
    return found

"""`execute(commit=...)` under the simulator's faults, and with planted bugs."""

import random
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import trypact
from sqlalchemy import event, text
from sqlalchemy.ext.asyncio import AsyncSession
from trypact import errors
from trypact._enums import Decision
from trypact.fence import AsyncSqlAlchemyFence, async_sqlite_engine, sqlite_engine
from trypact.fence._sql import local_commit
from trypact.testing import Environment, assert_atomic
from trypact.testing._simulation import FaultInjector
from trypact_coordinator.runtime.transactions.wait_conditions import (
    CONDITION_FOR,
    WaitUntil,
    exists,
)

from tests.support.world import Bank, freeze


class Shop:
    """An order service and its bank."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(exist_ok=True)
        self.bank = Bank(sqlite_engine(folder / "bank.db"))
        self.engine = async_sqlite_engine(folder / "shop.db")
        self.fence = AsyncSqlAlchemyFence(self.engine)
        self.own = trypact.Participant("shop", fence=self.fence)
        self.participants = [self.own, self.bank.participant]

    async def __aenter__(self) -> "Shop":
        await self.fence.create_tables()
        async with self.engine.begin() as connection:
            await connection.execute(text("CREATE TABLE orders (xid TEXT)"))
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.engine.dispose()
        self.bank.engine.dispose()

    async def place(
        self, env: Environment, xid: str, amount: int = 10, fails_at: str = "", **options: Any
    ) -> None:
        async with AsyncSession(self.engine) as session:
            if fails_at:
                event.listen(session.sync_session, fails_at, lambda session: 1 / 0)
            await session.execute(text("INSERT INTO orders VALUES (:xid)"), {"xid": xid})
            pay = trypact.tcc("bank.freeze", freeze(amount))
            await env.execute("order", [pay], xid=xid, commit=session, **options)

    async def audit(self, env: Environment) -> list[str]:
        """Require one order and one payment for each confirmed transaction; return the xids."""
        await assert_atomic(env)
        async with self.engine.connect() as connection:
            orders = sorted(await connection.scalars(text("SELECT xid FROM orders")))
        confirmed = [tx.xid for tx in env.transactions() if tx.decision.name == "CONFIRM"]
        assert orders == confirmed, f"the orders differ from the decisions\n{env.timeline()}"
        assert self.bank.account == (100 - 10 * len(orders), 0)
        return orders


async def simulate(folder: Path, seeds: Iterable[int]) -> Counter[str]:
    totals = Counter[str]()
    for seed in seeds:
        rng = random.Random(seed)
        async with (
            Shop(folder / str(seed)) as shop,
            FaultInjector(shop.participants, seed, participant=shop.own) as env,
        ):
            answers = []
            for xid, amount in zip("abcd", (10, 10, 999, 10), strict=True):
                for _ in range(2):
                    fails_at = rng.choice(("", "", "before_commit", "after_commit"))
                    # The audit finds the contradiction of a planted bug without the client's help.
                    with suppress(errors.OutcomeUnknown, errors.ParticipantError):
                        try:
                            await shop.place(
                                env, xid, amount, fails_at, timeout=rng.choice((3, 60))
                            )
                            answers.append((xid, True))
                        except errors.TransactionCancelled:
                            answers.append((xid, False))
                    # A late duplicate would wait on real time for the next order's write lock.
                    await env.advance(seconds=15 * (xid in dict(answers)))
            await env.stop_faults()
            orders = await shop.audit(env)
            assert all((xid in orders) == is_placed for xid, is_placed in answers), seed
            totals.update(orders=len(orders), crashes=env.crashes, faults=env.injected_faults)
    return totals


@pytest.mark.soak
async def test_orders_agree_with_decisions_under_random_faults(tmp_path: Path) -> None:
    totals = await simulate(tmp_path, range(40))

    assert min(totals.values()) > 0, totals


@pytest.mark.parametrize("bug", ["answers before the pivot's record", "writes no row"])
async def test_simulation_finds_a_planted_bug(
    bug: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if bug == "writes no row":
        monkeypatch.setattr(local_commit, "claim_pivot", lambda *_: Decision.UNDECIDED)
    else:
        monkeypatch.setitem(CONDITION_FOR, WaitUntil.PIVOT_SENT, exists)

    with pytest.raises(AssertionError, match="the orders differ"):
        await simulate(tmp_path, range(4))


@pytest.mark.parametrize(
    "moment", ["after-begin", "before-pivot", "after-pivot", "before-decision", "after-decision"]
)
async def test_order_follows_the_decision_after_an_unknown_outcome(
    moment: str, tmp_path: Path
) -> None:
    async with Shop(tmp_path) as shop, Environment(shop.participants, participant=shop.own) as env:
        env.crash_at(moment)
        with pytest.raises(errors.OutcomeUnknown):
            await shop.place(env, "x")
        await env.restart()

        assert await shop.audit(env) == (["x"] if "decision" in moment else [])

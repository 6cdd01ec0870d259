"""`execute(store=...)` under the simulator's faults, and with planted bugs."""

import asyncio
import random
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import trypact
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from trypact import errors
from trypact._call import Refused
from trypact._client import rpc
from trypact._participant.local_commit import StoreFunction
from trypact.fence import AsyncSqlAlchemyFence, async_sqlite_engine, sqlite_engine
from trypact.fence import _rules as rules
from trypact.testing import Environment, assert_atomic
from trypact.testing._simulation import FaultInjector
from trypact_coordinator.runtime.transactions.wait_conditions import (
    CONDITION_FOR,
    WaitUntil,
    exists,
)

from tests.support.world import Bank, freeze

pytestmark = pytest.mark.long

TIMEOUT_S = 3
AMOUNTS = {"a": 10, "b": 10, "c": 999, "d": 10}


class Shop:
    """An order service and its bank."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(exist_ok=True)
        self.bank = Bank(sqlite_engine(folder / "bank.db"))
        self.engine = async_sqlite_engine(folder / "shop.db")
        self.fence = AsyncSqlAlchemyFence(self.engine)
        self.own = trypact.Participant("shop", fence=self.fence)
        self.participants = [self.own, self.bank.participant]

    async def __aenter__(self) -> Shop:
        await self.fence.create_tables()
        async with self.engine.begin() as connection:
            await connection.execute(text("CREATE TABLE orders (xid TEXT)"))
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.engine.dispose()
        self.bank.engine.dispose()

    async def place(
        self, env: Environment, key: str, amount: int = 10, fails: bool = False, timeout: int = 60
    ) -> str:
        async def store(tx: trypact.Outcome, session: AsyncSession) -> str:
            await session.execute(text("INSERT INTO orders VALUES (:xid)"), {"xid": tx.xid})
            await session.commit()
            if fails:
                raise LookupError
            return tx.xid

        pay = trypact.tcc("bank.freeze", freeze(amount))
        return (await env.execute("order", [pay], key=key, timeout=timeout, store=store)).value

    async def audit(self, env: Environment) -> list[str]:
        """Require one order and one payment for each confirmed transaction; return the xids."""
        await env.run_until_idle()
        async with self.engine.connect() as connection:
            orders = sorted(await connection.scalars(text("SELECT xid FROM orders")))
        confirmed = [tx.xid for tx in env.transactions() if tx.decision.name == "CONFIRM"]
        assert orders == confirmed, f"the orders differ from the decisions\n{env.timeline()}"
        assert self.bank.account == (100 - 10 * len(orders), 0)
        await assert_atomic(env)
        return orders


class InitiatorKilled(Exception):
    """Ends an `execute` between two of its steps."""


class UnreliableInitiators(FaultInjector):
    """Also delays and kills initiators, so that they race with the coordinator's own call."""

    async def _send(self, send: rpc.SendRequest) -> Any:
        if send.rpc is rpc.REPORT_LOCAL_COMMIT:
            await self._disturb()
        response = await super()._send(send)
        if send.rpc is rpc.EXECUTE:
            await self._disturb()
        return response

    async def _disturb(self) -> None:
        if self._rng.random() < 0.1:
            raise InitiatorKilled
        # The coordinator calls the pivot after `TIMEOUT_S`.
        await self._sleep_up_to(self._rng.choice((self._latency_s, 1, 3 * TIMEOUT_S)))


async def buy(
    shop: Shop, env: Environment, key: str, start_s: float, failures: list[bool]
) -> set[str]:
    """Click once for each item of `failures`; return the orders that were shown as placed."""
    # Buyers that start at the same instant would race for the database on real time.
    await env.advance(seconds=start_s)
    shown = set()
    for fails in failures:
        # The audit finds the contradiction of a planted bug without the client's help.
        with suppress(errors.TrypactError, InitiatorKilled, LookupError):
            shown.add(await shop.place(env, key, AMOUNTS[key], fails, TIMEOUT_S))
    return shown


async def simulate(folder: Path, seeds: Iterable[int]) -> Counter[str]:
    totals = Counter[str]()
    for seed in seeds:
        rng = random.Random(seed)
        async with (
            Shop(folder / str(seed)) as shop,
            UnreliableInitiators(shop.participants, seed, participant=shop.own) as env,
        ):
            # Each buyer has two windows.
            windows = [
                buy(shop, env, key, rng.random(), [rng.random() < 0.3 for _ in range(2)])
                for key in (*AMOUNTS, *AMOUNTS)
            ]
            shown = set[str]().union(*await asyncio.gather(*windows))
            await env.stop_faults()
            orders = await shop.audit(env)
            assert shown <= set(orders), seed
            assert len({xid.partition("~")[0] for xid in orders}) == len(orders), seed
            totals.update(orders=len(orders), crashes=env.crashes, faults=env.injected_faults)
            for tx in env.transactions():
                assert tx.local_commit is not None
                totals[f"{tx.decision.name} after a call"] += tx.local_commit.attempt > 0
    return totals


@pytest.mark.parametrize("seeds", [6, pytest.param(200, marks=pytest.mark.soak)])
@pytest.mark.timeout(900)
async def test_orders_agree_with_decisions_under_random_faults(seeds: int, tmp_path: Path) -> None:
    totals = await simulate(tmp_path, range(seeds))

    assert min(totals.values()) > 0, totals


@pytest.mark.parametrize("bug", ["early reply", "fence forgets a refusal", "unstored refusal"])
async def test_simulation_finds_a_planted_bug(
    bug: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if bug == "early reply":
        monkeypatch.setitem(CONDITION_FOR, WaitUntil.PIVOT_SENT, exists)
        # The environment would take the early row for that of an earlier test.
        monkeypatch.setattr(Environment, "_raise_first_mistake", lambda env: None)
    elif bug == "fence forgets a refusal":
        monkeypatch.setattr(rules, "_refused_row", lambda row, refusal: None)
    else:
        monkeypatch.setattr(
            StoreFunction, "give_up", lambda _, grant, failed: failed._replace(answer=Refused("no"))
        )

    with pytest.raises(AssertionError, match="the orders differ"):
        await simulate(tmp_path, range(40))


@pytest.mark.one_case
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

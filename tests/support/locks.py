"""Judges a saga step `wallet.debit` that reads a balance and writes it, under concurrent calls.

Its payload is `{"account": ..., "cents": ...}`, and it refuses more than the balance.
"""

import asyncio
import json
import secrets
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from trypact._enums import Kind
from trypact._shared.testing.conformance import ActionUnderTest
from trypact._shared.testing.report import CaseResult, CaseStatus
from trypact_coordinator.core.transaction import Operation
from trypact_coordinator.testing.conformance import run_cases
from trypact_coordinator.testing.conformance.case_run import CaseRun
from trypact_coordinator.testing.conformance.cases import CASES
from trypact_coordinator.testing.conformance.lost_updates import LOST_UPDATE
from trypact_coordinator.testing.conformance.target import Target

from tests.support.waiting import SECONDS_MAX

ACCOUNT = "CREATE TABLE account (name VARCHAR(64) PRIMARY KEY, balance INT NOT NULL)"
LOST_UPDATE_CASES = [case for case in CASES if case.name.startswith("lost-update")]
BALANCE, BUYERS, DEBITS_OF_EACH = 18, 6, 4


@dataclass
class Wallet:
    """The step at a target, with a function that runs SQL in its database and returns the rows."""

    target: Target
    query: Callable[[str], object]

    def new_account(self) -> ActionUnderTest:
        """Insert an account, and return the debit of one cent from it."""
        name = secrets.token_hex(8)
        self.query(f"INSERT INTO account VALUES ('{name}', {BALANCE})")
        read = f"SELECT balance FROM account WHERE name = '{name}'"
        return ActionUnderTest(
            "wallet.debit",
            Kind.SAGA,
            lambda _: json.dumps({"account": name, "cents": 1}).encode(),
            probe=lambda: asyncio.to_thread(self.query, read),
            request_timeout=SECONDS_MAX,
        )

    async def conformance(self) -> tuple[CaseResult, ...]:
        """Return the results of the cases for lost updates."""
        return (await run_cases(self.target, self.new_account(), LOST_UPDATE_CASES)).results

    async def check_fails_conformance(self) -> None:
        """Require that the conformance suite reports a lost update."""
        results = await self.conformance()
        assert LOST_UPDATE in [result.message for result in results], results

    async def check_books_every_debit(self) -> None:
        """Debit more than the balance concurrently. A refusal must release the lock too."""
        run = CaseRun(self.target, self.new_account())

        async def buy() -> list[str]:
            calls = (
                run.call_until_final(Operation.TRY, run.branch()) for _ in range(DEBITS_OF_EACH)
            )
            return [type(await call).__name__ for call in calls]

        bought = await asyncio.gather(*(buy() for _ in range(BUYERS)))
        answers = Counter(answer for each in bought for answer in each)
        ((balance,),) = await run.business_state()
        assert (answers, balance) == (
            {"Ok": BALANCE, "Refused": BUYERS * DEBITS_OF_EACH - BALANCE},
            0,
        )

    async def check_passes_conformance(self) -> None:
        """Require that the cases for lost updates run, and pass."""
        results = await self.conformance()
        assert {result.status for result in results} == {CaseStatus.PASSED}, results

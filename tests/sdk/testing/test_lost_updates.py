"""The conformance suite finds lost updates and rounded amounts, and passes correct handlers."""

import itertools
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from decimal import Decimal
from types import SimpleNamespace
from typing import Annotated

import pytest
import trypact
from sqlalchemy import Connection, Engine, text
from trypact.enums import Kind
from trypact.fence import SqlAlchemyFence, postgresql_engine
from trypact.fence.fence import SLOW_COMMIT_S
from trypact.testing import NotConformant, conformance
from trypact.testing.conformance_suite import lost_updates, run_cases
from trypact.testing.conformance_suite.case_run import ActionUnderTest
from trypact.testing.conformance_suite.cases import CASES
from trypact.testing.conformance_suite.lost_updates import CALLS
from trypact.testing.conformance_suite.target import LocalTarget


@dataclass
class Cents:
    amount: Annotated[Decimal, trypact.Places(2)]


@dataclass
class TooPrecise:
    amount: Annotated[Decimal, trypact.Places(4)]


@pytest.fixture
def engine(postgres_url: str) -> Iterator[Engine]:
    engine = postgresql_engine(postgres_url)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE account (free NUMERIC(12, 2), spent NUMERIC(12, 2))"))
        connection.execute(text("INSERT INTO account VALUES (1000, 0)"))
    yield engine
    engine.dispose()


async def failed_cases(engine: Engine, verb: str, request: type, unlocked: str) -> tuple[str, ...]:
    """Run the suite on handlers that read and write a row. One operation does not lock it."""

    def change(call: trypact.Call[Cents], connection: Connection) -> None:
        column = "free" if call.operation in ("try", "cancel") else "spent"
        lock = "" if call.operation == unlocked else "FOR UPDATE"
        old = connection.execute(text(f"SELECT {column} FROM account {lock}")).scalar_one()
        new = old + call.request.amount * (-1 if call.operation == "try" else 1)
        connection.execute(text(f"UPDATE account SET {column} = :new"), {"new": new})

    def probe() -> object:
        with engine.connect() as connection:
            return connection.execute(text("SELECT * FROM account")).all()

    change.__annotations__["call"] = trypact.Call[request]  # type: ignore[valid-type]
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    wallet = trypact.Participant("wallet", fence=fence)
    handlers = dict.fromkeys(("try_", "confirm", "cancel"), staticmethod(change))
    wallet.tcc("debit", handler=type("Debit", (), handlers))
    wallet.message("book")(change)
    waived = ["refused-payload", "restart"]
    try:
        await conformance(wallet, f"wallet.{verb}", {"amount": 1}, probe=probe, waive=waived)
    except NotConformant as error:
        return error.report.failed
    return ()


@pytest.mark.parametrize(
    ("verb", "request_type", "unlocked", "failing"),
    [
        ("debit", Cents, "try", ("lost-update-in-try",)),
        ("debit", Cents, "cancel", ("lost-update-in-cancel",)),
        ("debit", Cents, "confirm", ("lost-update-in-confirm",)),
        ("book", Cents, "deliver", ("lost-update-in-delivery",)),
        ("debit", TooPrecise, "", ("decimal-places",)),
        ("book", TooPrecise, "", ("decimal-places",)),
    ],
)
async def test_conformance_fails_only_the_case_of_the_faulty_handler(
    engine: Engine, verb: str, request_type: type, unlocked: str, failing: tuple[str, ...]
) -> None:
    assert await failed_cases(engine, verb, request_type, unlocked) == failing


@pytest.mark.parametrize("slow_calls", [CALLS, 2 * CALLS], ids=["at first", "always"])
async def test_conformance_does_not_pass_a_handler_that_reads_after_the_slow_commit(
    engine: Engine, slow_calls: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lost_updates, "CALL_MAX_S", SLOW_COMMIT_S)
    lock = threading.Lock()
    numbers = itertools.count()

    def take(call: trypact.Call[None], connection: Connection) -> None:
        connection.execute(text("UPDATE account SET free = free - 1"))

    def give_back(call: trypact.Call[None], connection: Connection) -> None:
        with lock:
            # Even the short pause outlasts an ordinary commit.
            pause_s = SLOW_COMMIT_S + 0.02 if next(numbers) < slow_calls else 0.03
            time.sleep(pause_s)  # noqa: TID251 (the slow handler is the fault under test)
            old = connection.execute(text("SELECT free FROM account")).scalar_one()
            connection.execute(text("UPDATE account SET free = :new"), {"new": old + 1})

    async def probe() -> object:
        with engine.connect() as connection:
            return connection.execute(text("SELECT * FROM account")).all()

    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    wallet = trypact.Participant("wallet", fence=fence)
    wallet.saga("debit")(SimpleNamespace(try_=take, cancel=give_back))
    target = LocalTarget(lambda: wallet)
    subject = ActionUnderTest("wallet.debit", Kind.SAGA, lambda number: b"null", probe=probe)
    cases = [case for case in CASES if case.name == "lost-update-in-cancel"]
    (result,) = (await run_cases(target, subject, cases)).results
    await target.close()

    assert "an update was lost" in result.message or result.unchecked == ("lost-updates",)

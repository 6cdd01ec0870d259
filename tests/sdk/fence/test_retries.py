"""Each cause for which a call runs again has its limit and its pause, also in combination."""

import random
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg.errors
import pytest
import sqlalchemy as sa
from trypact import Participant, Refuse
from trypact._call import Answer, IncomingCall, Ok, Refused
from trypact._database.retries import ATTEMPTS_MAX, RETRY_SPREAD_S, RUNS_MAX
from trypact._database.stale_rows import StaleRows
from trypact._enums import Kind, Operation
from trypact.errors import FenceUnavailable
from trypact.fence import SqlAlchemyFence

from tests.support.calls import answer_one, run_call

TRY = IncomingCall("x", "b", "bank.pay", Kind.SAGA, Operation.TRY, payload=b"1")


def deadlocks(count: int) -> list[Exception]:
    driver_error = psycopg.errors.DeadlockDetected()
    return [sa.exc.OperationalError(None, None, driver_error) for _ in range(count)]


class Bank:
    """A participant whose Try writes a row, and then raises the next of its `errors`."""

    def __init__(self, engine: sa.Engine) -> None:
        self.errors: list[Exception] = []
        # After the handler has raised its last error, the next transactions begin with these.
        self.later_errors: list[Exception] = []
        self.runs = 0
        self.engine = engine
        self.fence = SqlAlchemyFence(engine)
        self.fence.create_tables()
        with engine.begin() as connection:
            connection.exec_driver_sql("CREATE TABLE payment (run INTEGER)")
        sa.event.listen(engine, "begin", self._on_begin)
        self.participant = Participant("bank", fence=self.fence)
        self.participant.saga("pay", compensation=False)(self.pay)

    def pay(self, call: Any, connection: sa.Connection) -> None:
        self.runs += 1
        connection.execute(sa.text("INSERT INTO payment VALUES (:run)"), {"run": self.runs})
        if self.errors:
            raise self.errors.pop(0)

    def _on_begin(self, connection: sa.Connection) -> None:
        if self.runs and not self.errors and self.later_errors:
            raise self.later_errors.pop(0)

    def answer(self, *errors: Exception) -> Answer:
        self.errors = list(errors)
        return answer_one(self.participant, TRY)

    def committed_runs(self) -> list[int]:
        with self.engine.connect() as connection:
            return list(connection.scalars(sa.text("SELECT run FROM payment")))


@pytest.fixture
def bank(tmp_path: Path) -> Iterator[Bank]:
    engine = sa.create_engine(f"sqlite:///{tmp_path}/bank.db")
    yield Bank(engine)
    engine.dispose()


@pytest.fixture(autouse=True)
def pauses(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The longest possible pauses, which are recorded instead of being waited for."""
    recorded: list[float] = []
    monkeypatch.setattr(random, "random", lambda: 1.0)
    monkeypatch.setattr(time, "sleep", recorded.append)
    return recorded


def test_call_fails_after_its_last_abort_with_growing_pauses(
    bank: Bank, pauses: list[float]
) -> None:
    with pytest.raises(FenceUnavailable):
        bank.answer(*deadlocks(ATTEMPTS_MAX))

    assert (bank.runs, bank.committed_runs()) == (ATTEMPTS_MAX, [])
    assert pauses == [RETRY_SPREAD_S * n for n in range(1, ATTEMPTS_MAX)]


def test_stale_run_is_repeated_without_a_pause(bank: Bank, pauses: list[float]) -> None:
    assert bank.answer(*[StaleRows()] * (RUNS_MAX - 1)) == Ok()
    assert (bank.committed_runs(), pauses) == ([RUNS_MAX], [])


def test_stale_run_resets_the_count_of_aborts(bank: Bank) -> None:
    errors = [*deadlocks(ATTEMPTS_MAX - 1), StaleRows(), *deadlocks(ATTEMPTS_MAX - 1)]

    assert bank.answer(*errors) == Ok()
    assert bank.committed_runs() == [len(errors) + 1]


def test_abort_keeps_the_count_of_stale_runs(bank: Bank) -> None:
    with pytest.raises(StaleRows):
        bank.answer(*[*deadlocks(1), StaleRows()] * RUNS_MAX)

    assert (bank.runs, bank.committed_runs()) == (2 * RUNS_MAX, [])


@pytest.mark.parametrize(
    ("error", "raised"),
    [
        (sa.exc.OperationalError(None, None, psycopg.errors.AdminShutdown()), FenceUnavailable),
        (KeyError("a bug"), KeyError),
    ],
)
def test_call_runs_once_after_an_outage_or_a_bug(
    bank: Bank, error: Exception, raised: type[Exception]
) -> None:
    with pytest.raises(raised):
        bank.answer(error)

    assert (bank.runs, bank.committed_runs()) == (1, [])


def test_refusal_is_stored_with_attempts_of_its_own(bank: Bank) -> None:
    bank.later_errors = deadlocks(ATTEMPTS_MAX - 1)
    refusal = Refuse("NO_FUNDS")

    assert bank.answer(*deadlocks(ATTEMPTS_MAX - 1), refusal) == Refused("NO_FUNDS")
    assert bank.answer() == Refused("NO_FUNDS")
    assert (bank.runs, bank.committed_runs(), bank.later_errors) == (ATTEMPTS_MAX, [], [])
    # With the deadlock as its context, the refusal would seem to hide a database error.
    assert refusal.__context__ is None


def test_refusal_is_no_answer_unless_it_is_stored(bank: Bank) -> None:
    bank.later_errors = deadlocks(ATTEMPTS_MAX)

    with pytest.raises(FenceUnavailable):
        bank.answer(Refuse("NO_FUNDS"))


def test_refusal_is_no_answer_if_a_hook_refuses_its_transaction(bank: Bank) -> None:
    bank.later_errors = [Refuse("CLOSED")]

    with pytest.raises(Refuse, match="CLOSED"):
        bank.answer(Refuse("NO_FUNDS"))

    assert (bank.answer(), bank.committed_runs()) == (Ok(), [2])


def test_function_that_must_run_once_gets_retries_only_for_its_refusal(bank: Bank) -> None:
    def run(error: Exception) -> Answer:
        bank.errors = [error]
        return run_call(bank.fence, TRY, lambda db, _: bank.pay(None, db), may_retry=lambda: False)

    with pytest.raises(FenceUnavailable):
        run(*deadlocks(1))
    with pytest.raises(StaleRows):
        run(StaleRows())
    bank.later_errors = deadlocks(1)

    assert (run(Refuse("NO_FUNDS")), bank.runs) == (Refused("NO_FUNDS"), 3)

"""The conformance suite finds lost updates and rounded amounts, and passes correct handlers."""

import json
import threading
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any

import pytest
import trypact
from sqlalchemy import Connection, Engine, create_engine, text
from trypact import counter
from trypact._enums import Kind
from trypact._shared.protocol.signatures import key_of
from trypact._shared.protocol.slow_commits import SLOW_COMMIT_MS_MIN
from trypact._shared.testing.conformance import ActionUnderTest
from trypact._shared.testing.report import CaseResult, CaseStatus, Report
from trypact.fence import SqlAlchemyFence, postgresql_engine, sqlite_engine
from trypact.testing import NotConformant, conformance
from trypact.testing._conformance import RestartableParticipant
from trypact_coordinator.testing.conformance import run_cases
from trypact_coordinator.testing.conformance.cases import CASES
from trypact_coordinator.testing.conformance.http_target import HttpTarget
from trypact_coordinator.testing.conformance.lost_updates import LOST_UPDATE
from trypact_coordinator.testing.conformance.target import (
    Description,
    LocalTarget,
    RemoteTarget,
    Target,
)

from tests.support.http_participant import SECRET, served
from tests.support.waiting import block_for

pytestmark = pytest.mark.long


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
        return (*error.report.failed, *error.report.unwaived)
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


# ---------------------------------------------------------------- inputs that cannot show the fault

SUM = "SELECT sum(cents) FROM purse"
CHECKSUM = "SELECT 'x' || md5(sum(cents)::text) FROM purse"
SUM_AND_COUNT = "SELECT sum(cents), (SELECT count(*) FROM trypact_fence) FROM purse"


@dataclass
class Credit:
    id: int = 1
    cents: int = 5
    order: int = 0


def bank_on(engine: Engine) -> trypact.Participant:
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE purse (id INT PRIMARY KEY, cents INT NOT NULL)"))
        connection.execute(
            text("INSERT INTO purse VALUES (:n, 999)"), [{"n": n} for n in range(50)]
        )
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    return trypact.Participant("bank", fence=fence)


def credit_unlocked(call: trypact.Call[Credit], connection: Connection, lock: str = "") -> None:
    row = f"id = {call.request.id}"
    old = connection.scalar(text(f"SELECT cents FROM purse WHERE {row} {lock}"))
    connection.execute(text(f"UPDATE purse SET cents = {old + call.request.cents} WHERE {row}"))


def credit_locked(call: trypact.Call[Credit], connection: Connection) -> None:
    credit_unlocked(call, connection, "FOR UPDATE")


def credit_action(
    engine: Engine, kind: Kind, varied: str = "", query: str = SUM
) -> ActionUnderTest:
    """Return the action, with a payload whose field `varied` is different for each branch."""

    def payload(number: int) -> bytes:
        return json.dumps(vars(Credit()) | ({varied: number} if varied else {})).encode()

    async def probe() -> object:
        with engine.connect() as connection:
            return connection.execute(text(query)).all()

    return ActionUnderTest("bank.credit", kind, payload, probe=probe)


async def delivery_case(
    engine: Engine, handler: Callable[..., None], varied: str = "", query: str = SUM
) -> CaseResult:
    bank = bank_on(engine)
    bank.message("credit")(handler)
    target = LocalTarget(RestartableParticipant(lambda: bank))
    cases = [case for case in CASES if case.name == "lost-update-in-delivery"]
    try:
        report = await run_cases(target, credit_action(engine, Kind.MESSAGE, varied, query), cases)
    finally:
        await target.close()
    return report.results[0]


def assert_not_checked(result: CaseResult, advice: str) -> None:
    assert (result.status, result.unchecked) == (CaseStatus.NOT_CHECKED, ("lost-updates",))
    assert advice in result.message


@pytest.mark.parametrize(
    ("varied", "query", "advice"),
    [
        ("id", SUM, "the same row"),
        ("cents", SUM, "one amount"),
        ("cents", SUM_AND_COUNT, "one amount"),
        ("", CHECKSUM, "without checksums"),
    ],
    ids=["accounts", "amounts", "amounts beside a count", "checksum"],
)
@pytest.mark.soak
async def test_case_is_not_checked_when_the_inputs_hide_a_lost_update(
    engine: Engine, varied: str, query: str, advice: str
) -> None:
    assert_not_checked(await delivery_case(engine, credit_unlocked, varied, query), advice)


@pytest.mark.soak
@pytest.mark.parametrize("delay_s", [0.12, 0.4])
async def test_case_does_not_take_late_answers_for_lock_waits(
    engine: Engine, delay_s: float
) -> None:
    def credit(call: trypact.Call[Credit], connection: Connection) -> None:
        is_second_of_pair = call.branch_id in ("b4", "b6")
        if is_second_of_pair:
            block_for(delay_s)
        credit_unlocked(call, connection)

    assert_not_checked(await delivery_case(engine, credit, "id"), "the same row")


async def test_case_is_not_checked_on_sqlite(tmp_path: Path) -> None:
    engine = sqlite_engine(tmp_path / "bank.db")
    result = await delivery_case(engine, credit_unlocked)
    engine.dispose()

    assert_not_checked(result, "production's kind of database")


@pytest.mark.soak
async def test_case_is_not_checked_when_the_participant_has_one_connection(engine: Engine) -> None:
    narrow = create_engine(engine.url, pool_size=1, max_overflow=0)
    result = await delivery_case(narrow, credit_unlocked)
    narrow.dispose()

    assert_not_checked(result, "two calls at the same time")


@pytest.mark.soak
async def test_case_passes_different_orders_for_one_locked_row(engine: Engine) -> None:
    assert (await delivery_case(engine, credit_locked, "order")).status is CaseStatus.PASSED


@pytest.mark.parametrize(
    ("credit", "message"),
    [(credit_unlocked, LOST_UPDATE), (credit_locked, "")],
    ids=["early unlock", "row lock"],
)
@pytest.mark.soak
async def test_case_judges_a_handler_that_outlasts_the_shortest_slow_commit(
    engine: Engine, credit: Callable[..., None], message: str
) -> None:
    lock = threading.Lock()
    pause_s = (SLOW_COMMIT_MS_MIN + 20) / 1_000

    def slowly(call: trypact.Call[Credit], connection: Connection) -> None:
        with lock:
            block_for(pause_s)
            credit(call, connection)

    assert (await delivery_case(engine, slowly)).message == message


@pytest.mark.parametrize(
    ("front", "declare", "empty"),
    [
        pytest.param("grpc", counter.take, "duplicate-confirm", marks=pytest.mark.soak),
        ("http", counter.add, "duplicate-cancel"),
    ],
)
@pytest.mark.long
async def test_served_counter_needs_no_waiver_for_empty_operations_or_sqlite(
    tmp_path: Path, front: str, declare: Callable[..., Any], empty: str
) -> None:
    engine = sqlite_engine(tmp_path / "bank.db")
    bank = bank_on(engine)
    handler = declare("purse", key="id", column="cents", amount="cents")
    bank.tcc("credit", request=Credit, handler=handler)
    async with AsyncExitStack() as stack:
        stack.callback(engine.dispose)
        target: Target
        if front == "grpc":
            target = RemoteTarget((await stack.enter_async_context(bank.serve())).endpoint)
        else:
            target = HttpTarget(await stack.enter_async_context(served(bank)), key_of(SECRET))
        stack.push_async_callback(target.close)
        report = await run_cases(target, credit_action(engine, Kind.TCC))

    statuses = {result.name: result.status for result in report.results}
    assert (report.failed, report.unwaived) == ((), ("refused-payload", "restart"))
    assert statuses["atomicity"] is CaseStatus.PASSED
    assert statuses[empty] is CaseStatus.NOT_APPLICABLE


@pytest.mark.one_case
@pytest.mark.parametrize("front", ["grpc", "http"])
@pytest.mark.parametrize(
    ("failures", "failed", "unwaived"),
    [(1, (), ()), (3, ("inspect-branches",), ("confirm",))],
    ids=["once", "always"],
)
async def test_failed_request_for_the_description_is_repeated_and_then_reported(
    tmp_path: Path, front: str, failures: int, failed: tuple[str, ...], unwaived: tuple[str, ...]
) -> None:
    engine = sqlite_engine(tmp_path / "bank.db")
    bank = bank_on(engine)
    handler = counter.take("purse", key="id", column="cents", amount="cents")
    bank.tcc("credit", request=Credit, handler=handler)
    # The participant answers with an error if a request names another participant.
    wrong_actions = iter(["other.credit"] * failures)

    class OverGrpc(RemoteTarget):
        async def describe(self, action: str, kind: Kind) -> Description:
            return await super().describe(next(wrong_actions, action), kind)

    class OverHttp(HttpTarget):
        async def describe(self, action: str, kind: Kind) -> Description:
            return await super().describe(next(wrong_actions, action), kind)

    cases = [case for case in CASES if case.name in ("atomicity", "inspect-branches")]
    async with AsyncExitStack() as stack:
        stack.callback(engine.dispose)
        target: Target
        if front == "grpc":
            target = OverGrpc((await stack.enter_async_context(bank.serve())).endpoint)
        else:
            target = OverHttp(await stack.enter_async_context(served(bank)), key_of(SECRET))
        stack.push_async_callback(target.close)
        report = await run_cases(target, credit_action(engine, Kind.TCC), cases)

    assert (report.failed, report.unwaived) == (failed, unwaived)


# ---------------------------------------------------------------- few open branches


async def report_of_seats(engine: Engine, seats: int, *operations: str) -> Report:
    """Look for lost updates in an action with few seats, whose Confirm does not lock its row."""

    class Book:
        try_ = trypact.statement(
            f"UPDATE purse SET cents = cents - 1 WHERE id = 0 AND cents > {999 - seats}",
            refuse="taken",
        )
        confirm = staticmethod(credit_unlocked)
        cancel = trypact.statement("UPDATE purse SET cents = cents + 1 WHERE id = 0")

    bank = bank_on(engine)
    bank.tcc("credit", request=Credit, handler=Book)
    target = LocalTarget(RestartableParticipant(lambda: bank))
    cases = [case for case in CASES if case.name.removeprefix("lost-update-in-") in operations]
    try:
        return await run_cases(target, credit_action(engine, Kind.TCC), cases)
    finally:
        await target.close()


@pytest.mark.soak
async def test_case_finds_a_lost_confirm_with_19_open_branches(engine: Engine) -> None:
    (result,) = (await report_of_seats(engine, 19, "confirm")).results

    assert result.message == LOST_UPDATE


async def test_confirm_and_cancel_of_one_seat_do_not_need_the_waiver_of_the_try(
    engine: Engine,
) -> None:
    report = await report_of_seats(engine, 1, "confirm", "cancel")

    assert [result.unchecked for result in report.results] == [("open-branches",)] * 2

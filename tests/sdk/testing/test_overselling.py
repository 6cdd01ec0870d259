"""The conformance suite finds a Try that sells the last item twice, and fails no correct Try."""

import json
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import sqlalchemy as sa
from trypact import Call, Kind, Participant, Refuse, RetryLater, batch_handler
from trypact._shared.testing.conformance import ActionUnderTest
from trypact._shared.testing.report import CaseStatus
from trypact.fence import SqlAlchemyFence, postgresql_engine, sqlite_engine
from trypact.testing import conformance
from trypact_coordinator.testing.conformance import run_cases
from trypact_coordinator.testing.conformance.batches import NO_BATCH_OVER_HTTP
from trypact_coordinator.testing.conformance.cases import CASES
from trypact_coordinator.testing.conformance.overselling import (
    NO_LAST_ITEM,
    NOT_EXHAUSTED,
    OVERSOLD,
    OVERSOLD_IN_BATCH,
    STOCK_MAX,
)

from tests.sdk.testing.targets import target_of
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.long

PASSED = (CaseStatus.PASSED, "")
FAILED, NOT_APPLICABLE = CaseStatus.FAILED, CaseStatus.NOT_APPLICABLE


@dataclass
class Order:
    n: int = 1
    id: int | None = None


Calls = Sequence[Call[Order]]


def free_items(connection: sa.Connection) -> int:
    return int(connection.exec_driver_sql("SELECT free FROM stock").scalar_one())


def take(call: Call[Order], connection: sa.Connection) -> None:
    connection.execute(sa.text("UPDATE stock SET free = free - :n"), vars(call.request))
    # The row outlives its Cancel, so an accepted id cannot be used again.
    connection.execute(sa.text("INSERT INTO orders VALUES (:id)"), vars(call.request))


def give_back(call: Call[Order], connection: sa.Connection) -> None:
    connection.execute(sa.text("UPDATE stock SET free = free + :n"), vars(call.request))


def unlocked(call: Call[Order], connection: sa.Connection) -> None:
    if free_items(connection) < call.request.n:
        raise Refuse("out_of_stock")
    take(call, connection)


def locked(call: Call[Order], connection: sa.Connection) -> None:
    connection.exec_driver_sql("UPDATE stock SET free = free")
    unlocked(call, connection)


def in_a_loop(handler: Callable[[Call[Order], sa.Connection], None]) -> Any:
    def result_of(call: Call[Order], connection: sa.Connection) -> Refuse | None:
        try:
            handler(call, connection)
        except Refuse as refusal:
            return refusal
        return None

    @batch_handler
    def loop(calls: Calls, connection: sa.Connection) -> list[Refuse | None]:
        return [result_of(call, connection) for call in calls]

    return loop


@batch_handler
def reads_once(calls: Calls, connection: sa.Connection) -> list[Refuse | None]:
    free = free_items(connection)
    for call in calls:
        if call.request.n <= free:
            take(call, connection)
    return [None if call.request.n <= free else Refuse("out_of_stock") for call in calls]


def raising(error: Exception) -> Any:
    @batch_handler
    def take_all(calls: Calls, connection: sa.Connection) -> None:
        for call in calls:
            take(call, connection)
        if free_items(connection) < 0:
            raise error

    return take_all


@pytest.fixture
def sqlite(tmp_path: Path) -> Iterator[sa.Engine]:
    engine = sqlite_engine(tmp_path / "shop.db")
    yield engine
    engine.dispose()


@pytest.fixture(params=["postgres", "mysql"])
def server(request: pytest.FixtureRequest) -> Iterator[sa.Engine]:
    url = request.getfixturevalue(f"{request.param}_url")
    if request.param == "postgres":
        engine = postgresql_engine(url)
    else:
        engine = sa.create_engine(url.replace("mysql:", "mysql+pymysql:"))
    yield engine
    engine.dispose()


def shop_on(engine: sa.Engine, handler: Any, items: int) -> Participant:
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE stock (free INT)")
        connection.exec_driver_sql(f"INSERT INTO stock VALUES ({items})")
        connection.exec_driver_sql("CREATE TABLE orders (id INT UNIQUE)")
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    shop = Participant("shop", fence=fence)
    shop.saga("buy")(SimpleNamespace(try_=handler, cancel=give_back))
    return shop


async def verdict(
    engine: sa.Engine,
    handler: Any,
    front: str = "in process",
    items: int = 3,
    order: Callable[[int], Order] = lambda number: Order(),
) -> tuple[CaseStatus, str]:
    """Run the case, which must need no waiver and must return the whole stock."""
    subject = ActionUnderTest(
        "shop.buy",
        Kind.SAGA,
        lambda number: json.dumps(vars(order(number))).encode(),
        request_timeout=SECONDS_MAX,
    )
    async with target_of(shop_on(engine, handler, items), front) as target:
        try:
            report = await run_cases(target, subject, [c for c in CASES if c.name == "overselling"])
        finally:
            await target.close()
    with engine.connect() as connection:
        assert (free_items(connection), report.unwaived) == (items, ())
    return report.results[0].status, report.results[0].message


@pytest.mark.parametrize(
    ("front", "handler", "expected"),
    [
        ("in process", unlocked, (FAILED, OVERSOLD)),
        ("grpc", locked, PASSED),
        ("http", in_a_loop(locked), (NOT_APPLICABLE, NO_BATCH_OVER_HTTP)),
        pytest.param("http", locked, PASSED, marks=pytest.mark.soak),
        pytest.param("http", unlocked, (FAILED, OVERSOLD), marks=pytest.mark.soak),
        pytest.param("grpc", in_a_loop(locked), PASSED, marks=pytest.mark.soak),
        pytest.param("grpc", in_a_loop(unlocked), (FAILED, OVERSOLD), marks=pytest.mark.soak),
    ],
)
async def test_overselling_fails_only_a_check_without_a_lock(
    server: sa.Engine, front: str, handler: Any, expected: object
) -> None:
    assert await verdict(server, handler, front) == expected


@pytest.mark.soak
@pytest.mark.parametrize(
    ("handler", "expected"), [(locked, PASSED), (unlocked, (FAILED, OVERSOLD))]
)
async def test_overselling_judges_a_lock_when_each_payload_has_a_unique_key(
    server: sa.Engine, handler: Any, expected: object
) -> None:
    assert await verdict(server, handler, order=lambda number: Order(id=number)) == expected


@pytest.mark.parametrize(("front", "items"), [("in process", 1), ("grpc", 3)])
@pytest.mark.parametrize(
    ("handler", "expected"),
    [
        (in_a_loop(locked), PASSED),
        (raising(Refuse("out_of_stock")), PASSED),
        (reads_once, (FAILED, OVERSOLD_IN_BATCH)),
    ],
)
async def test_overselling_fails_only_a_batch_handler_with_a_stale_check(
    sqlite: sa.Engine, front: str, items: int, handler: Any, expected: object
) -> None:
    assert await verdict(sqlite, handler, front, items, lambda number: Order(id=number)) == expected


@pytest.mark.parametrize("amounts", [(2, 1, 1), (2, 1, 1, 2), (2, 3, 1)])
async def test_overselling_is_not_applicable_when_amounts_differ(
    sqlite: sa.Engine, amounts: Sequence[int]
) -> None:
    """Two small Tries may rightly replace a large Try, and a large Try may lose even alone."""

    def order(number: int) -> Order:
        return Order(amounts[(number - 1) % len(amounts)])

    found = await verdict(sqlite, in_a_loop(locked), items=2, order=order)

    assert found == (NOT_APPLICABLE, NO_LAST_ITEM)


@pytest.mark.long
@pytest.mark.parametrize(
    ("handler", "items", "expected"),
    [
        pytest.param(reads_once, STOCK_MAX, (FAILED, OVERSOLD_IN_BATCH), marks=pytest.mark.soak),
        (reads_once, STOCK_MAX + 1, (NOT_APPLICABLE, NOT_EXHAUSTED)),
        (reads_once, 0, (NOT_APPLICABLE, NOT_EXHAUSTED)),
        (raising(RetryLater(1.0)), 3, (NOT_APPLICABLE, NOT_EXHAUSTED)),
        pytest.param(
            raising(ValueError("a CHECK has failed")),
            3,
            (NOT_APPLICABLE, NOT_EXHAUSTED),
            marks=pytest.mark.soak,
        ),
    ],
)
async def test_overselling_applies_only_when_tries_reach_a_refusal(
    sqlite: sa.Engine, handler: Any, items: int, expected: object
) -> None:
    assert await verdict(sqlite, handler, items=items) == expected


async def test_overselling_does_not_pass_a_plain_handler_on_sqlite(sqlite: sa.Engine) -> None:
    status, message = await verdict(sqlite, unlocked)

    assert status is NOT_APPLICABLE
    assert "production's kind of database" in message


@pytest.mark.long
async def test_suite_passes_when_the_payloads_suffice_only_for_the_other_cases(
    sqlite: sa.Engine,
) -> None:
    shop = shop_on(sqlite, in_a_loop(locked), items=1_000)
    shop.message("buy", handler=take)
    orders = [Order(id=number) for number in range(100)]
    waived = ["probe", "refused-payload", "restart"]

    report = await conformance(shop, "shop.buy", lambda _: orders.pop(), waive=waived)

    assert "not applicable: the payload function raised IndexError" in str(report)

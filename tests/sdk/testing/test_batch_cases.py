"""The conformance suite finds the faults of batch handlers, and fails no correct handler."""

import itertools
import json
import random
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import sqlalchemy as sa
from trypact import Call, Kind, Participant, Refuse, RetryLater, batch_handler
from trypact._call import IncomingCall
from trypact._shared.testing.conformance import ActionUnderTest
from trypact._shared.testing.report import CaseResult, CaseStatus
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact_coordinator.testing.conformance import run_cases
from trypact_coordinator.testing.conformance.batches import (
    KEEPS_WRITES,
    REFUSES_VALID_CALL,
    WRONG_ORDER,
)
from trypact_coordinator.testing.conformance.cases import CASES

from tests.sdk.testing.targets import target_of
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.long

Calls = Sequence[Call[int]]
Handler = Callable[[Calls, sa.Connection], object]

HANDLER_CASES = ("refusals-in-batch", "results-in-batch")
PASSED = CaseStatus.PASSED
NOT_CHECKED = CaseStatus.NOT_CHECKED
NOT_APPLICABLE = CaseStatus.NOT_APPLICABLE
STOCK = 100_000


def take(call: Call[int], connection: sa.Connection) -> object:
    """Write, and only then find out whether to refuse."""
    sql = f"UPDATE stock SET free = free - {call.request} RETURNING free"
    is_short = connection.exec_driver_sql(sql).scalar_one() < 0
    return Refuse("out_of_stock") if is_short else call.request


def give_back(call: Call[int], connection: sa.Connection) -> None:
    connection.exec_driver_sql(f"UPDATE stock SET free = free + {call.request}")


def with_savepoints(calls: Calls, connection: sa.Connection) -> list[object]:
    results = []
    for call in calls:
        with connection.begin_nested() as savepoint:
            results.append(take(call, connection))
            if isinstance(results[-1], Refuse):
                savepoint.rollback()
    return results


def without_savepoints(calls: Calls, connection: sa.Connection) -> list[object]:
    return [take(call, connection) for call in calls]


def in_memory(*, checks_first: bool) -> Handler:
    """Return a handler that decides in a variable, and writes only for the accepted calls."""

    def handler(calls: Calls, connection: sa.Connection) -> list[object]:
        free = connection.exec_driver_sql("SELECT free FROM stock").scalar_one()
        results: list[object] = []
        for call in calls:
            is_short = free < call.request
            if not (is_short and checks_first):
                free -= call.request
            results.append(Refuse("out_of_stock") if is_short else take(call, connection))
        return results

    return handler


def raising(calls: Calls, connection: sa.Connection) -> list[object]:
    results = without_savepoints(calls, connection)
    if any(isinstance(result, Refuse) for result in results):
        raise Refuse("out_of_stock")
    return results


def sorting(handler: Handler, key: Callable[[Call[int]], Any]) -> Handler:
    return lambda calls, connection: handler(sorted(calls, key=key), connection)


def returning(result: Callable[[Call[int]], object]) -> Handler:
    def handler(calls: Calls, connection: sa.Connection) -> list[object]:
        raising(calls, connection)
        return list(map(result, calls))

    return handler


def only_alone(calls: Calls, connection: sa.Connection) -> list[object]:
    if len(calls) > 1:
        raise RetryLater(0.0)
    return without_savepoints(calls, connection)


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[sa.Engine]:
    engine = sqlite_engine(tmp_path / "shop.db")
    with engine.begin() as connection:
        connection.exec_driver_sql(f"CREATE TABLE stock AS SELECT {STOCK} AS free")
    yield engine
    engine.dispose()


async def verdicts(
    engine: sa.Engine, handler: Handler, front: str = "", kind: Kind = Kind.SAGA, size: int = 64
) -> list[object]:
    """Return the message of each failed case, and the status of each other case."""
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    shop = Participant("shop", fence={"a": fence}, database=lambda call: "a", batch_size=size)
    shop.saga("buy")(SimpleNamespace(try_=batch_handler(handler), cancel=give_back))
    shop.message("buy", handler=handler)
    results = await results_of(shop, engine, front, kind)
    return [one.message if one.status is CaseStatus.FAILED else one.status for one in results]


async def results_of(
    shop: Participant,
    engine: sa.Engine,
    front: str,
    kind: Kind,
    *,
    names: Sequence[str] = HANDLER_CASES,
) -> Sequence[CaseResult]:
    async def probe() -> object:
        with engine.connect() as connection:
            return connection.exec_driver_sql("SELECT free FROM stock").scalar_one()

    subject = ActionUnderTest(
        "shop.buy",
        kind,
        lambda number: json.dumps(number).encode(),
        refused_payload=lambda number: json.dumps(100 * STOCK).encode(),
        probe=probe,
        request_timeout=SECONDS_MAX,
    )
    cases = [case for case in CASES if case.name in names]
    async with target_of(shop, front) as target:
        try:
            return (await run_cases(target, subject, cases)).results
        finally:
            await target.close()


@pytest.mark.parametrize(("front", "kind"), [("in process", Kind.SAGA), ("grpc", Kind.MESSAGE)])
@pytest.mark.parametrize(
    ("handler", "expected"),
    [
        (with_savepoints, [PASSED, PASSED]),
        (raising, [NOT_APPLICABLE, PASSED]),
        (returning(lambda call: None), [NOT_APPLICABLE, NOT_APPLICABLE]),
        (returning(lambda call: call.xid), [NOT_APPLICABLE, PASSED]),
        (returning(lambda call: "the same"), [NOT_APPLICABLE, NOT_CHECKED]),
        (only_alone, [NOT_APPLICABLE, NOT_CHECKED]),
        (without_savepoints, [PASSED, PASSED]),
        (in_memory(checks_first=True), [PASSED, PASSED]),
        (in_memory(checks_first=False), [REFUSES_VALID_CALL, PASSED]),
        (sorting(with_savepoints, lambda call: call.request), [PASSED, WRONG_ORDER]),
        (sorting(raising, lambda call: -call.request), [NOT_APPLICABLE, WRONG_ORDER]),
    ],
)
async def test_cases_fail_only_faulty_handlers_and_pass_only_observed_batches(
    engine: sa.Engine, front: str, kind: Kind, handler: Handler, expected: list[object]
) -> None:
    assert await verdicts(engine, handler, front, kind) == expected


class CommitsRefusals(SqlAlchemyFence):
    """Commits a run with refusals, as a hand-written fence might."""

    def _commit_batch(self, calls: Sequence[IncomingCall], work: Any) -> Any:
        return [transition.result for transition in self._claim_and_commit(calls, work)]


@pytest.mark.parametrize("has_cancel", [True, False])
@pytest.mark.parametrize(
    ("handler", "message"),
    [
        (with_savepoints, ""),
        (without_savepoints, KEEPS_WRITES),
        (sorting(with_savepoints, lambda call: call.request), WRONG_ORDER),
    ],
    ids=["savepoints", "kept-writes", "sorted"],
)
async def test_refusals_case_finds_wrong_rows_when_the_fence_commits_refusals(
    engine: sa.Engine, has_cancel: bool, handler: Handler, message: str
) -> None:
    fence = CommitsRefusals(engine)
    fence.create_tables()
    shop = Participant("shop", fence=fence)
    if has_cancel:
        shop.saga("buy")(SimpleNamespace(try_=batch_handler(handler), cancel=give_back))
    else:
        shop.saga("buy", handler=batch_handler(handler), compensation=False)

    (result,) = await results_of(shop, engine, "", Kind.SAGA, names=["refusals-in-batch"])

    assert result.message == message


async def test_results_case_does_not_fail_generated_or_random_results(engine: sa.Engine) -> None:
    ids = itertools.count()
    coin = random.Random(1)

    assert (await verdicts(engine, returning(lambda call: next(ids))))[1] is NOT_CHECKED
    for _ in range(5):
        assert WRONG_ORDER not in await verdicts(engine, returning(lambda call: coin.choice("ab")))


async def test_cases_do_not_pass_over_http_and_are_omitted_without_batches(
    engine: sa.Engine,
) -> None:
    assert await verdicts(engine, with_savepoints, "http") == [NOT_APPLICABLE, NOT_CHECKED]
    assert await verdicts(engine, with_savepoints, size=1) == []


@pytest.mark.parametrize(
    ("fault", "failing"),
    [
        (lambda call: call, []),
        (lambda call: call._replace(not_after_us=0), ["late-tries-in-batch"]),
        (
            lambda call: call._replace(branch_id=call.branch_id.upper()),
            ["duplicates-in-batch", "late-tries-in-batch"],
        ),
    ],
    ids=["correct", "ignores-deadlines", "claims-other-rows"],
)
async def test_cases_find_a_fence_that_is_wrong_only_in_batches(
    engine: sa.Engine, fault: Callable[[IncomingCall], IncomingCall], failing: list[str]
) -> None:
    class BrokenFence(SqlAlchemyFence):
        def apply_once(self, calls: Sequence[IncomingCall], work: Any, /) -> Any:
            return super().apply_once([*map(fault, calls)] if len(calls) > 1 else calls, work)

    fence = BrokenFence(engine)
    fence.create_tables()
    shop = Participant("shop", fence=fence)
    shop.saga("buy")(SimpleNamespace(try_=batch_handler(with_savepoints), cancel=give_back))
    names = ["duplicates-in-batch", "late-tries-in-batch"]

    results = await results_of(shop, engine, "", Kind.SAGA, names=names)

    expected = [CaseStatus.FAILED if name in failing else PASSED for name in names]
    assert [one.status for one in results] == expected

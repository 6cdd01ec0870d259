"""In Go and Java, handlers join the application's transactions, or fail at their first call."""

import asyncio
import dataclasses
import json
import re
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlencode

import pytest
from trypact._enums import Kind
from trypact._shared.protocol.signatures import key_of
from trypact._shared.testing.conformance import ActionUnderTest
from trypact._shared.testing.report import CaseStatus
from trypact_coordinator.testing.conformance import run_cases
from trypact_coordinator.testing.conformance.cases import CASES
from trypact_coordinator.testing.conformance.http_target import HttpTarget

from tests.sdk.languages import builds, wallet
from tests.sdk.languages.recipes import check_external_step, check_external_step_does_not_run
from tests.support.call_sequences import HELD, STOCK, UNCHANGED, StockAction, judge
from tests.support.language_services import TOOL_SECONDS_MAX, Service, execute, install_fence
from tests.support.lock_conflicts import deadlock
from tests.support.waiting import SECONDS_MAX

pytestmark = [pytest.mark.processes, pytest.mark.timeout(TOOL_SECONDS_MAX)]

# For each wrong way, the remedy in the log.
WRONG_RUNNERS = {
    "no-transaction": "Transactions must begin a transaction",
    "no-work": "Transactions must (call|run the) work",
    "swallowed-error": "Transactions must .* after a rollback",
    "no-commit": "without a commit; commit after",
}
_ISOLATION = "needs another isolation level .* third argument"
_OUTSIDE = "would write outside of the fence.*outsideFence"
REJECTED_METHODS = {
    "isolation": f"Stocks.serializable {_ISOLATION}",
    "caught-isolation": _ISOLATION,
    "template-isolation": _ISOLATION,
    "supports-isolation": _ISOLATION,
    "timeout": "needs a shorter timeout",
    "read-only-entity": "is readOnly, but has changed",
    "requires-new": _OUTSIDE,
    "inner-requires-new": _OUTSIDE,
    "not-supported": _OUTSIDE,
    "second-manager": _OUTSIDE,
    "rollback-only": "is rollback-only.*throw Refuse",
    "no-rollback": "noRollbackFor.*throw Refuse",
}
JOINING_METHODS = ("declared-isolation", "inner-isolation", "reads", "flush", "nested")
FAILS_AT_COMMIT = (
    "CREATE TEMP TABLE once (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)",
    "INSERT INTO once VALUES (1), (1)",
)


def database(server: str, request: pytest.FixtureRequest) -> str:
    url: str = request.getfixturevalue(f"{server}_url")
    install_fence(url)
    execute(url, STOCK)
    return url


def action(shop: Service, route: str) -> StockAction:
    return StockAction(f"{shop.url}/{route}", "shop.reserve", shop.database_url)


def check_sequences(shop: Service, *routes: str) -> None:
    for route in routes:
        assert judge(action(shop, route)) == {}, route


def check_first_call_fails(shop: Service, remedies: dict[str, str]) -> None:
    for route, remedy in remedies.items():
        wrong = action(shop, route)
        first, second = wrong.add_item(), wrong.add_item()
        for sku in (first, second):
            assert "error" in wrong.call("try", sku), route
            assert wrong.row(sku) == UNCHANGED, route
        shop.process.wait_for(second)
        assert re.search(remedy, shop.process.output.partition(first)[2]), route
        if route in WRONG_RUNNERS:
            assert "closed" not in wrong.call("skip", first), route


def check_ended_transaction_fails(shop: Service, *routes: str) -> None:
    endings = [["ROLLBACK"], ["ROLLBACK", "BEGIN"], ["COMMIT"], ["COMMIT", "BEGIN"]]
    is_postgres = shop.database_url.startswith("postgresql")
    endings.append(["SELECT 1 / 0" if is_postgres else "DROP TABLE IF EXISTS missing"])
    for route in routes:
        stock = action(shop, route)
        for ending in endings:
            sku = stock.add_item()
            # Without autocommit, the last statement begins another transaction.
            ignored = [*ending, f"UPDATE stock SET held = held WHERE sku = '{sku}'"]
            for _ in range(2):
                answer = stock.send(
                    "try", sku, {"sku": sku, "n": 2, "then": "", "ignored": ignored}
                )
                assert "error" in answer, (route, ending)
            # MySQL cannot prevent a commit, but the handler does not run again after it.
            is_undone = is_postgres or "ROLLBACK" in ending
            assert stock.row(sku) == (UNCHANGED if is_undone else HELD), (route, ending)


def check_write_after_deadlock_is_undone(shop: Service, *routes: str) -> None:
    for route in routes:
        stock = action(shop, route)
        sku = stock.add_item()
        with deadlock(shop.database_url, sku) as statement:
            ignored = [statement, f"UPDATE stock SET free = 0 WHERE sku = '{sku}'"]
            line = {"sku": sku, "n": 2, "then": "", "ignored": ignored}
            assert "error" in stock.send("try", sku, line), route
        assert (stock.call("try", sku), stock.row(sku)) == ({"ok": None}, HELD), route


def check_write_after_handler_fails(shop: Service, *routes: str) -> None:
    for route in routes:
        stock = action(shop, route)
        assert "refused" in stock.call("try", stock.add_item(), "keep"), route
        sku = stock.add_item()
        assert "ok" in stock.call("try", sku, "use kept"), route
        assert stock.row(sku) == UNCHANGED, route


def check_lost_commit_fails(shop: Service, statements: tuple[str, ...], *routes: str) -> None:
    for route in routes:
        stock = action(shop, route)
        assert stock.call("try", stock.add_item()) == {"ok": None}, route
        line = {"sku": (sku := stock.add_item()), "n": 2, "then": "", "ignored": statements}
        answer = stock.send("try", sku, line)
        assert stock.row(sku) == UNCHANGED, route
        assert "error" in answer, route


def check_runner_receives_call(shop: Service, route: str) -> None:
    action(shop, route).send("cancel", "x-1", None, metadata={"tenant": "acme"})
    shop.process.wait_for("transaction for x-1 shop.reserve cancel acme")


async def atomicity(shop: Service, route: str) -> CaseStatus:
    stock = action(shop, route)
    sku = stock.add_item()
    subject = ActionUnderTest(
        stock.name,
        Kind.TCC,
        lambda _: json.dumps({"sku": sku, "n": 1, "then": ""}).encode(),
        probe=lambda: asyncio.to_thread(stock.row, sku),
        request_timeout=SECONDS_MAX,
    )
    target = HttpTarget(stock.route, key_of(shop.secret))
    try:
        report = await run_cases(target, subject, [c for c in CASES if c.name == "atomicity"])
    finally:
        await target.close()
    return report.results[0].status


def check_completion(shop: Service, route: str) -> None:
    stock = action(shop, route)
    sku = stock.add_item()
    assert stock.call("try", sku, "pend") == {"pending": True}
    if shop.database_url.startswith("postgresql") and route != "sqlc":
        query = urlencode({"sku": sku, "ignored": FAILS_AT_COMMIT}, doseq=True)
        assert shop.get(f"/{route}/complete?{query}") is False
    for then, succeeds, row in [("raise", False, UNCHANGED), ("", True, HELD), ("", False, HELD)]:
        assert shop.get(f"/{route}/complete?sku={sku}&then={then}") is succeeds
        assert stock.row(sku) == row
    assert stock.call("try", sku) == {"ok": None}


@pytest.mark.go
@pytest.mark.parametrize("server", ["postgres", "mysql", "mariadb"])
async def test_go_handler_joins_the_transaction_or_fails(
    server: str, request: pytest.FixtureRequest
) -> None:
    with Service(builds.go_recipes_command(), database(server, request)) as shop:
        routes = ["sql", "gorm", "gorm-prepared", "gorm-transaction"]
        check_sequences(shop, *routes, "repeated-work")
        check_ended_transaction_fails(shop, *routes)
        check_first_call_fails(shop, WRONG_RUNNERS | {"fence-on-pool": "not the pool's"})
        check_runner_receives_call(shop, "gorm-transaction")
        check_completion(shop, "gorm")
        check_write_after_handler_fails(shop, *routes)
        for route in [*routes, "repeated-work", *(["sqlc", "pgx"] if server == "postgres" else [])]:
            check_external_step(shop, action(shop, route))
        for route in [*WRONG_RUNNERS, "fence-on-pool"]:
            check_external_step_does_not_run(shop, action(shop, route))
        if server != "postgres":
            check_write_after_deadlock_is_undone(shop, *routes)
            check_first_call_fails(shop, {"autocommit": "add autocommit=0 to the DSN"})
        else:
            check_write_after_handler_fails(shop, "sqlc", "pgx")
            check_sequences(shop, "sqlc", "pgx")
            check_ended_transaction_fails(shop, "pgx")
            check_lost_commit_fails(shop, FAILS_AT_COMMIT, *routes, "pgx", "ignored-commit")
            check_completion(shop, "sqlc")
            check_completion(shop, "ignored-commit")
            assert await atomicity(shop, "sqlc") is CaseStatus.PASSED
            assert await atomicity(shop, "handler-on-pool") is CaseStatus.FAILED


def check_serializable_loses_no_update(shop: Service) -> None:
    race = action(shop, "race")
    line = {"sku": (sku := race.add_item()), "n": 2, "then": ""}
    with ThreadPoolExecutor(2) as pool:
        answers = list(pool.map(lambda xid: race.send("try", xid, line), ["race-1", "race-2"]))
    assert sorted(answers, key=str) == [{"error": "participant_error"}, {"ok": None}]
    assert race.row(sku) == HELD


def check_separate_writes(shop: Service) -> None:
    for route, then, answer, row in [
        ("outside-fence", "refuse", "refused", HELD),
        ("after-commit", "refuse", "refused", UNCHANGED),
        ("after-commit", "", "ok", HELD),
    ]:
        stock = action(shop, route)
        sku = stock.add_item()
        for _ in range(2):
            assert answer in stock.call("try", sku, then), route
        assert stock.row(sku) == row, route


async def check_java_batches_pass_conformance(shop: Service) -> None:
    stock = action(shop, "batches")
    plenty, scarce = stock.add_item(1_000_000), stock.add_item()
    subject = ActionUnderTest(
        stock.name,
        Kind.TCC,
        lambda number: json.dumps({"sku": plenty, "n": 1 + number % 2}).encode(),
        refused_payload=lambda _: json.dumps({"sku": scarce, "n": 11}).encode(),
        probe=lambda: asyncio.to_thread(lambda: [stock.row(plenty), stock.row(scarce)]),
        request_timeout=SECONDS_MAX,
    )
    target = HttpTarget(stock.route, key_of(shop.secret))
    # The cases for lost updates are slow. Only that of the Confirm is needed, as it alone sends a
    # batch of Confirms, which it can count only if they have one amount.
    cases = [case for case in CASES if not case.name.startswith(("lost-update", "overselling"))]
    of_confirm = [case for case in CASES if case.name == "lost-update-in-confirm"]
    with_one_amount = dataclasses.replace(subject, payload=lambda _: subject.payload(0))
    overselling = [case for case in CASES if case.name == "overselling"]
    scarce_item = json.dumps({"sku": scarce, "n": 3}).encode()
    with_little_stock = dataclasses.replace(subject, payload=lambda _: scarce_item)
    try:
        results = (await run_cases(target, subject, cases)).results
        (confirms,) = (await run_cases(target, with_one_amount, of_confirm)).results
        (last_item,) = (await run_cases(target, with_little_stock, overselling)).results
    finally:
        await target.close()
    assert [one for one in results if one.status is CaseStatus.FAILED] == []
    assert confirms.status is CaseStatus.PASSED, confirms
    assert last_item.status is CaseStatus.PASSED, last_item
    passed = {one.name for one in results if one.status is CaseStatus.PASSED}
    for name in ("duplicates", "late-tries", "refusals", "results"):
        assert f"{name}-in-batch" in passed, results


@pytest.mark.soak
@pytest.mark.maven
@pytest.mark.parametrize("server", ["postgres", "mysql", "mariadb"])
async def test_java_handler_joins_the_transaction_or_fails(
    server: str, request: pytest.FixtureRequest
) -> None:
    url = database(server, request)
    with Service(wallet.recipes_command(wallet.jdbc_url(server, url)), url) as shop:
        check_sequences(shop, "jdbc", "template", "jpa", "mybatis", "own", *JOINING_METHODS)
        check_ended_transaction_fails(shop, "jdbc", "jpa", "own")
        check_first_call_fails(shop, WRONG_RUNNERS | REJECTED_METHODS)
        if server != "postgres":
            check_write_after_deadlock_is_undone(shop, "jdbc", "jpa", "own")
        else:
            check_lost_commit_fails(shop, ("DROP TABLE stock",), "before-commit")
            check_lost_commit_fails(shop, FAILS_AT_COMMIT, "jdbc", "jpa", "ignored-commit")
        check_runner_receives_call(shop, "own")
        check_serializable_loses_no_update(shop)
        check_separate_writes(shop)
        await check_java_batches_pass_conformance(shop)
        assert await atomicity(shop, "jpa") is CaseStatus.PASSED
        assert await atomicity(shop, "handler-on-pool") is CaseStatus.FAILED

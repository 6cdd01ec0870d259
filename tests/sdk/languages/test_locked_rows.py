"""Through an ORM too, the calls for a locked row wait in the coordinator, and not in the pool."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, as_completed
from typing import Any

import pytest

from tests.sdk.languages.recipes import start_recipes
from tests.support.call_sequences import HELD, STOCK, StockAction
from tests.support.language_services import TOOL_SECONDS_MAX, connect, install_fence
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(TOOL_SECONDS_MAX)]

OK = {"ok": None}
LOCKED = {"retry": "the call needs a lock that another local transaction holds"}
BLOCKED = (
    "SELECT 1 FROM information_schema.processlist "
    "WHERE db = DATABASE() AND state LIKE 'Waiting for table%'"
)
WAITERS = [f"waiter-{number}" for number in range(4)]


@pytest.mark.soak
@pytest.mark.parametrize("server", ["postgres", "mariadb", "mysql"])
@pytest.mark.parametrize(
    ("library", "route", "name"),
    [
        pytest.param("go", "gorm-transaction", "shop.reserve", marks=pytest.mark.go),
        pytest.param("java", "jpa", "shop.reserve", marks=pytest.mark.maven),
        pytest.param("typescript", "prisma", "prisma.reserve", marks=pytest.mark.node),
    ],
)
def test_calls_for_a_locked_row_are_retried_and_take_two_connections(
    library: str, route: str, name: str, server: str, request: pytest.FixtureRequest
) -> None:
    url: str = request.getfixturevalue(f"{server}_url")
    install_fence(url)
    with connect(url) as run, ThreadPoolExecutor(len(WAITERS)) as threads:
        run(STOCK)
        with start_recipes(library, server, url) as shop:
            stock = StockAction(f"{shop.url}/{route}", name, url)
            locked, other = stock.add_item(), stock.add_item()

            def send(operation: str, xid: str, sku: str = locked) -> dict[str, Any]:
                return stock.send(operation, xid, {"sku": sku, "n": 2, "then": ""}, timeout_ms=1000)

            assert [send("try", xid) for xid in WAITERS] == [OK] * 4
            run("BEGIN")
            run(f"SELECT 1 FROM stock WHERE sku = '{locked}' FOR UPDATE")
            # One call waits for its fence row instead.
            run("SELECT 1 FROM trypact_fence WHERE xid = 'waiter-0' AND branch_id = 'b' FOR UPDATE")

            assert list(threads.map(send, ["confirm"] * 4, WAITERS)) == [LOCKED] * 4
            assert (send("try", "other", other), stock.row(other)) == (OK, HELD)

            run("ROLLBACK")
            if server != "postgres":
                # The limit does not apply to this lock, so only the calls that do not run return.
                run("LOCK TABLES stock WRITE")
                calls = as_completed([threads.submit(send, "confirm", xid) for xid in WAITERS])
                assert [next(calls).result(), next(calls).result()] == [LOCKED] * 2
                run("UNLOCK TABLES")
                list(calls)
            assert [send("confirm", xid) for xid in WAITERS] == [OK] * 4
            assert stock.row(locked) == (2, 0)
            if server != "postgres":
                check_new_calls_for_a_locked_row(stock, run)


def check_new_calls_for_a_locked_row(stock: StockAction, run: Callable[[str], Any]) -> None:
    locked, other = stock.add_item(free=99), stock.add_item()

    def reserve(number: int, sku: str = locked) -> dict[str, Any]:
        return stock.send("try", f"new-{number}", {"sku": sku, "n": 2, "then": ""}, timeout_ms=1000)

    with ThreadPoolExecutor(4) as threads:
        run("BEGIN")
        run(f"SELECT 1 FROM stock WHERE sku = '{locked}' FOR UPDATE")
        assert list(threads.map(reserve, range(12))) == [LOCKED] * 12
        run("ROLLBACK")
        run("LOCK TABLES stock WRITE")
        calls = as_completed([threads.submit(reserve, number) for number in range(12, 16)])
        assert [next(calls).result(), next(calls).result()] == [LOCKED] * 2
        # This call has another sku, so it runs although both connections of the waiters are taken.
        different = threads.submit(reserve, 16, other)
        wait_until(lambda: len(run(BLOCKED)) == 3)
        run("UNLOCK TABLES")
        assert [call.result() for call in (*calls, different)] == [OK] * 3

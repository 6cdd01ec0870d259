"""No library stores the refusal of a handler that has caught a deadlock or a lock timeout.

Each handler refuses with OUT_OF_STOCK if the statement `needs` of its payload fails.
"""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest

from tests.sdk.languages.recipes import start_recipes
from tests.support.call_sequences import HELD, STOCK, UNCHANGED, StockAction
from tests.support.language_services import TOOL_SECONDS_MAX, execute, install_fence
from tests.support.lock_conflicts import deadlock, locked_row
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(TOOL_SECONDS_MAX)]

OK = {"ok": None}
LOCKED = {"retry": "the call needs a lock that another local transaction holds"}
POOL_SIZE = 10
ROUTES = {
    "go": ["sql", "gorm", "gorm-transaction"],
    "java": ["catch-jdbc", "catch-template", "catch-nested"],
    "typescript": ["driver", "prisma", "drizzle", "typeorm", "kysely"],
}
GO_AND_TYPESCRIPT = [*ROUTES["go"], *ROUTES["typescript"]]
# The routes whose library can tell NOWAIT from a lock timeout, however long the handler has run.
SEE_NOWAIT = {
    "postgres": [*ROUTES["java"], *GO_AND_TYPESCRIPT],
    "mariadb": ["catch-jdbc", *GO_AND_TYPESCRIPT],
    "mysql": [*ROUTES["java"], *GO_AND_TYPESCRIPT],
}


def new_try(
    stock: StockAction, needs: str, then: str = ""
) -> tuple[str, Callable[..., dict[str, Any]]]:
    """Add an item, and return it with a function that sends its Try."""
    sku = stock.add_item()
    return sku, partial(stock.send, "try", sku, {"sku": sku, "n": 2, "then": then, "needs": needs})


def check_deadlock(stock: StockAction) -> None:
    with deadlock(stock.database_url, stock.add_item()) as statement:
        sku, send = new_try(stock, statement)
        assert "refused" not in send(), stock.route
    assert (send(), stock.row(sku)) == (OK, HELD), stock.route


def check_violation(stock: StockAction) -> None:
    sku, send = new_try(stock, f"INSERT INTO stock VALUES ('{stock.add_item()}', 0, 0)")
    assert (send()["refused"], stock.row(sku)) == ("OUT_OF_STOCK", UNCHANGED), stock.route


def check_nowait_of_slow_handler(stock: StockAction) -> None:
    """The handler works for longer than the shortest lock timeout, and then requests its lock."""
    with locked_row(stock.database_url, stock.add_item()) as statement:
        _, send = new_try(stock, f"{statement} NOWAIT", then="slow")
        refusal = wait_until(lambda: send(timeout_ms=1000).get("refused"))
        assert refusal == "OUT_OF_STOCK", stock.route


def check_lock_timeout(stock: StockAction) -> None:
    with locked_row(stock.database_url, stock.add_item()) as statement:
        _, send_nowait = new_try(stock, f"{statement} NOWAIT")
        # Under load, a failure can take as long as a wait, and the call is then retried.
        assert wait_until(lambda: send_nowait().get("refused")) == "OUT_OF_STOCK", stock.route
        sku, send = new_try(stock, statement)
        assert send(timeout_ms=1000) == LOCKED, stock.route
    assert (send(), stock.row(sku)) == (OK, HELD), stock.route


def check_decisions_beside_locked_row(stock: StockAction) -> None:
    """More Tries than the pool has connections catch a lock timeout, and the lock outlasts them."""
    skus = {operation: stock.add_item() for operation in ("confirm", "cancel")}
    assert [stock.call("try", sku) for sku in skus.values()] == [OK, OK]
    with (
        ThreadPoolExecutor(POOL_SIZE + 2) as threads,
        locked_row(stock.database_url, stock.add_item()) as statement,
    ):
        tries = [new_try(stock, statement) for _ in range(POOL_SIZE + 2)]
        answers = [threads.submit(send, timeout_ms=1000) for _, send in tries]
        wait_until(lambda: any(answer.done() for answer in answers))
        assert [stock.call(operation, sku) for operation, sku in skus.items()] == [OK, OK]
        assert [answer.result() for answer in answers] == [LOCKED] * len(tries)


@pytest.mark.parametrize("server", ["postgres", "mariadb", "mysql"])
@pytest.mark.parametrize(
    "library",
    [
        pytest.param("go", marks=pytest.mark.go),
        pytest.param("java", marks=[pytest.mark.maven, pytest.mark.soak]),
        pytest.param("typescript", marks=[pytest.mark.node, pytest.mark.soak]),
    ],
)
def test_refusal_counts_after_a_violation_but_not_after_a_deadlock_or_a_lock_timeout(
    library: str, server: str, request: pytest.FixtureRequest
) -> None:
    url: str = request.getfixturevalue(f"{server}_url")
    install_fence(url)
    execute(url, STOCK)
    if server == "postgres":
        execute(url, f"ALTER DATABASE {url.rpartition('/')[2]} SET deadlock_timeout = 20")
    with start_recipes(library, server, url) as shop, ThreadPoolExecutor() as threads:
        stocks = []
        for route in ROUTES[library]:
            participant = route if library == "typescript" else "shop"
            stocks.append(StockAction(f"{shop.url}/{route}", f"{participant}.reserve", url))
            check_deadlock(stocks[-1])
            check_violation(stocks[-1])
        routes = zip(ROUTES[library], stocks, strict=True)
        exact = [stock for route, stock in routes if route in SEE_NOWAIT[server]]
        list(threads.map(check_nowait_of_slow_handler, exact))
        # Last, because the waits are short afterwards.
        list(threads.map(check_lock_timeout, stocks))
        if library != "java":
            check_decisions_beside_locked_row(stocks[-1])

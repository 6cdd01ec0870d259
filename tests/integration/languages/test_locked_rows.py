"""On PostgreSQL, each library gives up a call for a locked row, and frees its connection."""

import time

import pytest

from tests.integration.languages import builds, wallet
from tests.support.call_sequences import HELD, STOCK, StockAction
from tests.support.language_services import TOOL_SECONDS_MAX, Service, connect, install_fence

pytestmark = [pytest.mark.processes, pytest.mark.timeout(TOOL_SECONDS_MAX)]

# The limit of lock waits outside of a handler.
FENCE_LOCK_WAIT_S = 15


def start(library: str, url: str) -> Service:
    if library == "go":
        return Service(builds.go_recipes_command(), url)
    if library == "java":
        return Service(wallet.recipes_command(wallet.jdbc_url("postgres", url)), url)
    return builds.start_typescript_recipes(url, "http://127.0.0.1:1")


@pytest.mark.parametrize(
    ("library", "route", "name"),
    [
        pytest.param("go", "sqlc", "shop.reserve", marks=pytest.mark.go),
        pytest.param("java", "jpa", "shop.reserve", marks=pytest.mark.maven),
        pytest.param("typescript", "driver", "driver.reserve", marks=pytest.mark.node),
    ],
)
def test_call_for_a_locked_row_fails_temporarily_after_a_short_wait(
    library: str, route: str, name: str, postgres_url: str
) -> None:
    install_fence(postgres_url)
    with connect(postgres_url) as run:
        run(STOCK)
        with start(library, postgres_url) as shop:
            stock = StockAction(f"{shop.url}/{route}", name, postgres_url)
            assert stock.call("try", stock.add_item()) == {"ok": None}
            line = {"sku": (sku := stock.add_item()), "n": 2, "then": ""}
            run("BEGIN; SELECT FROM stock FOR UPDATE")

            began = time.monotonic()
            answer = stock.send("try", sku, line, timeout_ms=5000)
            assert time.monotonic() - began < FENCE_LOCK_WAIT_S
            assert answer == {"error": "participant_error"}

            run("ROLLBACK")
            assert stock.send("try", sku, line, attempt=2) == {"ok": None}
            assert stock.row(sku) == HELD

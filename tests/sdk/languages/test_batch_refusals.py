"""A call that a batch handler refuses leaves no writes, in each language and data layer.

The Try of `shop.reserve` receives carts as `{"skus": [...]}`. It holds a piece of each sku in turn,
and refuses the cart at the first sku that is sold out, without undoing the earlier lines. It then
empties the payload's list, so that a rerun with the same objects would hold nothing. Each result
and each reason is the number of calls that the handler has received.
"""

import json
import secrets
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest

from tests.sdk.languages.recipes import start_recipes
from tests.support.call_sequences import STOCK, StockAction
from tests.support.language_services import TOOL_SECONDS_MAX, Service, execute, install_fence
from tests.support.repository import ROOT
from tests.support.routines import body
from tests.support.waiting import SECONDS_MAX, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(TOOL_SECONDS_MAX)]

Answers = list[dict[str, Any]]
Send = Callable[[StockAction, list[str]], Answers]

LAYERS = {
    "python": ["connection", "session"],
    "go": ["sql", "gorm", "pgx"],
    "java": ["jdbc", "own", "mybatis", "jpa"],
}
CUPS, CARTS = 100, 8


def start_shop(library: str, server: str, url: str) -> Service:
    if library == "python":
        program = (sys.executable, "-m", f"{__package__}.cart_service")
        return Service(["env", "-C", ROOT, *program], url)
    return start_recipes(library, server, url)


def send_alone(stock: StockAction, calls: list[str]) -> Answers:
    return [stock.post(call) for call in calls]


def send_concurrently(stock: StockAction, calls: list[str]) -> Answers:
    """Let Python form its own batches, and retry a call that has waited too long for a lock."""

    def answer_to(call: str) -> dict[str, Any]:
        answer = stock.post(call)
        return {} if "retry" in answer else answer

    with ThreadPoolExecutor(len(calls)) as threads:
        return list(threads.map(lambda call: wait_until(partial(answer_to, call)), calls))


def send_as_batch(stock: StockAction, calls: list[str]) -> Answers:
    """Send a batch and then its unanswered calls, as a coordinator does."""
    records = stock.post("".join(f"\x1e{call}\n" for call in calls))["text"].split("\x1e")[1:]
    pairs = zip(calls, records, strict=True)
    return [json.loads(record) or stock.post(call) for call, record in pairs]


def sell(stock: StockAction, send: Send, *, carts: int, pots: int) -> tuple[set[int], set[int]]:
    """Order a cup and a pot in each cart, and check the rows and the stored answers.

    Returns the sizes of the runs that have accepted carts, and of the runs that have refused carts.
    """
    cup, pot = stock.add_item(CUPS), stock.add_item(pots)
    cart = json.dumps({"skus": [cup, pot]})
    fields = {"action": stock.name, "timeout_ms": int(SECONDS_MAX * 1000)}
    calls = [body("try", secrets.token_hex(8), cart, **fields) for _ in range(carts)]

    answers = send(stock, calls)

    accepted = [answer["ok"] for answer in answers if "ok" in answer]
    refused = [int(answer["refused"]) for answer in answers if "refused" in answer]
    assert (len(accepted), len(refused)) == (pots, carts - pots), (stock.route, answers)
    assert send_alone(stock, calls) == answers, stock.route
    assert (stock.row(cup), stock.row(pot)) == ((CUPS - pots, pots), (0, pots)), stock.route
    # A larger number would be a result of the run that was rolled back.
    assert all(size <= pots for size in accepted), (stock.route, answers)
    return set(accepted), set(refused)


def sells_in_batches(stock: StockAction, send: Send, pots: int) -> bool:
    """Whether calls have shared their runs, which a slow machine can prevent."""
    accepted, refused = sell(stock, send, carts=CARTS, pots=pots)
    return max(refused) > 1 and accepted != {1}


@pytest.mark.parametrize("server", ["postgres", "mariadb", "mysql"])
@pytest.mark.parametrize(
    "library",
    [
        "python",
        pytest.param("go", marks=pytest.mark.go),
        pytest.param("java", marks=pytest.mark.maven),
    ],
)
def test_batch_handler_leaves_no_writes_of_a_refused_call(
    library: str, server: str, request: pytest.FixtureRequest
) -> None:
    url: str = request.getfixturevalue(f"{server}_url")
    install_fence(url)
    execute(url, STOCK)
    layers = [layer for layer in LAYERS[library] if layer != "pgx" or server == "postgres"]
    send_together = send_concurrently if library == "python" else send_as_batch
    with start_shop(library, server, url) as shop:
        for layer in layers:
            stock = StockAction(f"{shop.url}/carts/{layer}", "shop.reserve", url)
            sell(stock, send_alone, carts=2, pots=1)
            for pots in (CARTS // 2, 0):
                wait_until(partial(sells_in_batches, stock, send_together, pots))

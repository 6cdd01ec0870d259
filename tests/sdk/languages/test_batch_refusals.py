"""A call that a batch handler refuses affects no other call, in each language and data layer.

The Try of `shop.reserve` receives carts as `{"skus": [...]}`. It holds a piece of each sku in turn,
and refuses the cart at the first sku that is sold out, without undoing the earlier lines. It then
empties the payload's list, so that a rerun with the same objects would hold nothing. Each result
and each reason is the number of calls that the handler has received.
"""

import json
import secrets
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest

from tests.sdk.languages.recipes import start_recipes
from tests.support.call_sequences import STOCK, StockAction
from tests.support.language_services import TOOL_SECONDS_MAX, execute, install_fence
from tests.support.routines import body
from tests.support.waiting import SECONDS_MAX, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(TOOL_SECONDS_MAX)]

Answers = list[dict[str, Any]]
Send = Callable[[StockAction, list[str]], Answers]

LAYERS = {
    "python": ["connection", "session"],
    "go": ["sql", "gorm", "pgx"],
    "java": ["jdbc", "own", "mybatis", "jpa"],
    "typescript": ["driver", "prisma", "drizzle", "kysely", "typeorm"],
}
# The number of equal carts in a batch.
CARTS = 4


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


def order(stock: StockAction, send: Send, carts: list[list[str]]) -> Answers:
    """Send a Try for each cart, and return the answers after checking that they are stored."""
    fields = {"action": stock.name, "timeout_ms": int(SECONDS_MAX * 1000)}
    payloads = [json.dumps({"skus": skus}) for skus in carts]
    calls = [body("try", secrets.token_hex(8), payload, **fields) for payload in payloads]
    answers = send(stock, calls)
    assert send_alone(stock, calls) == answers, stock.route
    return answers


def run_sizes(answers: Answers, key: str) -> list[int]:
    """Return the size of the run behind each answer that has the key "ok" or "refused"."""
    return [int(answer[key]) for answer in answers if key in answer]


# Each scenario returns whether its calls have shared a run, which a slow machine can prevent.


def last_pots_are_sold(stock: StockAction, send: Send) -> bool:
    cup, pot = stock.add_item(100), stock.add_item(CARTS)

    answers = order(stock, send, [[cup, pot]] * 2 * CARTS)

    accepted = run_sizes(answers, "ok")
    assert len(accepted) == len(run_sizes(answers, "refused")) == CARTS, (stock.route, answers)
    assert (stock.row(cup), stock.row(pot)) == ((100 - CARTS, CARTS), (0, CARTS)), stock.route
    # A larger number would be a result of the run that was rolled back.
    assert max(accepted) <= CARTS, (stock.route, answers)
    return max(accepted) > 1


def refused_carts_take_the_cups_of_valid_carts(stock: StockAction, send: Send) -> bool:
    cup, pot = stock.add_item(CARTS), stock.add_item(0)

    answers = order(stock, send, [[cup, pot], [cup]] * CARTS)

    assert [list(answer) for answer in answers] == [["refused"], ["ok"]] * CARTS, stock.route
    assert stock.row(cup) == (0, CARTS), stock.route
    return max(run_sizes(answers, "ok")) > 1


def refusals_without_writes_share_a_commit(stock: StockAction, send: Send) -> bool:
    cup, pot = stock.add_item(CARTS), stock.add_item(0)

    mixed = order(stock, send, [[pot], [cup]] * CARTS)
    sold_out = order(stock, send, [[pot]] * CARTS)

    assert [list(answer) for answer in mixed] == [["refused"], ["ok"]] * CARTS, stock.route
    return all(max(run_sizes(answers, "refused")) > 1 for answers in (mixed, sold_out))


SCENARIOS = (
    last_pots_are_sold,
    refusals_without_writes_share_a_commit,
    refused_carts_take_the_cups_of_valid_carts,
)


@pytest.mark.one_case
@pytest.mark.parametrize("server", ["postgres", "mariadb", "mysql"])
@pytest.mark.parametrize(
    "library",
    [
        "python",
        pytest.param("go", marks=pytest.mark.go),
        pytest.param("java", marks=pytest.mark.maven),
        pytest.param("typescript", marks=pytest.mark.node),
    ],
)
def test_refused_call_of_a_batch_leaves_no_writes_and_causes_no_refusal(
    library: str, server: str, request: pytest.FixtureRequest
) -> None:
    url: str = request.getfixturevalue(f"{server}_url")
    install_fence(url)
    execute(url, STOCK)
    layers = [layer for layer in LAYERS[library] if layer != "pgx" or server == "postgres"]
    send_together = send_concurrently if library == "python" else send_as_batch
    with start_recipes(library, server, url) as shop:
        for layer in layers:
            stock = StockAction(f"{shop.url}/carts/{layer}", "shop.reserve", url)
            cup, pot = stock.add_item(1), stock.add_item(0)
            alone = order(stock, send_alone, [[cup, pot], [cup]])
            assert alone == [{"refused": "1"}, {"ok": 1}], stock.route
            for scenario in SCENARIOS:
                wait_until(partial(scenario, stock, send_together))

"""The loads of the basket, and their orders. The items are the accounts of a bank."""

import itertools
import random
from collections.abc import Iterator

from msgspec.structs import replace

from tests.bench.results import BasketLoad
from tests.bench.transfer.loads import ACCOUNTS

# The forms that run the lines with `each`. Only these have budgets, and name the refused line.
FORMS_WITH_EACH = ("counter", "statement")
FORMS = (*FORMS_WITH_EACH, "batch", "plain")
CLIENTS = 64
INSTANCES = 2
USUAL_LINES = 5
USUAL_REFUSED_PERCENT = 10
SOLD_OUT = range(100, ACCOUNTS + 1, 100)
# The most popular item is first. The shuffle spreads the popular items over the order of locks.
_IN_STOCK = [item for item in range(1, ACCOUNTS + 1) if item not in SOLD_OUT]
random.Random(0).shuffle(_IN_STOCK)
_WEIGHTS = list(itertools.accumulate(1 / rank for rank in range(1, len(_IN_STOCK) + 1)))


def _loads() -> Iterator[BasketLoad]:
    for database, handler in itertools.product(("postgresql", "mysql"), FORMS):
        usual = BasketLoad(handler, database, USUAL_LINES, USUAL_REFUSED_PERCENT)
        yield replace(usual, refused_percent=0)
        yield usual
        if database == "postgresql" and handler in FORMS_WITH_EACH:
            yield from (replace(usual, refused_percent=percent) for percent in (50, 100))
            yield from (replace(usual, lines=lines) for lines in (20, 100))


LOADS = list(_loads())


def orders(load: BasketLoad, draw: random.Random) -> Iterator[list[int]]:
    """Yield the items of each order. Only its first item may be sold out."""
    for number in itertools.count():
        items = draw.choices(_IN_STOCK, cum_weights=_WEIGHTS, k=load.lines)
        if number * load.refused_percent % 100 < load.refused_percent:
            items[0] = draw.choice(SOLD_OUT)
        yield items

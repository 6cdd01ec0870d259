"""Adds actions with statements to the participant of an inventory."""

from itertools import count
from types import SimpleNamespace
from typing import Any

from trypact import statement

from tests.sdk.fence.inventory import Inventory

NOTHING = statement("UPDATE stock SET sold = sold WHERE sku = 'a'")
VERBS = (f"verb{number}" for number in count())


def declare(inventory: Inventory, request: Any, try_: Any = NOTHING, cancel: Any = NOTHING) -> str:
    verb = next(VERBS)
    handlers = SimpleNamespace(try_=try_, confirm=NOTHING, cancel=cancel)
    inventory.participant.tcc(verb, request=request)(handlers)
    return verb

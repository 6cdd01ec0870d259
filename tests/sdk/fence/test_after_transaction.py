"""With each fence, the callbacks of `after_transaction` follow the commit or the rollback."""

from contextlib import suppress
from typing import Any

import pytest
from trypact.call import IncomingCall
from trypact.enums import Kind, Operation
from trypact.errors import ParticipantError, Refuse
from trypact.fence import after_transaction

from tests.sdk.fence.stock import INDIVIDUALLY, Shop
from tests.support.calls import run_call

STORES = ("sqlite", "psycopg", "asyncpg", "django postgresql", "mongodb", "redis")


@pytest.mark.parametrize(
    "shop", [(store, INDIVIDUALLY) for store in STORES], ids=STORES, indirect=True
)
def test_callbacks_run_in_reverse_after_the_transaction(shop: Shop) -> None:
    seen: list[object] = []
    for number, error in enumerate([Refuse("no"), KeyError(), None]):

        def handler(handle: Any, _: bytes, error: Exception | None = error) -> bytes:
            after_transaction(lambda: seen.append(shop.stock[0]))
            after_transaction(lambda: 1 / 0)
            after_transaction(lambda: seen.append("evicted"))
            shop.store.change(handle, sellable=-1)
            if error:
                raise error
            return b""

        with suppress(KeyError):
            call = IncomingCall(f"x{number}", "b", "stock.reserve", Kind.TCC, Operation.TRY)
            run_call(shop.fence, call, handler)

    assert seen == ["evicted", 10, "evicted", 10, "evicted", 9]


def test_after_transaction_fails_outside_of_a_handler() -> None:
    with pytest.raises(ParticipantError, match="outside of a handler"):
        after_transaction(print)

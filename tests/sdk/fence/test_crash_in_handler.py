"""A handler that is interrupted, as when its participant stops, has no effect in any database."""

from asyncio import CancelledError
from typing import Any, NoReturn

import pytest
from trypact._call import Ok

from tests.sdk.fence.stock import DATABASES, INDIVIDUALLY, Shop

pytestmark = [
    pytest.mark.long,
    pytest.mark.parametrize(
        "shop",
        [pytest.param((store, INDIVIDUALLY), id=store) for store in DATABASES],
        indirect=True,
    ),
]


@pytest.mark.one_case
@pytest.mark.parametrize("operation", ["try", "confirm", "cancel"])
def test_crash_before_commit_leaves_no_fence_row(shop: Shop, operation: str) -> None:
    if operation != "try":
        shop.run("try")
    before, stock = shop.status, shop.stock

    def crash(handle: Any) -> NoReturn:
        getattr(shop, f"move_{operation}")(handle)
        raise CancelledError

    with pytest.raises(CancelledError):
        shop.run(operation, crash)

    assert (shop.status, shop.stock) == (before, stock)
    assert isinstance(shop.run(operation), Ok)
    assert shop.stock != stock

"""`run_and_complete`: completing a PENDING operation in a new local transaction."""

from typing import Any

import pytest
from trypact.call import PENDING, EncodedResult, Ok, Pending, Refused, decode_result, encode_result
from trypact.enums import Operation
from trypact.errors import (
    CancelledBeforeCompletion,
    InvalidRequest,
    NotPending,
    Refuse,
    ResultTooLarge,
)

from tests.conformance.fence.stock import DATABASES, Shop

TRY, CANCEL = Operation.TRY, Operation.CANCEL
pytestmark = pytest.mark.parametrize(
    "shop", [(store, "individually") for store in DATABASES], indirect=True
)


def pending(handle: Any) -> Any:
    return PENDING


def test_completion_commits_effect_and_fence_row_atomically(shop: Shop) -> None:
    def sell(handle: Any) -> bytes:
        shop.store.change(handle, sold=1)
        return b'"sold"'

    shop.run("try", pending)

    assert shop.fence.run_and_complete("x", "b", TRY, sell) == Ok(b'"sold"')
    assert shop.run("try") == Ok(b'"sold"')
    assert (shop.status, shop.stock) == ("TRIED", (10, 0, 1))
    with pytest.raises(NotPending, match="TRIED"):
        shop.fence.run_and_complete("x", "b", TRY, sell)
    assert shop.stock == (10, 0, 1)


def test_completion_stores_refusal_and_rolls_back_effect(shop: Shop) -> None:
    def refuse(handle: Any) -> bytes:
        shop.store.change(handle, sold=1)
        raise Refuse("the bank said no")

    shop.run("try", pending)

    # The operation may be a string, for example from a queue message.
    assert shop.fence.run_and_complete("x", "b", "try", refuse) == Refused("the bank said no")
    assert shop.run("try") == Refused("the bank said no")
    assert shop.stock == (10, 0, 0)


def test_completion_rolls_back_when_effect_fails(shop: Shop) -> None:
    def fail(handle: Any) -> bytes:
        shop.store.change(handle, sold=1)
        raise RuntimeError("the bank is closed")

    shop.run("try", pending)

    with pytest.raises(RuntimeError, match="the bank is closed"):
        shop.fence.run_and_complete("x", "b", TRY, fail)
    assert shop.run("try") == Pending()
    assert (shop.status, shop.stock) == ("TRY_PENDING", (10, 0, 0))


def test_completion_of_cancelled_try_runs_no_effect(shop: Shop) -> None:
    ran = []
    shop.run("try", pending)
    shop.run("cancel", lambda handle: b"")

    with pytest.raises(CancelledBeforeCompletion, match="transaction x was cancelled before"):
        shop.fence.run_and_complete("x", "b", TRY, ran.append)
    assert (shop.status, ran) == ("CANCELLED", [])


def test_completion_of_try_does_not_complete_its_cancel(shop: Shop) -> None:
    ran: list[Any] = []
    shop.run("try", pending)
    assert shop.run("cancel", pending) == Pending()

    with pytest.raises(CancelledBeforeCompletion, match="do not apply its effect"):
        shop.fence.run_and_complete("x", "b", TRY, ran.append)
    with pytest.raises(CancelledBeforeCompletion):
        shop.store.complete(ran.append, "try", ok="done")
    assert shop.status == "CANCEL_PENDING"
    assert shop.fence.run_and_complete("x", "b", CANCEL, lambda handle: b"") == Ok()
    assert shop.status == "CANCELLED"
    with pytest.raises(
        NotPending, match=r"the cancel of branch .* is not pending; the branch is CANCELLED"
    ) as no:
        shop.fence.run_and_complete("x", "b", CANCEL, lambda handle: b"")
    assert type(no.value) is NotPending


def test_completion_stores_any_bytes_as_result(shop: Shop) -> None:
    result = encode_result(b"seat 7", expires_at_us=1)
    shop.run("try", pending)
    shop.store.complete(lambda handle: None, "try", ok=result)

    answer = shop.run("try")
    assert isinstance(answer, Ok)
    assert decode_result(answer.result) == EncodedResult(result)


def test_completion_rejects_invalid_answers(shop: Shop) -> None:
    shop.run("try", pending)

    with pytest.raises(
        ResultTooLarge, match=r"try of branch 'b' has 65537 bytes; .* at most 65536"
    ):
        shop.store.complete(lambda handle: None, "try", ok=b"x" * 65_537)
    with pytest.raises(InvalidRequest, match="ok, refused: both"):
        shop.store.complete(lambda handle: None, "try", ok=1, refused="no")
    with pytest.raises(ValueError, match="operation: 'tried'; allowed: try, confirm, cancel"):
        shop.store.complete(lambda handle: None, "tried", ok=1)
    assert shop.status == "TRY_PENDING"

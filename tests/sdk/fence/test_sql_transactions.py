"""Rollback, refusals and PENDING in a fence's local transaction, on every database."""

from typing import Any

import pytest
from trypact._call import PENDING, Ok, Pending, Refused
from trypact._enums import Kind, Operation
from trypact.errors import CompletionTooEarly, NotPending, ParticipantError, Refuse, RetryLater

from tests.sdk.fence.stock import DATABASES, Shop, in_all_modes, refused_by

pytestmark = [
    pytest.mark.parametrize("shop", in_all_modes(DATABASES), indirect=True),
    pytest.mark.one_case,
]

TRY = Operation.TRY
MESSAGE = {"kind": Kind.MESSAGE, "action": "inventory.ship"}


def pending(handle: Any) -> Any:
    return PENDING


# ---------------------------------------------------------------- refusals and failures


def test_fence_rolls_back_refused_try_and_stores_refusal(shop: Shop) -> None:
    def refuse(handle: Any) -> bytes:
        shop.move_try(handle)
        raise Refuse("OUT_OF_STOCK: none left")

    assert [shop.run("try", refuse), shop.run("try")] == [Refused("OUT_OF_STOCK: none left")] * 2
    assert shop.ran == [TRY]
    assert shop.stock == (10, 0, 0)


@pytest.mark.parametrize("operation", ["try", "confirm", "cancel"])
@pytest.mark.parametrize("error", [RuntimeError("a bug"), RetryLater(2.0)], ids=["bug", "later"])
def test_fence_rolls_back_own_row_after_exception(
    shop: Shop, operation: str, error: Exception
) -> None:
    if operation != "try":
        shop.run("try")
    before, stock = shop.status, shop.stock

    def fail(handle: Any) -> bytes:
        getattr(shop, f"move_{operation}")(handle)
        raise error

    with pytest.raises(type(error)):
        shop.run(operation, fail)
    assert (shop.status, shop.stock) == (before, stock)
    assert isinstance(shop.run(operation), Ok)


@pytest.mark.parametrize("operation", ["confirm", "cancel"])
def test_fence_runs_refused_confirm_or_cancel_again(shop: Shop, operation: str) -> None:
    shop.run("try")

    def refuse(handle: Any) -> bytes:
        getattr(shop, f"move_{operation}")(handle)
        raise Refuse("not today")

    assert shop.run(operation, refuse) == Refused("not today")
    assert (shop.status, shop.stock) == ("TRIED", (8, 2, 0))
    assert shop.run(operation) == Ok()


@pytest.mark.parametrize("operation", ["try", "confirm"])
def test_fence_detects_commit_by_handler(shop: Shop, operation: str) -> None:
    def commit(handle: Any) -> bytes:
        shop.store.end(handle)
        return b""

    if operation == "confirm":
        shop.run("try")
    with pytest.raises(ParticipantError, match="local transaction"):
        shop.run(operation, commit)


# ---------------------------------------------------------------- deliveries


def test_fence_runs_refused_delivery_again(shop: Shop) -> None:
    def refuse(handle: Any) -> bytes:
        shop.move_deliver(handle)
        raise Refuse("warehouse closed")

    assert shop.run("deliver", refuse, **MESSAGE) == Refused("warehouse closed")
    assert (shop.status, shop.stock) == (None, (10, 0, 0))
    assert isinstance(shop.run("deliver", **MESSAGE), Ok)


# ---------------------------------------------------------------- PENDING


def complete(shop: Shop, operation: str, **answer: Any) -> None:
    """Complete a pending operation and sell one piece in the same local transaction."""
    shop.store.complete(lambda handle: shop.store.change(handle, sold=1), operation, **answer)


def test_fence_completes_pending_try_with_its_effect(shop: Shop) -> None:
    assert [shop.run("try", pending), shop.run("try")] == [Pending(), Pending()]
    assert refused_by(shop.run("confirm")) == "NOT_TRIED"

    complete(shop, "try", ok={"ready": True})
    assert shop.run("try") == Ok(b'{"ready":true}')
    assert shop.stock == (10, 0, 1)


def test_fence_rejects_completion_of_cancelled_try(shop: Shop) -> None:
    shop.run("try", pending)
    shop.run("cancel", lambda handle: b"")

    with pytest.raises(NotPending, match="was cancelled before"):
        complete(shop, "try")
    assert (shop.status, shop.stock) == ("CANCELLED", (10, 0, 0))


def test_fence_completes_pending_try_once(shop: Shop) -> None:
    shop.run("try", pending)
    complete(shop, "try", ok=1)

    with pytest.raises(NotPending, match="TRIED"):
        complete(shop, "try", ok=2)
    assert shop.run("try") == Ok(b"1")
    assert shop.stock == (10, 0, 1)


def test_fence_rejects_completion_of_unknown_branch(shop: Shop) -> None:
    with pytest.raises(CompletionTooEarly, match="unknown to this fence"):
        complete(shop, "try")


def test_fence_completes_pending_try_as_refused(shop: Shop) -> None:
    shop.run("try", pending)

    complete(shop, "try", refused="the bank said no")
    assert shop.run("try") == Refused("the bank said no")
    assert shop.status == "TRY_PENDING"


@pytest.mark.parametrize("operation", ["confirm", "cancel"])
def test_fence_completes_pending_confirm_and_cancel(shop: Shop, operation: str) -> None:
    shop.run("try")
    other = {"confirm": "cancel", "cancel": "confirm"}[operation]

    assert [shop.run(operation, pending), shop.run(operation)] == [Pending(), Pending()]
    assert isinstance(shop.run(other), Refused)
    complete(shop, operation)
    assert shop.run(operation) == Ok()
    assert shop.ran == [TRY]


@pytest.mark.parametrize("operation", ["confirm", "cancel"])
def test_fence_runs_confirm_or_cancel_again_when_completed_as_refused(
    shop: Shop, operation: str
) -> None:
    shop.run("try")
    shop.run(operation, pending)
    complete(shop, operation, refused="later")

    assert shop.run(operation) == Ok()
    assert shop.ran == [TRY, Operation(operation)]


def test_fence_completes_pending_delivery_with_its_result(shop: Shop) -> None:
    assert shop.run("deliver", pending, **MESSAGE) == Pending()
    assert shop.run("deliver", **MESSAGE) == Pending()
    complete(shop, "deliver", ok="sent")
    assert shop.run("deliver", **MESSAGE) == Ok(b'"sent"')


def test_fence_delivers_again_when_completed_as_refused(shop: Shop) -> None:
    shop.run("deliver", pending, **MESSAGE)
    complete(shop, "deliver", refused="bounced")

    assert shop.run("deliver", **MESSAGE) == Ok(b"result of run 1")


# ---------------------------------------------------------------- the table


def test_fence_create_tables_can_be_repeated(shop: Shop) -> None:
    shop.fence.create_tables()

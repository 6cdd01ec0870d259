"""`run_and_complete`: completing a PENDING operation in a new local transaction."""

from functools import partial
from typing import Any

import pytest
from trypact._call import PENDING, Expiry, Ok, Pending, Refused
from trypact._enums import Operation
from trypact.errors import (
    AlreadyCompleted,
    CancelledBeforeCompletion,
    CompletionTooEarly,
    InvalidRequest,
    ParticipantError,
    Refuse,
    ResultTooLarge,
)

from tests.sdk.fence.stock import DATABASES, Shop
from tests.support.calls import run_effect

TRY, CANCEL = Operation.TRY, Operation.CANCEL
pytestmark = pytest.mark.parametrize(
    "shop", [(store, "individually") for store in DATABASES], ids=DATABASES, indirect=True
)


def pending(handle: Any) -> Any:
    return PENDING


def test_completion_commits_effect_and_fence_row_atomically(shop: Shop) -> None:
    def sell(handle: Any) -> bytes:
        shop.store.change(handle, sold=1)
        return b'"sold"'

    shop.run("try", pending)

    assert run_effect(shop.fence, "x", "b", TRY, sell) == Ok(b'"sold"')
    assert shop.run("try") == Ok(b'"sold"')
    assert (shop.status, shop.stock) == ("TRIED", (10, 0, 1))
    with pytest.raises(AlreadyCompleted, match="TRIED"):
        run_effect(shop.fence, "x", "b", TRY, sell)
    assert shop.stock == (10, 0, 1)


def test_completion_is_too_early_before_its_operation_is_pending(shop: Shop) -> None:
    with pytest.raises(CompletionTooEarly, match="unknown to this fence"):
        run_effect(shop.fence, "x", "b", TRY, shop.move_try)
    shop.run("try")
    for operation in ("confirm", "cancel", "deliver"):
        with pytest.raises(CompletionTooEarly, match="not pending yet; the branch is TRIED"):
            run_effect(shop.fence, "x", "b", operation, shop.move_try)
    assert (shop.status, shop.stock) == ("TRIED", (8, 2, 0))


def reserve_and_wait(shop: Shop, handle: Any) -> Any:
    shop.move_try(handle)
    return PENDING


def undo_and_refuse(shop: Shop, handle: Any) -> bytes:
    shop.move_cancel(handle)
    raise Refuse("the bank said no")


def test_refused_completion_leaves_the_writes_of_the_try_to_its_cancel(shop: Shop) -> None:
    refuse = partial(undo_and_refuse, shop)
    shop.run("try", partial(reserve_and_wait, shop))

    # The operation may be a string, for example from a queue message.
    assert run_effect(shop.fence, "x", "b", "try", refuse) == Refused("the bank said no")
    assert shop.run("try") == Refused("the bank said no")
    with pytest.raises(AlreadyCompleted, match="already refused"):
        run_effect(shop.fence, "x", "b", TRY, shop.move_try)
    assert isinstance(shop.run("confirm"), Refused)
    assert (shop.status, shop.stock) == ("TRY_PENDING", (8, 2, 0))

    assert [shop.run("cancel"), shop.run("cancel")] == [Ok(), Ok()]
    assert (shop.status, shop.stock, shop.try_results[-1]) == ("CANCELLED", (10, 0, 0), b"")


@pytest.mark.parametrize("operation", ["try", "deliver"])
def test_refused_completion_commits_its_writes_when_no_cancel_follows(
    shop: Shop, operation: str
) -> None:
    shop.run(operation, partial(reserve_and_wait, shop), no_cancel=True)

    answer = run_effect(shop.fence, "x", "b", operation, partial(undo_and_refuse, shop))

    assert answer == Refused("the bank said no")
    assert (shop.status, shop.stock) == ("REFUSED", (10, 0, 0))


def test_repeated_refusal_is_not_too_early_for_an_operation_that_runs_again(shop: Shop) -> None:
    def refuse(handle: Any) -> bytes:
        raise Refuse("no")

    for operation in ("confirm", "cancel", "deliver"):
        fields: dict[str, Any] = {"xid": operation}
        if operation != "deliver":
            shop.run("try", lambda handle: b"7", **fields)
        for _ in range(2):
            assert shop.run(operation, pending, **fields) == Pending()
            assert shop.try_results[-1] == (b"" if operation == "deliver" else b"7")
            assert run_effect(shop.fence, operation, "b", operation, refuse) == Refused("no")
            with pytest.raises(AlreadyCompleted):
                run_effect(shop.fence, operation, "b", operation, refuse)


def test_late_completion_does_not_end_the_next_run(shop: Shop) -> None:
    for operation in ("confirm", "cancel", "deliver"):
        complete = partial(run_effect, shop.fence, operation, "b", operation)
        if operation != "deliver":
            shop.run("try", lambda handle: b"", xid=operation)
        for run in (1, 2, 3):
            assert shop.run(operation, pending, xid=operation) == Pending()
            for earlier in range(1, run):
                with pytest.raises(AlreadyCompleted, match=f"run {run} is pending"):
                    complete(shop.move_deliver, None, earlier)
            assert complete(lambda handle: Refuse("no"), None, run) == Refused("no")
        shop.run(operation, pending, xid=operation)
        # A completion without a number ends any run.
        assert complete(lambda handle: b"") == Ok()
    assert shop.ran == []


def test_completion_rolls_back_when_effect_fails(shop: Shop) -> None:
    def fail(handle: Any) -> bytes:
        shop.store.change(handle, sold=1)
        raise RuntimeError("the bank is closed")

    shop.run("try", pending)

    with pytest.raises(RuntimeError, match="the bank is closed"):
        run_effect(shop.fence, "x", "b", TRY, fail)
    assert shop.run("try") == Pending()
    assert (shop.status, shop.stock) == ("TRY_PENDING", (10, 0, 0))


def test_completion_of_cancelled_try_runs_no_effect(shop: Shop) -> None:
    ran = []
    shop.run("try", pending)
    shop.run("cancel", lambda handle: b"")

    with pytest.raises(CancelledBeforeCompletion, match="transaction x was cancelled before"):
        run_effect(shop.fence, "x", "b", TRY, ran.append)
    for xid in ("", "x ", "x" * 129):
        with pytest.raises(InvalidRequest, match="at most 128 and 64 visible ASCII"):
            run_effect(shop.fence, xid, "b", TRY, ran.append)
    assert (shop.status, ran) == ("CANCELLED", [])


def test_completion_of_try_does_not_complete_its_cancel(shop: Shop) -> None:
    ran: list[Any] = []
    shop.run("try", pending)
    assert shop.run("cancel", pending) == Pending()

    with pytest.raises(CancelledBeforeCompletion, match="do not apply its effect"):
        run_effect(shop.fence, "x", "b", TRY, ran.append)
    with pytest.raises(CancelledBeforeCompletion):
        shop.store.complete(ran.append, "try", ok="done")
    assert shop.status == "CANCEL_PENDING"
    assert run_effect(shop.fence, "x", "b", CANCEL, lambda handle: b"") == Ok()
    assert shop.status == "CANCELLED"
    with pytest.raises(AlreadyCompleted, match=r"the cancel of .* the branch is CANCELLED"):
        run_effect(shop.fence, "x", "b", CANCEL, lambda handle: b"")


def test_completion_stores_any_bytes_as_result(shop: Shop) -> None:
    result = b"\xff\x00seat 7"
    shop.run("try", pending)
    shop.store.complete(lambda handle: None, "try", ok=result)

    assert shop.run("try") == Ok(result)


def test_duplicate_try_has_the_expiry_until_its_confirm(shop: Shop) -> None:
    reserved = Ok(b"7", Expiry(1_800_000_000_000_001, is_coordinator_time=True))

    assert shop.run("try", lambda handle: reserved) == reserved
    assert shop.run("try") == reserved
    shop.run("confirm", lambda handle: b"")
    # The expiry is gone now. With it, a restored coordinator would cancel a confirmed branch.
    assert shop.run("try") == Ok(b"7")


def test_completion_rejects_invalid_answers(shop: Shop) -> None:
    shop.run("try", pending)

    with pytest.raises(
        ResultTooLarge, match=r"try of branch 'b' must be at most 65536 bytes, got 65537"
    ):
        shop.store.complete(lambda handle: None, "try", ok=b"x" * 65_537)
    with pytest.raises(InvalidRequest, match="either ok or refused, not both"):
        shop.store.complete(lambda handle: None, "try", ok=1, refused="no")
    with pytest.raises(
        ValueError, match=r"operation must be one of try, confirm, cancel.*, got 'tried'"
    ):
        shop.store.complete(lambda handle: None, "tried", ok=1)
    assert shop.status == "TRY_PENDING"


def test_completion_without_a_cancel_can_refuse_after_a_database_error(shop: Shop) -> None:
    def refuse(handle: Any) -> bytes:
        try:
            shop.store.change(handle, frozen=-1)
        except Exception:
            raise Refuse("nothing is frozen") from None
        # Redis has no constraints.
        raise Refuse("nothing is frozen")

    shop.run("try", pending, no_cancel=True)

    answer = run_effect(shop.fence, "x", "b", TRY, refuse, lambda handle: None)

    assert (answer, shop.status) == (Refused("nothing is frozen"), "REFUSED")


def test_try_without_a_cancel_is_refused_only_with_an_undo(shop: Shop) -> None:
    def refuse(handle: Any) -> bytes:
        raise Refuse("no")

    shop.run("try", partial(reserve_and_wait, shop), no_cancel=True)

    with pytest.raises(ParticipantError, match=r"stays pending.*undo=function"):
        run_effect(shop.fence, "x", "b", TRY, refuse)
    assert (shop.status, shop.stock) == ("TRY_PENDING", (8, 2, 0))

    assert run_effect(shop.fence, "x", "b", TRY, refuse, shop.move_cancel) == Refused("no")
    assert (shop.status, shop.stock) == ("REFUSED", (10, 0, 0))

"""Concurrent calls of one branch on two connections, ordered by events."""

import threading
from typing import Any

import pytest
from trypact._call import Ok, Refused
from trypact._enums import Operation
from trypact.errors import Refuse, TryTooLate

from tests.sdk.fence.stock import IN_BATCH, LOCKING, Gate, Shop, in_all_modes
from tests.support.waiting import SECONDS_MAX

TRY, CONFIRM, CANCEL, DELIVER = Operation


pytestmark = pytest.mark.parametrize("shop", in_all_modes(LOCKING), indirect=True)


def test_fence_cancel_waits_for_running_try_and_undoes_it(shop: Shop, gate: Gate) -> None:
    tried = shop.start("try", gate.hold(shop.move_try))
    assert gate.inside.wait(SECONDS_MAX)
    waiting = shop.store.arrivals(1)
    cancelled = shop.start("cancel")
    assert waiting.wait(SECONDS_MAX)
    gate.open()

    assert tried.result(SECONDS_MAX) == Ok(b"result of run 1")
    assert cancelled.result(SECONDS_MAX) == Ok()
    assert shop.ran == [TRY, CANCEL]
    assert (shop.status, shop.stock) == ("CANCELLED", (10, 0, 0))


def test_fence_refuses_try_that_waited_for_cancel(shop: Shop, gate: Gate) -> None:
    shop.run("try")
    cancelled = shop.start("cancel", gate.hold(shop.move_cancel))
    assert gate.inside.wait(SECONDS_MAX)
    waiting = shop.store.arrivals(1)
    late = shop.start("try")
    assert waiting.wait(SECONDS_MAX)
    gate.open()

    assert cancelled.result(SECONDS_MAX) == Ok()
    answer = late.result(SECONDS_MAX)
    assert isinstance(answer, Refused)
    assert answer.reason.startswith("ALREADY_CANCELLED")
    assert shop.stock == (10, 0, 0)


def test_fence_runs_concurrent_tries_once(shop: Shop, gate: Gate) -> None:
    first = shop.start("try", gate.hold(shop.move_try))
    assert gate.inside.wait(SECONDS_MAX)
    waiting = shop.store.arrivals(1)
    second = shop.start("try")
    assert waiting.wait(SECONDS_MAX)
    gate.open()

    assert first.result(SECONDS_MAX) == second.result(SECONDS_MAX) == Ok(b"result of run 1")
    assert shop.ran == [TRY]
    assert shop.stock == (8, 2, 0)


def test_fence_rejects_waiting_try_when_not_after_has_passed_meanwhile(
    shop: Shop, gate: Gate
) -> None:
    def fail(handle: Any) -> bytes:
        gate.hold(shop.move_try)(handle)
        raise RuntimeError("a bug")

    not_after_us = shop.clock_us
    first = shop.start("try", fail, not_after_us=not_after_us)
    assert gate.inside.wait(SECONDS_MAX)
    waiting = shop.store.arrivals(1)
    second = shop.start("try", not_after_us=not_after_us)
    assert waiting.wait(SECONDS_MAX)
    shop.clock_us += 1
    gate.open()

    assert first.exception(SECONDS_MAX) is not None
    assert isinstance(second.exception(SECONDS_MAX), TryTooLate)
    assert (shop.status, shop.stock) == (None, (10, 0, 0))


def test_fence_runs_waiting_try_when_first_one_fails(shop: Shop, gate: Gate) -> None:
    def fail(handle: Any) -> bytes:
        gate.hold(shop.move_try)(handle)
        raise RuntimeError("a bug")

    first = shop.start("try", fail)
    assert gate.inside.wait(SECONDS_MAX)
    waiting = shop.store.arrivals(1)
    second = shop.start("try")
    assert waiting.wait(SECONDS_MAX)
    gate.open()

    if shop.mode == IN_BATCH:
        # After the batch handler's failure, the second call can run first and store its result.
        assert first.exception(SECONDS_MAX) is None or isinstance(first.exception(), RuntimeError)
    else:
        with pytest.raises(RuntimeError, match="a bug"):
            first.result(SECONDS_MAX)
    assert isinstance(second.result(SECONDS_MAX), Ok)
    assert shop.stock == (8, 2, 0)


def test_fence_gives_refused_try_and_waiting_duplicate_one_answer(shop: Shop, gate: Gate) -> None:
    def refuse(handle: Any) -> bytes:
        gate.hold(shop.move_try)(handle)
        raise Refuse("no")

    first = shop.start("try", refuse)
    assert gate.inside.wait(SECONDS_MAX)
    waiting = shop.store.arrivals(1)
    second = shop.start("try")
    assert waiting.wait(SECONDS_MAX)
    gate.open()

    # Without a savepoint the refusal is stored in a second transaction, which the duplicate can
    # overtake.
    assert first.result(SECONDS_MAX) == second.result(SECONDS_MAX)
    assert shop.stock == ((10, 0, 0) if first.result() == Refused("no") else (8, 2, 0))


@pytest.mark.parametrize("operation", ["confirm", "cancel"])
def test_fence_runs_concurrent_duplicates_once(shop: Shop, gate: Gate, operation: str) -> None:
    shop.run("try")
    first = shop.start(operation, gate.hold(getattr(shop, f"move_{operation}")))
    assert gate.inside.wait(SECONDS_MAX)
    waiting = shop.store.arrivals(1)
    second = shop.start(operation)
    assert waiting.wait(SECONDS_MAX)
    gate.open()

    assert first.result(SECONDS_MAX) == second.result(SECONDS_MAX) == Ok()
    assert shop.ran == [TRY, Operation(operation)]


def test_fence_accepts_either_concurrent_confirm_or_cancel(shop: Shop, gate: Gate) -> None:
    shop.run("try")
    confirmed = shop.start("confirm", gate.hold(shop.move_confirm))
    assert gate.inside.wait(SECONDS_MAX)
    waiting = shop.store.arrivals(1)
    cancelled = shop.start("cancel")
    assert waiting.wait(SECONDS_MAX)
    gate.open()

    assert confirmed.result(SECONDS_MAX) == Ok()
    answer = cancelled.result(SECONDS_MAX)
    assert isinstance(answer, Refused)
    assert answer.reason.startswith("ALREADY_CONFIRMED")
    assert shop.stock == (8, 0, 2)


def test_fence_leaves_no_reservation_when_try_races_cancels(shop: Shop) -> None:
    start = threading.Barrier(3)

    def call(operation: str) -> object:
        start.wait(SECONDS_MAX)
        return shop.run(operation)

    futures = [shop._threads.submit(call, o) for o in ("cancel", "try", "cancel")]
    answers = [future.result(SECONDS_MAX) for future in futures]

    assert answers[0] == answers[2] == Ok()
    assert (shop.status, shop.stock) == ("CANCELLED", (10, 0, 0))

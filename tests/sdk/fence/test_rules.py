"""The fence's answer to every call in every order, with every fence."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from trypact._call import Ok, Refused
from trypact._enums import Kind, Operation
from trypact.errors import Refuse, TryTooLate

from tests.sdk.fence.stock import ALL_FENCES, Shop, in_all_modes, refused_by

pytestmark = [
    pytest.mark.parametrize("shop", in_all_modes(ALL_FENCES), indirect=True),
    pytest.mark.one_case,
]

TRY, CONFIRM, CANCEL, _ = Operation


# ---------------------------------------------------------------- Try, Confirm, Cancel


def test_fence_returns_first_result_to_duplicate_try(shop: Shop) -> None:
    answers = [shop.run("try") for _ in range(3)]

    assert answers == [Ok(b"result of run 1")] * 3
    assert shop.ran == [TRY]
    assert shop.stock == (8, 2, 0)


@pytest.mark.parametrize("operation", ["try", "deliver"])
def test_fence_runs_no_handler_for_duplicate_when_the_clock_has_hardly_moved(
    shop: Shop, operation: str
) -> None:
    # A claim in SQL recognises its own row by the time, and changes the time of other rows.
    for later_us in (1, 0, 2, -1):
        shop.ran.clear()
        first = shop.run(operation, xid=f"x{later_us}")
        shop.clock_us += later_us

        assert shop.run(operation, xid=f"x{later_us}") == first
        assert shop.ran == [operation]


def test_fence_returns_empty_result_to_duplicate_try(shop: Shop) -> None:
    assert [shop.run("try", lambda handle: b"") for _ in range(2)] == [Ok(), Ok()]
    assert shop.status == "TRIED"


def test_fence_runs_confirm_once(shop: Shop) -> None:
    shop.run("try")

    assert [shop.run("confirm") for _ in range(3)] == [Ok()] * 3
    assert shop.ran == [TRY, CONFIRM]
    assert shop.stock == (8, 0, 2)


def test_fence_runs_cancel_once(shop: Shop) -> None:
    shop.run("try")

    assert [shop.run("cancel") for _ in range(3)] == [Ok()] * 3
    assert shop.ran == [TRY, CANCEL]
    assert shop.stock == (10, 0, 0)


def test_fence_returns_first_result_to_try_after_confirm(shop: Shop) -> None:
    first = shop.run("try")
    shop.run("confirm")

    assert shop.run("try") == first
    assert shop.stock == (8, 0, 2)


@pytest.mark.parametrize("operation", ["confirm", "cancel"])
def test_fence_passes_result_of_try_to_confirm_and_cancel(shop: Shop, operation: str) -> None:
    shop.run("try")
    shop.run(operation)

    assert shop.try_results == [b"", b"result of run 1"]


def test_fence_accepts_cancel_without_try_and_skips_handler(shop: Shop) -> None:
    assert [shop.run("cancel") for _ in range(2)] == [Ok(), Ok()]
    assert shop.ran == []
    assert shop.status == "CANCELLED"


def test_fence_refuses_try_after_empty_cancel(shop: Shop) -> None:
    shop.run("cancel")

    assert refused_by(shop.run("try")) == "ALREADY_CANCELLED"
    assert shop.ran == []
    assert shop.stock == (10, 0, 0)


def test_fence_refuses_duplicate_try_after_cancel(shop: Shop) -> None:
    shop.run("try")
    shop.run("cancel")

    assert refused_by(shop.run("try")) == "ALREADY_CANCELLED"
    assert shop.stock == (10, 0, 0)


def test_fence_refuses_confirm_without_try_and_stores_no_row(shop: Shop) -> None:
    assert refused_by(shop.run("confirm")) == "NOT_TRIED"
    assert shop.status is None
    assert shop.run("try") == Ok(b"result of run 1")


def test_fence_refusal_of_confirm_names_failover_and_separate_databases(shop: Shop) -> None:
    answer = shop.run("confirm")

    assert isinstance(answer, Refused)
    assert answer.reason == (
        "NOT_TRIED: the fence refused confirm: there is no Try to confirm in this database; a "
        "failover or a restore has lost it, or the participant's instances use different databases"
    )


def test_fence_runs_a_repeatable_replay_again_after_its_refusal(shop: Shop) -> None:
    def refuse(handle: object) -> bytes:
        raise Refuse("too_little")

    replay = {"is_replay": True, "is_repeatable": True}

    assert shop.run("try", refuse, **replay) == Refused("too_little")
    assert isinstance(shop.run("try", **replay), Ok)
    assert (shop.status, shop.stock) == ("TRIED", (8, 2, 0))


def test_fence_refuses_confirm_after_cancel(shop: Shop) -> None:
    shop.run("try")
    shop.run("cancel")

    assert refused_by(shop.run("confirm")) == "ALREADY_CANCELLED"
    assert shop.stock == (10, 0, 0)


def test_fence_refuses_cancel_after_confirm(shop: Shop) -> None:
    shop.run("try")
    shop.run("confirm")

    assert refused_by(shop.run("cancel")) == "ALREADY_CONFIRMED"
    assert shop.stock == (8, 0, 2)


def test_fence_runs_cancel_of_saga_step(shop: Shop) -> None:
    step = {"kind": Kind.SAGA}
    shop.run("try", **step)

    assert shop.run("cancel", **step) == Ok()
    assert shop.stock == (10, 0, 0)


def test_fence_distinguishes_keys_with_common_prefix(shop: Shop) -> None:
    for key in (("x", "b"), ("x", "bb"), ("xb", "b"), ("x'\"", "b"), ("x%", "b")):
        assert isinstance(shop.run("try", xid=key[0], branch_id=key[1]), Ok)

    assert shop.stock == (0, 10, 0)


@pytest.mark.parametrize("other", [{"kind": Kind.SAGA}, {"action": "inventory.release"}])
def test_fence_refuses_key_of_another_kind_or_action(shop: Shop, other: dict[str, Any]) -> None:
    shop.run("try")

    for operation in ("try", "confirm", "cancel"):
        assert refused_by(shop.run(operation, **other)) == "KEY_IN_USE"
    assert shop.ran == [TRY]


def test_fence_applies_a_message_once_when_its_action_is_renamed(shop: Shop) -> None:
    first = shop.run("deliver", kind=Kind.MESSAGE)

    assert shop.run("deliver", kind=Kind.MESSAGE, action="inventory.renamed") == first
    assert (
        refused_by(shop.run("deliver", kind=Kind.MESSAGE, action="other.reserve")) == "KEY_IN_USE"
    )
    assert len(shop.ran) == 1


def test_fence_keeps_refusal_after_cancel(shop: Shop) -> None:
    def refuse(handle: Any) -> bytes:
        raise Refuse("no")

    shop.run("try", refuse)

    assert shop.run("cancel") == Ok()
    assert shop.run("try") == Refused("no")
    assert refused_by(shop.run("confirm")) == "NOT_TRIED"
    assert shop.ran == []


def test_fence_keeps_technical_refusal(shop: Shop) -> None:
    def refuse(handle: Any) -> bytes:
        raise Refuse("invalid payload", failed=True)

    assert shop.run("try", refuse) == shop.run("try") == Refused("invalid payload", failed=True)


# ---------------------------------------------------------------- deliveries


def test_fence_delivers_message_once(shop: Shop) -> None:
    answers = [shop.run("deliver", kind=Kind.MESSAGE) for _ in range(3)]

    assert answers == [Ok(b"result of run 1")] * 3
    assert shop.stock == (10, 0, 2)


# ---------------------------------------------------------------- not_after


def test_fence_rejects_try_after_not_after_and_stores_no_row(shop: Shop) -> None:
    with pytest.raises(TryTooLate, match=r"0\.500 s too late"):
        shop.run("try", not_after_us=shop.clock_us - 500_000)

    assert (shop.ran, shop.status) == ([], None)
    assert isinstance(shop.run("try", not_after_us=shop.clock_us), Ok)


def test_fence_rejects_try_when_not_after_passes_during_its_claim(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    begin = shop.fence.store.begin

    @contextmanager
    def begin_with_a_slow_claim(*arguments: Any) -> Iterator[Any]:
        with begin(*arguments) as transaction:
            claim = transaction.claim

            def slow_claim(*arguments: Any) -> Any:
                shop.clock_us += 1
                return claim(*arguments)

            transaction.claim = slow_claim
            yield transaction

    monkeypatch.setattr(shop.fence.store, "begin", begin_with_a_slow_claim)

    with pytest.raises(TryTooLate):
        shop.run("try", not_after_us=shop.clock_us)
    assert (shop.ran, shop.status) == ([], None)


def test_fence_returns_stored_result_after_not_after(shop: Shop) -> None:
    first = shop.run("try", not_after_us=shop.clock_us)
    not_after_us, shop.clock_us = shop.clock_us, shop.clock_us + 60_000_000

    assert shop.run("try", not_after_us=not_after_us) == first

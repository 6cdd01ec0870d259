"""`ExternalFence`: the state of an effect outside of a database at each attempt."""

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import redis
from sqlalchemy import NullPool
from trypact._call import PENDING, IncomingCall, Ok, Pending, Refused
from trypact._enums import Kind, Operation
from trypact.errors import Refuse, TryTooLate
from trypact.fence import (
    AsyncSqlAlchemyFence,
    Effect,
    EffectState,
    ExternalFence,
    RedisFence,
    _external,
    async_sqlite_engine,
)

from tests.sdk.fence.stock import open_store
from tests.support.calls import run_call, run_call_async, run_effect
from tests.support.databases import Clock, RedisStock, StockStore
from tests.support.servers.redis import RedisServer

pytestmark = pytest.mark.one_case

TRY, CONFIRM, CANCEL, DELIVER = Operation
DATABASES = ("sqlite", "postgresql", "mariadb", "mysql", "psycopg", "redis", "mongodb")


class Crash(BaseException):
    """The process crashes here."""


class RemoteApi:
    """A remote API behind a fence; records the effect state that each handler receives."""

    def __init__(self, store: StockStore) -> None:
        self.store = store
        self.fence = ExternalFence(store.fence)
        self.states: list[tuple[Operation, EffectState]] = []
        self.effects: list[Effect] = []
        self.try_results: list[bytes] = []

    def run(
        self,
        operation: str,
        does: Callable[[Effect], Any] = lambda effect: b"",
        kind: Kind = Kind.TCC,
        not_after_us: int = 0,
        **fields: Any,
    ) -> Any:
        operation_ = Operation(operation)

        def handler(effect: Effect, try_result: bytes) -> Any:
            self.try_results.append(try_result)
            self.states.append((operation_, effect.state))
            self.effects.append(effect)
            return does(effect)

        call = IncomingCall("x", "b", "bank.pay", kind, operation_, not_after_us, **fields)
        return run_call(self.fence, call, handler)

    def crash(self, operation: str, **fields: Any) -> None:
        """Crash in the handler, so that the effect is unknown."""

        def die(effect: Effect) -> bytes:
            raise Crash

        with pytest.raises(Crash):
            self.run(operation, die, **fields)


@pytest.fixture(params=DATABASES)
def bank(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[RemoteApi]:
    store = open_store(request.param, request, tmp_path)
    yield RemoteApi(store)
    store.close()


def test_external_fence_runs_each_operation_once_with_previous_result(bank: RemoteApi) -> None:
    tries = [bank.run("try", lambda effect: b"payment 7") for _ in range(2)]
    confirms = [bank.run("confirm", lambda effect: b"not kept") for _ in range(2)]

    assert (tries, confirms) == ([Ok(b"payment 7")] * 2, [Ok()] * 2)
    assert bank.states == [(TRY, EffectState.NOTHING), (CONFIRM, EffectState.DONE)]
    assert bank.try_results[1] == b"payment 7"


def test_external_fence_key_is_unique_to_operation_and_stable(bank: RemoteApi) -> None:
    bank.crash("try")
    bank.run("try")
    bank.run("cancel")

    assert [effect.key for effect in bank.effects] == ["x/b/try", "x/b/try", "x/b/cancel"]
    assert {effect.branch for effect in bank.effects} == {"x/b"}


@pytest.mark.parametrize("first", ["", "a1/"])
def test_external_fence_keeps_the_key_prefix_of_the_first_intent(
    bank: RemoteApi, first: str
) -> None:
    bank.crash("try", key_prefix=first)
    bank.run("try", key_prefix="b2/")
    bank.crash("cancel", key_prefix="c3/")
    bank.run("cancel")

    assert {effect.branch for effect in bank.effects} == {f"{first}x/b"}
    assert bank.effects[-1].key == f"{first}x/b/cancel"


def test_external_fence_key_differs_for_ids_that_share_their_text(bank: RemoteApi) -> None:
    def handler(effect: Effect, try_result: bytes) -> bytes:
        bank.effects.append(effect)
        return b""

    for xid, branch_id in (("17", "pay/charge"), ("17/pay", "charge"), ("17%2Fpay", "charge")):
        run_call(bank.fence, IncomingCall(xid, branch_id, "bank.pay", Kind.TCC, TRY), handler)

    assert len({effect.branch for effect in bank.effects}) == 3


def test_external_fence_commits_intent_before_the_effect(bank: RemoteApi) -> None:
    seen: list[str | None] = []

    def look(effect: Effect) -> bytes:
        seen.append(bank.store.status())
        return b""

    bank.run("try", look)
    bank.run("confirm", look)

    assert seen == ["TRY_PENDING", "CONFIRM_PENDING"]
    assert bank.store.status() == "CONFIRMED"


def test_external_fence_reports_unknown_state_after_crash(bank: RemoteApi) -> None:
    bank.crash("try")

    assert bank.run("try", lambda effect: b"found") == Ok(b"found")
    assert bank.states == [(TRY, EffectState.NOTHING), (TRY, EffectState.UNKNOWN)]


def test_external_fence_reports_unknown_state_to_overtaken_attempt(
    redis_server: RedisServer,
) -> None:
    # Calls do not wait in Redis: both attempts try to commit the intent, and one succeeds.
    bank = RemoteApi(RedisStock(redis.Redis.from_url(redis_server.fence_url)))
    overtaking = iter([lambda: None, lambda: bank.crash("try")])

    class Overtaken(Clock):
        def __call__(self) -> int:
            next(overtaking, lambda: None)()
            return super().__call__()

    slow = ExternalFence(RedisFence(redis.Redis.from_url(redis_server.fence_url), now=Overtaken()))
    call = IncomingCall("x", "b", "bank.pay", Kind.TCC, TRY)
    states: list[EffectState] = []

    def pay(effect: Effect, try_result: bytes) -> bytes:
        states.append(effect.state)
        return b"found"

    assert run_call(slow, call, pay) == Ok(b"found")
    assert bank.states == [(TRY, EffectState.NOTHING)]
    assert states == [EffectState.UNKNOWN]
    bank.store.close()


def test_external_fence_runs_cancel_when_intent_exists(bank: RemoteApi) -> None:
    bank.crash("try")
    bank.crash("cancel")

    assert [bank.run("cancel"), bank.run("cancel")] == [Ok(), Ok()]
    assert bank.states[1:] == [(CANCEL, EffectState.UNKNOWN), (CANCEL, EffectState.UNKNOWN)]
    assert bank.run("try") == Refused(
        "ALREADY_CANCELLED: the fence refused try: the branch is already cancelled"
    )


def test_external_fence_passes_try_result_to_cancel(bank: RemoteApi) -> None:
    bank.run("try", lambda effect: b"payment 7")
    bank.run("cancel")

    assert bank.states[-1] == (CANCEL, EffectState.DONE)
    assert bank.try_results[-1] == b"payment 7"


def test_external_fence_skips_cancel_without_intent(bank: RemoteApi) -> None:
    assert bank.run("cancel") == Ok()
    assert bank.states == []


def test_external_fence_stores_refusal_as_no_effect(bank: RemoteApi) -> None:
    def refuse(effect: Effect) -> bytes:
        raise Refuse("no money")

    assert [bank.run("try", refuse), bank.run("try")] == [Refused("no money")] * 2
    assert bank.run("cancel") == Ok()
    assert bank.states == [(TRY, EffectState.NOTHING)]


@pytest.mark.parametrize("retry_ends", [False, True])
def test_external_fence_cancels_the_charge_of_a_retry_after_a_slow_refusal(
    bank: RemoteApi, retry_ends: bool
) -> None:
    def refuse_slowly(effect: Effect) -> bytes:
        if retry_ends:
            bank.run("try", lambda effect: PENDING)
        else:
            bank.crash("try")
        raise Refuse("no money")

    # The coordinator would send no Cancel after the refusal of its first call.
    assert [bank.run("try", refuse_slowly), bank.run("try")] == [Pending(), Refused("no money")]
    assert bank.run("cancel") == Ok()
    assert bank.states[-1] == (CANCEL, EffectState.UNKNOWN)


@pytest.mark.parametrize("end", [Ok(b"charge"), Refused("no money")])
def test_external_fence_leaves_a_pivot_to_the_retry_of_a_slow_refusal(
    bank: RemoteApi, end: Ok | Refused
) -> None:
    def refuse_slowly(effect: Effect) -> bytes:
        bank.crash("try", no_cancel=True)
        raise Refuse("no money")

    def check(effect: Effect) -> bytes:
        if isinstance(end, Refused):
            raise Refuse(end.reason)
        return end.result

    assert bank.run("try", refuse_slowly, no_cancel=True) == Pending()
    assert bank.run("try", check, no_cancel=True) == end
    assert bank.try_results == [b""] * 3


def test_external_fence_cancels_a_try_that_refuses_after_its_deadline(
    bank: RemoteApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse_after_timeout(effect: Effect) -> bytes:
        monkeypatch.setattr(_external, "time", SimpleNamespace(monotonic=lambda: effect.deadline))
        raise Refuse("no answer")

    assert bank.run("try", refuse_after_timeout) == Pending()
    monkeypatch.undo()

    assert [bank.run("try"), bank.run("cancel")] == [Refused("no answer"), Ok()]
    assert bank.states[-1] == (CANCEL, EffectState.UNKNOWN)


def test_external_fence_keeps_the_first_provisional_result(bank: RemoteApi) -> None:
    returned = [PENDING, Pending(b"page"), Pending(b"other"), PENDING, b""]

    answers = [bank.run("try", lambda effect: result) for result in returned]  # noqa: B023
    bank.run("cancel")

    assert answers == [Pending(), *[Pending(b"page")] * 3, Ok(b"page")]
    assert bank.try_results == [b"", b"", *[b"page"] * 4]


def test_external_fence_answers_a_stale_poll_from_its_row(bank: RemoteApi) -> None:
    def overtaken(effect: Effect) -> Pending[bytes]:
        bank.run("try", lambda effect: b"paid")
        return Pending(b"page")

    assert bank.run("try", overtaken) == Ok(b"paid")


def test_external_fence_reports_unknown_state_after_exception(bank: RemoteApi) -> None:
    def time_out(effect: Effect) -> bytes:
        raise TimeoutError

    with pytest.raises(TimeoutError):
        bank.run("try", time_out)
    bank.run("cancel")

    assert bank.states == [(TRY, EffectState.NOTHING), (CANCEL, EffectState.UNKNOWN)]


def test_external_fence_runs_pending_handler_at_each_call(bank: RemoteApi) -> None:
    answers = [bank.run("try", lambda effect: PENDING) for _ in range(2)]

    assert answers == [Pending(), Pending()]
    assert bank.run("try", lambda effect: b"paid by now") == Ok(b"paid by now")
    assert bank.states == [
        (TRY, EffectState.NOTHING),
        (TRY, EffectState.UNKNOWN),
        (TRY, EffectState.UNKNOWN),
    ]


def test_external_fence_passes_try_result_to_retried_confirm(bank: RemoteApi) -> None:
    bank.run("try", lambda effect: b"payment 7")
    bank.crash("confirm")
    bank.run("confirm")

    assert bank.states[1:] == [(CONFIRM, EffectState.DONE), (CONFIRM, EffectState.UNKNOWN)]
    assert bank.try_results[-1] == b"payment 7"


def test_external_fence_rejects_late_retry_of_unknown_try(bank: RemoteApi) -> None:
    bank.crash("try", not_after_us=bank.store.clock.us)
    not_after_us, bank.store.clock.us = bank.store.clock.us, bank.store.clock.us + 1

    with pytest.raises(TryTooLate):
        bank.run("try", not_after_us=not_after_us)
    assert bank.states == [(TRY, EffectState.NOTHING)]


def test_external_fence_logs_effect_of_try_that_ends_after_cancel(
    bank: RemoteApi, caplog: pytest.LogCaptureFixture
) -> None:
    def overtaken(effect: Effect) -> bytes:
        assert bank.run("cancel") == Ok()
        return b"done all the same"

    answer = bank.run("try", overtaken)

    assert isinstance(answer, Refused)
    assert answer.reason.startswith("ALREADY_CANCELLED")
    assert "had an effect that may not be undone" in caplog.text
    assert bank.store.status() == "CANCELLED"


def test_external_fence_late_try_does_not_complete_running_cancel(bank: RemoteApi) -> None:
    def overtaken(effect: Effect) -> bytes:
        bank.crash("cancel")
        return b"done"

    assert isinstance(bank.run("try", overtaken), Refused)
    assert bank.store.status() == "CANCEL_PENDING"
    assert bank.run("cancel") == Ok()


def test_external_fence_completes_pending_try(bank: RemoteApi) -> None:
    bank.run("try", lambda effect: PENDING)

    assert run_effect(bank.fence, "x", "b", TRY, lambda handle: b"payment 7") == Ok(b"payment 7")
    assert bank.run("try") == Ok(b"payment 7")
    assert bank.states == [(TRY, EffectState.NOTHING)]


def test_external_fence_keeps_unknown_state_after_refused_cancel(bank: RemoteApi) -> None:
    def refuse(effect: Effect) -> bytes:
        raise Refuse("the bank is closed")

    bank.crash("try")

    assert bank.run("cancel", refuse) == Refused("the bank is closed")
    assert bank.run("cancel") == Ok()
    assert bank.states[1:] == [(CANCEL, EffectState.UNKNOWN), (CANCEL, EffectState.UNKNOWN)]


def test_external_fence_passes_result_of_try_to_each_attempt(bank: RemoteApi) -> None:
    bank.run("try", lambda effect: b"payment 7")
    bank.crash("confirm")
    bank.run("confirm")

    assert bank.try_results[1:] == [b"payment 7"] * 2


def test_external_fence_retries_refused_delivery_only(bank: RemoteApi) -> None:
    def refuse(effect: Effect) -> bytes:
        raise Refuse("mailbox full")

    assert bank.run("deliver", refuse, kind=Kind.MESSAGE) == Refused("mailbox full")
    assert [bank.run("deliver", kind=Kind.MESSAGE) for _ in range(2)] == [Ok(), Ok()]
    assert bank.states == [(DELIVER, EffectState.NOTHING), (DELIVER, EffectState.UNKNOWN)]


async def test_async_external_fence_reports_same_states(tmp_path: Path) -> None:
    engine = async_sqlite_engine(tmp_path / "bank.db", poolclass=NullPool)
    inner = AsyncSqlAlchemyFence(engine)
    await inner.create_tables()
    fence = ExternalFence(inner)
    states: list[EffectState] = []

    async def pay(effect: Effect, try_result: bytes) -> bytes:
        states.append(effect.state)
        await asyncio.sleep(0)
        if effect.state is EffectState.NOTHING:
            raise TimeoutError
        return b"paid"

    call = IncomingCall("x", "b", "bank.pay", Kind.TCC, TRY)
    with pytest.raises(TimeoutError):
        await run_call_async(fence, call, pay)
    assert [await run_call_async(fence, call, pay) for _ in range(2)] == [Ok(b"paid"), Ok(b"paid")]
    assert states == [EffectState.NOTHING, EffectState.UNKNOWN]
    await engine.dispose()

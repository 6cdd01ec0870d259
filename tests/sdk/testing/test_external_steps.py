"""A payment as one external step, in the test environment and in the conformance suite."""

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator, Iterator
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trypact
from sqlalchemy import Connection, NullPool
from trypact import Call, Pending, Reserved, errors, message, saga, tcc
from trypact._call import IncomingCall, Ok
from trypact._enums import Kind, Operation
from trypact._shared.testing.conformance import ActionUnderTest
from trypact.fence import (
    AsyncSqlAlchemyFence,
    Effect,
    ExternalFence,
    SqlAlchemyFence,
    async_sqlite_engine,
    sqlite_engine,
)
from trypact.testing import Environment, NotConformant, assert_atomic, conformance
from trypact.testing._conformance import RestartableParticipant
from trypact.testing._probes import read
from trypact_coordinator.testing.conformance import run_cases
from trypact_coordinator.testing.conformance.case_run import CaseRun, Failed
from trypact_coordinator.testing.conformance.cases import CASES
from trypact_coordinator.testing.conformance.external_steps import repeated_poll
from trypact_coordinator.testing.conformance.target import LocalTarget, RemoteTarget

from tests.support.calls import answer_async, answer_one

WAIVED = ["external-effects", "refused-payload", "restart", "decline"]
DAY_S = 24 * 3600


class Shop:
    """A participant with a payment step, and the state of its provider."""

    def __init__(self, folder: Path) -> None:
        self.engine = sqlite_engine(folder / "shop.db")
        self.rows = SqlAlchemyFence(self.engine)
        self.rows.create_tables()
        self.participant = trypact.Participant("shop", fence=ExternalFence(self.rows))
        self.participant.saga("pay")(self)
        self.client = trypact.SyncClient("127.0.0.1:1")
        self.bug = ""
        # The status of each payment by its xid.
        self.payments: dict[str, str] = {}
        self.pages = 0
        self.causes: list[str] = []
        self.keys: list[str] = []
        self.derived_ids: set[str] = set()
        self.connections_held = 0
        self.lock = threading.Lock()

    def try_(self, call: Call[Any], effect: Effect) -> Pending[str] | None:
        self.keys.append(effect.branch)
        self.derived_ids.add(call.derived_id("charge"))
        self.connections_held = max(self.connections_held, self.engine.pool.checkedout())
        with self.lock:
            status = self.payments.setdefault(call.xid, "paid" if call.request else "open")
            self.pages += status == "open" and call.try_result() is None
        if self.bug == "charges at each poll":
            self.payments[f"{call.xid} {len(self.payments)}"] = "paid"
        if status == "transferring":
            self.client.extend(call.xid, 14 * DAY_S)
        if status == "closed":
            raise trypact.Refuse("payment_closed")
        return None if status == "paid" else Pending(f"page {self.pages}")

    def cancel(self, call: Call[Any], effect: Effect) -> None:
        self.causes.append(call.cause)
        with self.lock:
            if call.xid in self.payments or self.bug != "accepts not found":
                self.payments[call.xid] = "closed"

    def pay(self, xid: str) -> None:
        self.payments[xid] = "paid"

    def kept(self) -> int:
        return list(self.payments.values()).count("paid")


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    shop = Shop(tmp_path)
    yield shop
    shop.client.close()
    shop.engine.dispose()


@pytest.fixture
def desk(shop: Shop) -> trypact.Participant:
    """A participant with an ordinary fence."""
    desk = trypact.Participant("desk", fence=shop.rows)

    @desk.tcc("hold")
    class Hold:
        def try_(self, call: Call[Any], connection: Connection) -> object:
            return Pending("ticket 7") if call.request else Reserved(None, expires_in=3600)

        def confirm(self, call: Call[Any], connection: Connection) -> None:
            shop.causes.append(f"confirmed {call.try_result()}")

        def cancel(self, call: Call[Any], connection: Connection) -> None:
            shop.causes.append(f"{call.cause} {call.try_result()}")

    @desk.message("approve")
    def approve(call: Call[Any], connection: Connection) -> object:
        return Pending("ignored")

    return desk


@pytest.fixture
async def env(shop: Shop, desk: trypact.Participant) -> AsyncIterator[Environment]:
    async with Environment([shop.participant, desk]) as env:
        yield env


async def order(env: Environment, *branches: trypact.Branch) -> trypact.Outcome:
    branches = branches or (saga("shop.pay"),)
    return await env.execute("order", branches, xid="x", timeout=1800, wait_until="pending")


async def test_environments_give_one_order_different_keys(tmp_path: Path) -> None:
    keys, derived_ids = [], set()
    for name in ("first", "second"):
        (tmp_path / name).mkdir()
        shop = Shop(tmp_path / name)
        async with Environment([shop.participant]) as env:
            await order(env)
        keys += shop.keys
        derived_ids |= shop.derived_ids
        shop.client.close()
        shop.engine.dispose()

    assert [key[10:] for key in keys] == ["/x/pay"] * 2
    assert keys[0] != keys[1]
    assert len(derived_ids) == 2


def test_derived_id_without_a_key_prefix_is_that_of_earlier_releases() -> None:
    call = Call("x", "pay", "shop.pay", trypact.Kind.SAGA, trypact.Operation.TRY, None)

    assert call.derived_id("charge") == "0cd6285b-e2fc-4b1d-bbf0-f074d745b955"


@pytest.mark.parametrize("webhook", ["pay", "shop.pay", "lost"])
async def test_external_try_finds_the_payment_on_its_first_page(
    env: Environment, shop: Shop, webhook: str
) -> None:
    assert (await order(env)).result("pay") == "page 1"
    await env.advance(minutes=20)
    shop.pay("x")
    if webhook == "lost":
        await env.advance(minutes=10)
    else:
        await env.wake("x", webhook)
        await env.advance(seconds=1.5)

    outcome = await env.get("x")
    assert (outcome.confirmed, outcome.result("pay"), outcome.deadline) == (True, "page 1", None)
    assert (shop.pages, shop.connections_held) == (1, 0)
    assert 'returned PENDING "page 1"' in env.timeline("x")
    await assert_atomic(env)


async def test_wake_succeeds_for_an_unknown_order_but_not_for_a_typo(env: Environment) -> None:
    await env.wake("x", "pay")
    await order(env)

    with pytest.raises(errors.UnknownBranch):
        await env.wake("x", "play")


@pytest.mark.parametrize("cause", ["expired", "withdrawn", "refused"])
async def test_cancel_receives_its_cause(env: Environment, shop: Shop, cause: str) -> None:
    await order(env)
    if cause == "withdrawn":
        await env.cancel("x")
    if cause == "refused":
        shop.payments["x"] = "closed"
    await assert_atomic(env)

    assert shop.causes == [cause]


async def test_try_extends_its_own_order(env: Environment, shop: Shop) -> None:
    deadline = (await order(env)).deadline
    shop.payments["x"] = "transferring"
    await env.advance(days=2)

    assert deadline
    assert (await env.get("x")).deadline == deadline + timedelta(days=14, minutes=-30)
    assert (await env.extend("x", 20 * DAY_S)).deadline == deadline + timedelta(20, -1800)


async def test_extend_fails_beyond_a_reservation_and_after_a_cancel(env: Environment) -> None:
    await order(env, tcc("desk.hold"), saga("shop.pay", after=["hold"]))

    with pytest.raises(errors.NotExtendable):
        await env.extend("x", DAY_S)
    with pytest.raises(errors.InvalidRequest, match="timeout"):
        await env.extend("x", 31 * DAY_S)
    await env.cancel("x")
    with pytest.raises(errors.AlreadyCancelled):
        await env.extend("x", 2000)


def test_sync_client_wakes_and_extends(shop: Shop) -> None:
    with Environment([shop.participant]) as env:
        shop.client.execute("order", [saga("shop.pay")], xid="x", wait_until="pending")
        shop.client.extend("x", DAY_S)
        env.advance(hours=10)
        shop.pay("x")
        shop.client.wake("x", "pay")
        env.advance(seconds=1.5)

        assert shop.client.get("x").confirmed


@pytest.mark.parametrize("ending", ["confirmed", "withdrawn"])
async def test_ordinary_try_keeps_its_provisional_result(
    env: Environment, shop: Shop, desk: trypact.Participant, ending: str
) -> None:
    assert (await order(env, tcc("desk.hold", {"asks": 1}))).result("hold") == "ticket 7"
    if ending == "confirmed":
        await desk.completer(env).complete("x", "hold", "try")
        assert (await env.get("x")).result("hold") == "ticket 7"
    else:
        await env.cancel("x")
    await assert_atomic(env)

    assert shop.causes == [f"{ending} ticket 7"]


# ---------------------------------------------------------------- repeated and late completions


@pytest.mark.parametrize("answer", [{"ok": 7}, {"refused": "no"}])
async def test_repeated_completion_reports_the_stored_answer(
    env: Environment, shop: Shop, desk: trypact.Participant, answer: dict[str, Any]
) -> None:
    await order(env, tcc("desk.hold", {"asks": 1}))
    with shop.engine.begin() as connection:
        shop.rows.complete(connection, "x", "hold", "try", **answer)
    env.faults("desk.hold", "try").then_fail()

    with pytest.raises(errors.AlreadyCompleted):
        await desk.completer(env).complete("x", "hold", "try", 8)

    outcome = await env.wait("x")
    assert (outcome.result("hold"), outcome.reason) == (answer.get("ok"), answer.get("refused", ""))


@pytest.mark.parametrize(
    ("operation", "ending", "error"),
    [
        ("try", "completed", errors.AlreadyCompleted),
        ("try", "cancelled", errors.CancelledBeforeCompletion),
        ("try", "open", errors.CompletionTooEarly),
        ("try", "unknown", errors.CompletionTooEarly),
        ("deliver", "completed", errors.AlreadyCompleted),
        ("deliver", "open", errors.CompletionTooEarly),
    ],
)
async def test_completion_without_a_row_is_too_early_only_while_it_may_become_pending(
    env: Environment, shop: Shop, desk: trypact.Participant, operation: str, ending: str, error: Any
) -> None:
    branch = tcc("desk.hold", {"asks": 1}) if operation == "try" else message("desk.approve")
    key = ("x", branch.action.removeprefix("desk."), operation)
    if ending != "unknown":
        await order(env, branch)
        await env.advance(seconds=1)
    if ending == "completed":
        await desk.completer(env).complete(*key)
    if ending == "cancelled":
        await env.cancel("x")
    await env.advance(seconds=1)
    with shop.engine.begin() as connection:
        connection.exec_driver_sql("DELETE FROM trypact_fence")

    with pytest.raises(error):
        await desk.completer(env).complete(*key)


# ---------------------------------------------------------------- the deadline of a handler


def call_with(operation: Operation, remaining_s: float, **fields: Any) -> IncomingCall:
    """Return a call whose timeout of 1,000 s has this much left."""
    call = IncomingCall("x", "b", "bank.pay", Kind.SAGA, operation, timeout_ms=1_000_000)
    return call._replace(remaining_s=remaining_s, **fields)


@pytest.mark.parametrize("no_cancel", [False, True])
def test_effect_limits_only_requests_that_a_cancel_can_overtake(
    shop: Shop, no_cancel: bool
) -> None:
    bank = trypact.Participant("bank", fence=ExternalFence(shop.rows))
    timeouts = []

    @bank.saga("pay")
    class Pay:
        def try_(self, call: Call[Any], effect: Effect) -> None:
            timeouts.extend([effect.timeout(4), round(effect.timeout(5000), -2)])

        cancel = try_

    answer_one(bank, call_with(Operation.TRY, 800, no_cancel=no_cancel))
    answer_one(bank, call_with(Operation.CANCEL, 0))

    assert timeouts == [4, 5000 if no_cancel else 700, 4, 5000]


async def test_async_external_try_is_cancelled_at_its_deadline(tmp_path: Path) -> None:
    engine = async_sqlite_engine(tmp_path / "bank.db", poolclass=NullPool)
    rows = AsyncSqlAlchemyFence(engine)
    await rows.create_tables()
    bank = trypact.Participant("bank", fence=ExternalFence(rows))
    ran = []

    @bank.saga("pay")
    class Pay:
        async def try_(self, call: Call[Any], effect: Effect) -> None:
            ran.append("try")
            await asyncio.Event().wait()

        async def cancel(self, call: Call[Any], effect: Effect) -> None:
            ran.append(effect.state)

    # The first call has no time left. One of the later calls has time, even on a busy machine.
    for left_s in (0, 0.05, 1, 10):
        with pytest.raises(TimeoutError, match="used up the call's timeout"):
            await answer_async(bank, call_with(Operation.TRY, 100 + left_s))
        if ran:
            break

    assert left_s > 0
    assert await answer_async(bank, call_with(Operation.CANCEL, 0)) == Ok()
    assert ran == ["try", "unknown"]
    await engine.dispose()


# ---------------------------------------------------------------- conformance


@pytest.mark.long
async def test_conformance_passes_a_payment_page(shop: Shop) -> None:
    report = await conformance(shop.participant, approve=shop.pay, probe=shop.kept, waive=WAIVED)

    passed = {each.name for each in report.results if each.status == "passed"}
    assert {"try-and-cancel", "late-effect", "repeated-poll"} <= passed


@pytest.mark.long
async def test_conformance_fails_a_poll_that_has_an_effect(shop: Shop) -> None:
    shop.bug = "charges at each poll"
    target = LocalTarget(RestartableParticipant(lambda: shop.participant))
    subject = ActionUnderTest("shop.pay", Kind.SAGA, lambda _: b"", probe=partial(read, shop.kept))

    with pytest.raises(Failed, match="A poll had an effect of its own"):
        await repeated_poll(CaseRun(target, subject))
    await target.close()


@pytest.mark.long
async def test_conformance_asks_for_a_way_to_approve_a_payment_page(shop: Shop) -> None:
    with pytest.raises(NotConformant, match="supply a way to approve it"):
        await conformance(shop.participant, request_timeout=0.01)


@pytest.mark.long
@pytest.mark.parametrize("bug", ["", "accepts not found"])
async def test_conformance_fails_a_cancel_that_accepts_not_found(shop: Shop, bug: str) -> None:
    shop.bug = bug
    cases = [case for case in CASES if case.name in ("atomicity", "late-effect")]
    probe = partial(read, shop.kept)
    subject = ActionUnderTest("shop.pay", Kind.SAGA, lambda _: b'"saved card"', probe=probe)
    async with contextlib.AsyncExitStack() as stack:
        target = RemoteTarget((await stack.enter_async_context(shop.participant.serve())).endpoint)
        stack.push_async_callback(target.close)
        report = await run_cases(target, subject, cases)

    assert report.results[1].status == ("failed" if bug else "passed")
    assert ("must not accept 'not found'" in str(report)) == bool(bug)

"""Coordinator with a memory journal and scripted answers."""

import asyncio
from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace
from trypact_coordinator.core.errors import (
    AlreadyCancelled,
    AlreadyConfirmed,
    BranchConflict,
    InvalidArgument,
    JournalUnavailable,
    Overloaded,
    OwnershipLost,
    RecordRejected,
    ShuttingDown,
    TryUnsettled,
    UnknownAction,
    UnknownParticipant,
    UnknownTransaction,
    XidConflict,
)
from trypact_coordinator.core.events import (
    CommitRequested,
    DecideCommand,
    Ok,
    PauseCommand,
    Pending,
    Refused,
    ResumeCommand,
    RetryCommand,
    SkipCommand,
    Unknown,
)
from trypact_coordinator.core.policy import Policy
from trypact_coordinator.core.sentences import cancel_reason
from trypact_coordinator.core.transaction import (
    BranchSpec,
    BranchState,
    Decision,
    Kind,
    Operation,
    State,
    Transaction,
)
from trypact_coordinator.ports import Instance
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil

from tests.coordinator.runtime.scripted import SECOND
from tests.coordinator.runtime.shop import (
    COUPON,
    SETTINGS,
    STOCK,
    ScriptedCoordinator,
    memory_is_empty,
    spec_of,
    turns_until,
)
from tests.support.waiting import SECONDS_MAX

SMS = BranchSpec("sms", Kind.NOTICE, "notification.send", b"{}")


@pytest.fixture
async def shop() -> AsyncIterator[ScriptedCoordinator]:
    shop = ScriptedCoordinator()
    await shop.open()
    yield shop
    await shop.coordinator.stop(grace_ms=0)


async def test_execute_returns_when_every_branch_is_settled(shop: ScriptedCoordinator) -> None:
    run = shop.execute("x", STOCK, COUPON)
    await shop.answer(Ok(b"1"), calls=2)
    await shop.answer(Ok(), calls=2)
    tx = await run
    assert tx.state is State.CONFIRMED
    assert [b.result for b in tx.branches] == [b"1", b"1"]
    assert shop.sent() == [
        ("stock", "TRY"),
        ("coupon", "TRY"),
        ("stock", "CONFIRM"),
        ("coupon", "CONFIRM"),
    ]


async def test_calls_have_the_timeout_of_their_action(shop: ScriptedCoordinator) -> None:
    def timeouts() -> list[int]:
        return [call.timeout_ms for call in shop.transport.sent]

    bank = Instance("bank", "1", "bank:1", (("pay", (Kind.TCC,)),), 0)
    await shop.coordinator.registry.register(replace(bank, call_timeouts_ms=(("pay", 30_000),)))
    run = shop.execute("x", STOCK, BranchSpec("money", Kind.TCC, "bank.pay"))
    await shop.answer(Ok(), calls=2)
    await turns_until(lambda: len(shop.transport.sent) == 4)
    assert timeouts() == [5_000, 30_000, 5_000, 30_000]
    # The next calls of an open transaction have the timeout that is registered now.
    await shop.coordinator.registry.register(bank)
    await shop.answer(Ok())
    await shop.answer(Unknown("no answer"))
    await turns_until(lambda: shop.transport.unanswered == 0)
    await shop.coordinator.operators.run_command("x", RetryCommand("ops", "repaired"))
    await turns_until(lambda: len(shop.transport.sent) == 5)
    assert timeouts()[4] == 5_000
    await shop.answer(Ok())
    assert (await run).state is State.CONFIRMED


async def test_try_is_sent_after_begin_record_is_durable(shop: ScriptedCoordinator) -> None:
    shop.journal.gate.clear()
    run = shop.execute("x", STOCK)
    await shop.journal.called.wait()
    assert shop.sent() == []
    assert (await shop.coordinator.initiators.decision("other", cancel_if_unknown=False))[
        0
    ] is Decision.UNKNOWN
    shop.journal.gate.set()
    await shop.answer(Ok(), calls=2)
    assert (await run).state is State.CONFIRMED


async def test_no_reply_or_call_leaves_before_decision_is_durable(
    shop: ScriptedCoordinator,
) -> None:
    run = shop.execute("x", STOCK, until=WaitUntil.DECIDED)
    await turns_until(lambda: shop.transport.unanswered == 1)
    shop.journal.gate.clear()
    shop.journal.called.clear()
    await shop.answer(Ok())
    await shop.journal.called.wait()
    assert shop.sent() == [("stock", "TRY")]
    assert not run.done()
    assert (await shop.coordinator.initiators.get("x")).decision is Decision.UNDECIDED
    shop.journal.gate.set()
    assert (await run).decision is Decision.CONFIRM
    await shop.answer(Ok())


async def test_refused_try_cancels_transaction_and_names_branch(shop: ScriptedCoordinator) -> None:
    run = shop.execute("x", STOCK, COUPON)
    await shop.answer(Ok())
    await shop.answer(Refused("used already"))
    await shop.answer(Ok())
    tx = await run
    assert tx.state is State.CANCELLED
    assert (tx.refused_branch_id, cancel_reason(tx)) == ("coupon", "used already")
    assert shop.sent()[-1] == ("stock", "CANCEL")


async def test_registration_warns_when_open_branches_need_a_removed_action(
    shop: ScriptedCoordinator,
) -> None:
    register = shop.coordinator.registry.register
    old = Instance("inventory", "1", "inventory:1", (("reserve", (Kind.TCC,)),), 0)
    new = Instance("inventory", "1", "inventory:1", (("reserve", (Kind.SAGA,)),), 0)
    unused = await register(new)
    await register(old)
    run = shop.execute("x", STOCK)
    await turns_until(lambda: shop.transport.unanswered == 1)

    needed, same = await register(new), await register(new)

    assert (unused, same) == ("", "")
    assert needed.startswith(
        "1 does not serve actions of open branches: 1 of inventory.reserve (tcc)."
    )
    await register(old)
    await shop.answer(Ok(), calls=2)
    assert (await run).state is State.CONFIRMED


async def test_repeated_execute_joins_existing_transaction(shop: ScriptedCoordinator) -> None:
    async def ask() -> State:
        spec = spec_of("x", STOCK)
        return (await shop.coordinator.initiators.execute(spec, (STOCK,), WaitUntil.SETTLED)).state

    first, second = asyncio.create_task(ask()), asyncio.create_task(ask())
    await shop.answer(Ok(), calls=2)
    assert await first is State.CONFIRMED
    assert await second is State.CONFIRMED
    assert await ask() is State.CONFIRMED
    assert len(shop.transport.sent) == 2


async def test_execute_with_other_content_raises_xid_conflict(shop: ScriptedCoordinator) -> None:
    run = shop.execute("x", STOCK)
    await turns_until(lambda: shop.transport.unanswered == 1)
    with pytest.raises(XidConflict):
        await shop.coordinator.initiators.execute(
            spec_of("x", COUPON), (COUPON,), WaitUntil.SETTLED
        )
    await shop.answer(Ok(), calls=2)
    await run
    with pytest.raises(XidConflict):
        await shop.coordinator.initiators.execute(
            spec_of("x", COUPON), (COUPON,), WaitUntil.SETTLED
        )


async def test_execute_with_another_timeout_conflicts_only_with_other_content(
    shop: ScriptedCoordinator,
) -> None:
    def repeat(branch: BranchSpec) -> asyncio.Task[Transaction]:
        spec = spec_of("x", branch, timeout_ms=4_321)
        return asyncio.create_task(
            shop.coordinator.initiators.execute(spec, (branch,), WaitUntil.SETTLED)
        )

    first, second = shop.execute("x", STOCK), repeat(STOCK)
    with pytest.raises(XidConflict, match=r"x \(trying\)"):
        await repeat(COUPON)
    await shop.answer(Ok(), calls=2)

    assert await second == await first
    assert (await repeat(STOCK)).spec == (await first).spec
    with pytest.raises(XidConflict, match=r"x \(confirmed\)"):
        await repeat(COUPON)


async def test_xid_may_be_prefix_of_another_xid(shop: ScriptedCoordinator) -> None:
    runs = [shop.execute(xid, STOCK) for xid in ("x", "x1")]
    await shop.answer(Ok(), calls=4)
    assert [(await run).xid for run in runs] == ["x", "x1"]


@pytest.mark.parametrize(
    ("branch", "error"),
    [
        (BranchSpec("b", Kind.TCC, "ghost.act"), UnknownParticipant),
        (BranchSpec("b", Kind.TCC, "inventory.reserv"), UnknownAction),
    ],
)
async def test_execute_rejects_unregistered_action(
    shop: ScriptedCoordinator, branch: BranchSpec, error: type[Exception]
) -> None:
    with pytest.raises(error):
        await shop.coordinator.initiators.execute(
            spec_of("x", branch), (branch,), WaitUntil.SETTLED
        )
    assert (await shop.coordinator.initiators.decision("x", cancel_if_unknown=False))[
        0
    ] is Decision.UNKNOWN


async def test_active_bytes_limit_rejects_only_new_transactions_until_bytes_are_released() -> None:
    shop = ScriptedCoordinator(RuntimeSettings(active_bytes_max=3 << 20))
    await shop.open()
    large = replace(STOCK, payload=b" " * (256 << 10))
    runs = [shop.execute(f"x{n}", large) for n in range(12)]
    await turns_until(lambda: shop.transport.unanswered == 12)

    with pytest.raises(Overloaded, match="payloads of the active transactions exceed 3 MiB"):
        await shop.execute("new", STOCK)
    joined = shop.execute("x0", large)
    await shop.answer(Refused("sold out"), calls=12)
    settled = await asyncio.gather(*runs, joined)
    assert {tx.state for tx in settled} == {State.CANCELLED}
    await memory_is_empty(shop)
    assert shop.coordinator._load.active_bytes == 0
    accepted = shop.execute("new", STOCK)
    await shop.answer(Refused("sold out"))
    assert (await accepted).state is State.CANCELLED
    await shop.coordinator.stop(grace_ms=0)


async def test_active_transaction_limit_rejects_only_new_transactions(
    shop: ScriptedCoordinator,
) -> None:
    runs = [shop.execute(f"x{n}", STOCK) for n in range(3)]
    await turns_until(lambda: shop.transport.unanswered == 3)
    with pytest.raises(Overloaded):
        await shop.coordinator.initiators.execute(spec_of("x3", STOCK), (STOCK,), WaitUntil.SETTLED)
    again = shop.execute("x0", STOCK)
    await shop.answer(Ok(), calls=6)
    await asyncio.gather(*runs, again)
    await memory_is_empty(shop)
    last = shop.execute("x3", STOCK)
    await shop.answer(Ok(), calls=2)
    assert (await last).state is State.CONFIRMED


async def test_first_try_starts_interactive_transaction(shop: ScriptedCoordinator) -> None:
    spec = spec_of("x", interactive=True)
    trying = asyncio.create_task(shop.coordinator.initiators.try_branch("x", spec, STOCK))
    await shop.answer(Ok(b"7"))
    assert (await trying).branch.result == b"7"
    committing = asyncio.create_task(
        shop.coordinator.initiators.commit(
            "x", CommitRequested((SMS,), ("stock",)), WaitUntil.SETTLED
        )
    )
    await shop.answer(Ok(), calls=2)
    assert (await committing).state is State.CONFIRMED
    assert {id_ for id_, _ in shop.sent()} == {"stock", "sms"}
    with pytest.raises(AlreadyConfirmed):
        await shop.coordinator.initiators.rollback("x", "", (), WaitUntil.SETTLED)
    with pytest.raises(XidConflict):
        await shop.coordinator.initiators.try_branch("x", None, COUPON)


async def test_repeated_try_returns_first_result(shop: ScriptedCoordinator) -> None:
    spec = spec_of("x", interactive=True)
    trying = asyncio.create_task(shop.coordinator.initiators.try_branch("x", spec, STOCK))
    await shop.answer(Ok(b"7"))
    await trying
    assert (await shop.coordinator.initiators.try_branch("x", spec, STOCK)).branch.result == b"7"
    assert len(shop.transport.sent) == 1
    other = BranchSpec("stock", Kind.TCC, "coupon.use")
    with pytest.raises(BranchConflict):
        await shop.coordinator.initiators.try_branch("x", None, other)


async def test_begin_joins_only_a_transaction_with_the_same_content(
    shop: ScriptedCoordinator,
) -> None:
    first = await shop.coordinator.initiators.begin(spec_of("x", interactive=True))
    assert (
        await shop.coordinator.initiators.begin(spec_of("x", interactive=True, timeout_ms=5_000))
        == first
    )
    with pytest.raises(XidConflict):
        await shop.coordinator.initiators.execute(spec_of("x", STOCK), (STOCK,), WaitUntil.SETTLED)
    await shop.coordinator.initiators.rollback("x", "done", (), WaitUntil.SETTLED)


async def test_commit_raises_try_unsettled(shop: ScriptedCoordinator) -> None:
    spec = spec_of("x", interactive=True)
    trying = asyncio.create_task(shop.coordinator.initiators.try_branch("x", spec, STOCK))
    await turns_until(lambda: shop.transport.unanswered == 1)
    with pytest.raises(TryUnsettled):
        await shop.coordinator.initiators.commit(
            "x", CommitRequested((), ("stock",)), WaitUntil.DECIDED
        )
    rolling = asyncio.create_task(
        shop.coordinator.initiators.rollback("x", "changed my mind", (), WaitUntil.SETTLED)
    )
    await shop.coordinator.initiators.wait("x", WaitUntil.DECIDED)
    await shop.answer(Ok())
    with pytest.raises(AlreadyCancelled):
        await trying
    await shop.answer(Ok())
    assert (await rolling).state is State.CANCELLED
    with pytest.raises(AlreadyCancelled):
        await shop.coordinator.initiators.commit(
            "x", CommitRequested((), ("stock",)), WaitUntil.DECIDED
        )


async def test_unknown_xid_cancelled_by_decision_rejects_later_execute(
    shop: ScriptedCoordinator,
) -> None:
    assert await shop.coordinator.initiators.decision("x", cancel_if_unknown=False) == (
        Decision.UNKNOWN,
        False,
        False,
    )
    decided = await shop.coordinator.initiators.decision("x", cancel_if_unknown=True)
    assert decided.decision is Decision.CANCEL
    with pytest.raises(AlreadyCancelled, match="before it was started"):
        await shop.coordinator.initiators.execute(spec_of("x", STOCK), (STOCK,), WaitUntil.SETTLED)
    assert await shop.coordinator.initiators.decision("x", cancel_if_unknown=False) == (
        Decision.CANCEL,
        True,
        True,
    )


async def test_report_completes_pending_try(shop: ScriptedCoordinator) -> None:
    run = shop.execute("x", STOCK)
    await shop.answer(Pending())
    report = shop.coordinator.initiators.report
    _, accepted = await report("x", "stock", Operation.TRY, Ok(b"late"))
    assert accepted
    await shop.answer(Ok())
    assert (await run).branches[0].result == b"late"
    assert await report("x", "stock", Operation.TRY, Refused("no")) == (Decision.CONFIRM, False)


async def test_operator_can_decide_and_skip_but_not_reverse(shop: ScriptedCoordinator) -> None:
    run = shop.execute("x", STOCK)
    await shop.answer(Pending())
    with pytest.raises(TryUnsettled):
        await shop.coordinator.operators.run_command(
            "x", DecideCommand("ann", "why", Decision.CONFIRM, ("stock",))
        )
    await shop.coordinator.operators.run_command(
        "x", DecideCommand("ann", "stuck for hours", Decision.CANCEL)
    )
    with pytest.raises(AlreadyCancelled):
        await shop.coordinator.operators.run_command(
            "x", DecideCommand("ann", "why", Decision.CONFIRM, ("stock",))
        )
    await shop.coordinator.operators.run_command(
        "x", SkipCommand("ann", "done by hand", "stock", journal_only=True)
    )
    tx = await run
    assert tx.state is State.CANCELLED
    assert tx.branches[0].state is BranchState.SKIPPED
    with pytest.raises(InvalidArgument):
        await shop.coordinator.operators.run_command("x", SkipCommand("ann", " ", "stock"))


async def test_stop_fails_waiting_and_new_requests() -> None:
    shop = ScriptedCoordinator()
    await shop.open()
    run = shop.execute("x", STOCK)
    await turns_until(lambda: shop.transport.unanswered == 1)
    await shop.coordinator.stop(grace_ms=0)
    with pytest.raises(ShuttingDown):
        await run
    with pytest.raises((ShuttingDown, JournalUnavailable)):
        await shop.coordinator.initiators.execute(spec_of("y", STOCK), (STOCK,), WaitUntil.SETTLED)


async def test_stopping_coordinator_loads_no_transaction_whose_record_is_pending() -> None:
    shop = ScriptedCoordinator()
    await shop.open()
    run = shop.execute("x", STOCK)
    await turns_until(lambda: shop.transport.unanswered == 1)
    shop.journal.gate.clear()
    shop.journal.called.clear()
    await shop.answer(Ok())
    await shop.journal.called.wait()
    stopping = asyncio.create_task(shop.coordinator.stop(grace_ms=0))
    with pytest.raises(ShuttingDown):
        await run
    with pytest.raises(ShuttingDown):
        async with asyncio.timeout(SECONDS_MAX):
            await shop.coordinator.initiators.wait("x", WaitUntil.SETTLED)
    shop.journal.gate.set()
    await stopping


async def test_requests_for_unknown_xid_raise_unknown_transaction(
    shop: ScriptedCoordinator,
) -> None:
    for asking in (
        shop.coordinator.initiators.get("x"),
        shop.coordinator.initiators.wait("x", WaitUntil.DECIDED),
        shop.coordinator.initiators.commit("x", CommitRequested((), ("stock",)), WaitUntil.DECIDED),
        shop.coordinator.operators.run_command("x", SkipCommand("ann", "why", "b")),
    ):
        with pytest.raises(UnknownTransaction):
            await asking


async def test_idle_transaction_is_evicted_and_reloaded_by_sweeper() -> None:
    policy = Policy(stuck_retry_interval_ms=30_000)
    shop = ScriptedCoordinator(
        replace(SETTINGS, sweep_every_ms=1, heartbeat_timeout_ms=60_000), policy
    )
    await shop.open()
    run = shop.execute("x", STOCK, until=WaitUntil.DECIDED)
    await shop.answer(Ok())
    await run
    await shop.answer(Refused("cannot"))
    await memory_is_empty(shop)
    assert (await shop.coordinator.initiators.get("x")).branches[0].stuck
    sent = shop.transport.next_send()
    shop.now_us += 40 * SECOND
    async with asyncio.timeout(SECONDS_MAX):
        await sent
    await shop.answer(Ok())
    assert (
        await shop.coordinator._driver.wait("x", lambda tx: tx.settled)
    ).state is State.CONFIRMED
    await shop.coordinator.stop(grace_ms=0)


async def test_idle_interactive_transaction_is_evicted_with_its_results() -> None:
    shop = ScriptedCoordinator(replace(SETTINGS, evict_after_ms=1))
    await shop.open()
    spec = spec_of("x", interactive=True)
    trying = asyncio.create_task(shop.coordinator.initiators.try_branch("x", spec, STOCK))
    await shop.answer(Ok(b"7"))
    await trying
    async with asyncio.timeout(SECONDS_MAX):
        await shop.coordinator._driver.wait_until_empty()
    assert (await shop.coordinator.initiators.get("x")).branches[0].result == b"7"
    committing = asyncio.create_task(
        shop.coordinator.initiators.commit("x", CommitRequested((), ("stock",)), WaitUntil.SETTLED)
    )
    await shop.answer(Ok())
    assert (await committing).state is State.CONFIRMED
    assert shop.sent() == [("stock", "TRY"), ("stock", "CONFIRM")]
    await shop.coordinator.stop(grace_ms=0)


async def test_closed_transaction_cannot_be_paused_or_resumed(shop: ScriptedCoordinator) -> None:
    run = shop.execute("x", STOCK)
    await shop.answer(Ok(), calls=2)
    await run
    for act in (PauseCommand("ann", "why"), ResumeCommand("ann", "why")):
        with pytest.raises(AlreadyConfirmed, match="and closed"):
            await shop.coordinator.operators.run_command("x", act)


async def test_new_term_resumes_transactions_in_flight() -> None:
    shop = ScriptedCoordinator()
    await shop.open()
    spec = spec_of("x", STOCK, COUPON)
    run = asyncio.create_task(
        shop.coordinator.initiators.execute(spec, (STOCK, COUPON), WaitUntil.SETTLED)
    )
    await shop.answer(Ok(b"1"))
    await turns_until(lambda: shop.transport.unanswered == 1)
    # The process crashes: later writes have no effect.
    shop.journal.gate.clear()
    shop.journal.store.crash()
    run.cancel()

    successor = ScriptedCoordinator(store=shop.journal.store)
    await successor.coordinator.start("successor")
    await successor.coordinator.recovered()
    assert successor.sent() == [("stock", "TRY"), ("coupon", "TRY")]
    assert [call.attempt for call in successor.transport.sent] == [2, 2]
    await successor.answer(Ok(b"1"), calls=2)
    await successor.answer(Ok(), calls=2)
    tx = await successor.coordinator.initiators.execute(spec, (STOCK, COUPON), WaitUntil.SETTLED)
    assert tx.state is State.CONFIRMED
    await successor.coordinator.stop(grace_ms=0)


async def test_rejected_record_is_recovered_by_next_scan() -> None:
    shop = ScriptedCoordinator(replace(SETTINGS, sweep_every_ms=1, recovery_scan_interval_ms=1))
    await shop.open()
    run = shop.execute("x", STOCK)
    await turns_until(lambda: shop.transport.unanswered == 1)
    shop.journal.refuse_next = True
    sent = shop.transport.next_send()
    await shop.answer(Ok())
    with pytest.raises(RecordRejected):
        await run
    async with asyncio.timeout(SECONDS_MAX):
        await sent
    await shop.answer(Ok(), calls=2)
    assert (await shop.coordinator.initiators.wait("x", WaitUntil.SETTLED)).state is State.CONFIRMED
    await shop.coordinator.stop(grace_ms=0)


async def test_newer_term_stops_old_coordinator() -> None:
    shop = ScriptedCoordinator()
    await shop.open()
    run = shop.execute("x", STOCK)
    await turns_until(lambda: shop.transport.unanswered == 1)
    shop.journal.store.crash()
    successor = ScriptedCoordinator(store=shop.journal.store)
    await successor.coordinator.start("successor")
    await shop.answer(Ok())
    with pytest.raises(OwnershipLost):
        await run
    assert isinstance(await shop.coordinator.fatal, OwnershipLost)
    assert shop.sent() == [("stock", "TRY")]
    await successor.coordinator.stop(grace_ms=0)
    await shop.coordinator.stop(grace_ms=0)

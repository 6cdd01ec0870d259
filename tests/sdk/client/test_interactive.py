"""Interactive transactions against a real coordinator and a real participant."""

import asyncio
import logging
from functools import partial

import pytest
import trypact
from trypact import errors
from trypact._enums import BranchState, Decision, State

from tests.support.waiting import SECONDS_MAX
from tests.support.world import Frozen, World, freeze


async def test_delayed_message_is_cancelled(world: World, client: trypact.Client) -> None:
    async with client.transaction("order.submit", xid="17") as tx:
        await tx.try_("bank.freeze", freeze(30))
        await tx.message("bank.mail", {}, id="timer", delay=3_600)

    assert [await client.cancel_delivery("17", "timer") for _ in range(2)] == [True, True]
    outcome = await client.wait("17")
    assert (outcome.state, outcome.branch("timer").state) == (
        State.CONFIRMED,
        BranchState.NOT_NEEDED,
    )


async def test_interactive_block_commits_at_its_end(world: World, client: trypact.Client) -> None:
    async with client.transaction("order.submit", xid="17") as tx:
        money = await tx.try_("bank.freeze", freeze(30), returns=Frozen)
        again = await tx.try_("bank.freeze", freeze(5))
        await tx.try_("bank.pay", freeze(1), kind="saga")
        await tx.message("bank.mail", {"frozen": money.frozen})
        await tx.notice("bank.mail", {"sorry": True}, on="cancel")
    await world.bank.until(lambda: ("deliver", "mail") in world.bank.calls)

    assert (money, again) == (Frozen(30), {"frozen": 5})
    assert tx.outcome.state is State.CONFIRMED
    assert [b.id for b in tx.outcome.branches] == ["freeze", "freeze-2", "pay", "mail-2", "mail"]
    assert tx.outcome.branch("mail-2").state is BranchState.NOT_NEEDED
    assert world.bank.account == (64, 1)


async def test_interactive_tries_can_run_in_parallel(world: World, client: trypact.Client) -> None:
    async with client.transaction("order") as tx:
        await asyncio.gather(*(tx.try_("bank.freeze", freeze(i)) for i in range(1, 5)))

    assert world.bank.account == (90, 0)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited:RuntimeWarning")
async def test_interactive_block_with_unawaited_try_is_rolled_back(
    world: World, client: trypact.Client
) -> None:
    with pytest.raises(errors.TryUnsettled, match="the Try of b was never awaited"):
        async with client.transaction("order", xid="17") as tx:
            await tx.try_("bank.freeze", freeze(30), id="a")
            tx.try_("bank.freeze", freeze(30), id="b")  # type: ignore[unused-coroutine]
    assert (await client.wait("17")).cancelled
    assert world.bank.account == (100, 0)


async def test_interactive_block_with_try_in_unfinished_task_is_rolled_back(
    world: World, client: trypact.Client
) -> None:
    with pytest.raises(errors.TryUnsettled, match="the Try of b was never awaited"):
        async with client.transaction("order", xid="17") as tx:
            await tx.try_("bank.freeze", freeze(30), id="a")
            late_try = asyncio.create_task(tx.try_("bank.freeze", freeze(30), id="b"))
    with pytest.raises(errors.InvalidRequest, match=r"the block of .* has ended"):
        await late_try
    with pytest.raises(errors.TryUnsettled, match="the Try of b was never awaited"):
        async with client.transaction("order", xid="18") as tx:
            held = asyncio.create_task(tx.try_("bank.freeze", freeze(30, hold=True), id="b"))
            await asyncio.to_thread(world.bank.holding.wait)
    world.bank.release.set()
    with pytest.raises(trypact.TransactionCancelled):
        await held
    assert (await client.wait("17")).cancelled
    assert (await client.wait("18")).cancelled
    assert world.bank.account == (100, 0)


async def test_interactive_block_with_refused_try_is_rolled_back(
    world: World, client: trypact.Client
) -> None:
    with pytest.raises(trypact.BranchRefused) as caught:
        async with client.transaction("order", xid="17") as tx:
            await tx.try_("bank.freeze", freeze(30))
            await tx.try_("bank.freeze", freeze(500), id="too-much")

    assert (caught.value.branch_id, caught.value.reason) == ("too-much", "TOO_LITTLE: 500 wanted")
    assert (await client.wait("17")).refused_branch_id == "too-much"
    assert world.bank.account == (100, 0)


async def test_interactive_messages_for_cancel_are_delivered_after_refusal(
    world: World, client: trypact.Client
) -> None:
    with pytest.raises(trypact.BranchRefused):
        async with client.transaction("order", xid="17") as tx:
            await tx.message("bank.mail", {"sorry": True}, on="cancel", id="sorry")
            await tx.notice("bank.mail", {"any": True}, on="any", id="either")
            await tx.message("bank.mail", {"glad": True}, id="glad")
            await tx.try_("bank.freeze", freeze(500), id="too-much")

    await world.bank.until(lambda: ("deliver", "sorry") in world.bank.calls)
    await world.bank.until(lambda: ("deliver", "either") in world.bank.calls)
    assert ("deliver", "glad") not in world.bank.calls


async def test_interactive_block_with_exception_is_rolled_back(
    world: World, client: trypact.Client
) -> None:
    with pytest.raises(KeyError, match="price"):
        async with client.transaction("order", xid="17") as tx:
            await tx.try_("bank.freeze", freeze(30))
            await tx.notice("bank.mail", {"sorry": True}, on="cancel", id="sorry")
            raise KeyError("price")

    outcome = await client.wait("17")
    await world.bank.until(lambda: ("deliver", "sorry") in world.bank.calls)
    assert tx.outcome.cancelled
    assert outcome.reason == "KeyError: 'price'"
    assert world.bank.account == (100, 0)


@pytest.mark.parametrize(
    ("action", "after", "error"),
    [
        ("unknown.mail", [], errors.UnknownParticipant),
        ("bank.mail", ["later"], errors.InvalidRequest),
    ],
)
async def test_message_for_cancel_is_rejected_at_once_and_leaves_its_id_free(
    world: World, client: trypact.Client, action: str, after: list[str], error: type[Exception]
) -> None:
    async with client.transaction("order") as tx:
        await tx.try_("bank.freeze", freeze(30))
        with pytest.raises(error):
            await tx.notice(action, on="any", after=after)
        assert await tx.notice("bank.mail", on="any") == "mail"

    assert [branch.id for branch in tx.outcome.branches] == ["freeze", "mail"]


async def test_message_for_cancel_raises_when_the_cancel_has_preceded_it(
    world: World, client: trypact.Client
) -> None:
    with pytest.raises(errors.TryUnsettled):
        async with client.transaction("order") as tx:
            with pytest.raises(trypact.BranchRefused):
                await tx.try_("bank.freeze", freeze(500))
            with pytest.raises(trypact.BranchRefused):
                await tx.message("bank.mail", on="cancel")


@pytest.mark.parametrize("on", ["confirm", "any"])
async def test_interactive_block_is_rolled_back_when_a_message_is_not_awaited(
    world: World, client: trypact.Client, on: str
) -> None:
    with pytest.raises(errors.TryUnsettled, match=r"write `await tx\.message\(\.\.\.\)`"):
        async with client.transaction("order", xid="17") as tx:
            await tx.try_("bank.freeze", freeze(30))
            tx.message("bank.mail", on=on).close()

    assert (await client.wait("17")).cancelled


async def test_second_transaction_in_a_block_is_rejected_unless_it_is_independent(
    world: World, client: trypact.Client
) -> None:
    fee = [trypact.tcc("bank.freeze", freeze(1))]
    rejected = partial(pytest.raises, errors.InvalidRequest, match=r"in the transaction 17,.*indep")
    with trypact.SyncClient(world.endpoint) as sync_client, pytest.raises(KeyError):
        async with client.transaction("order", xid="17"):
            with rejected():
                await client.execute("fee", fee)
            with rejected():
                await client.transaction("fee").__aenter__()
            with rejected():
                sync_client.execute("fee", fee)
            with rejected():
                sync_client.transaction("fee").__enter__()
            await client.execute("fee", fee, independent=True)
            async with client.transaction("fee", independent=True) as inner:
                await inner.try_("bank.freeze", freeze(2))
            raise KeyError("price")

    assert world.bank.account == (97, 0)


async def test_task_of_a_block_can_start_a_transaction_after_the_block(
    world: World, client: trypact.Client
) -> None:
    ended = asyncio.Event()

    async def follow_up() -> trypact.Outcome:
        await ended.wait()
        return await client.execute("fee", [trypact.tcc("bank.freeze", freeze(1))])

    async with client.transaction("order", requires=[]):
        task = asyncio.create_task(follow_up())
    ended.set()

    assert (await task).confirmed


async def test_interactive_block_in_cancelled_task_is_rolled_back(
    world: World, client: trypact.Client
) -> None:
    inside = asyncio.Event()

    async def order() -> None:
        async with client.transaction("order", xid="17") as tx:
            await tx.try_("bank.freeze", freeze(30))
            inside.set()
            await asyncio.Event().wait()

    task = asyncio.create_task(order())
    await inside.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task

    outcome = await client.wait("17")
    assert outcome.cancelled
    assert outcome.reason == "the initiator's task was cancelled"
    assert world.bank.account == (100, 0)


async def test_interactive_block_in_task_cancelled_twice_is_rolled_back(
    world: World, client: trypact.Client
) -> None:
    inside = asyncio.Event()

    async def order() -> None:
        async with client.transaction("order", xid="17") as tx:
            await tx.try_("bank.freeze", freeze(30))
            inside.set()
            await asyncio.Event().wait()

    task = asyncio.create_task(order())
    await inside.wait()
    task.cancel()
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    await client.close()

    async with trypact.Client(world.endpoint) as other:
        assert (await other.wait("17")).cancelled
    assert world.bank.account == (100, 0)


async def test_interactive_block_cancelled_during_try_is_rolled_back(
    world: World, client: trypact.Client
) -> None:
    async def order() -> None:
        async with client.transaction("order", xid="17") as tx:
            await tx.try_("bank.freeze", freeze(30, hold=True))

    task = asyncio.create_task(order())
    await asyncio.to_thread(world.bank.holding.wait, SECONDS_MAX)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    world.bank.release.set()

    assert (await client.wait("17")).cancelled
    assert world.bank.account == (100, 0)


async def test_interactive_empty_block_starts_no_transaction(client: trypact.Client) -> None:
    async with client.transaction("order", xid="17", requires=[]) as tx:
        pass

    with pytest.raises(errors.NotDecided):
        _ = tx.outcome
    assert (await client.decision("17")).decision is Decision.UNKNOWN


async def test_interactive_methods_are_rejected_outside_the_block(
    world: World, client: trypact.Client
) -> None:
    tx = client.transaction("order", xid="17", requires=[])
    with pytest.raises(errors.InvalidRequest, match="block of transaction 17 has not begun"):
        await tx.try_("bank.freeze", freeze(1))
    async with tx:
        pass
    with pytest.raises(errors.InvalidRequest, match=r"ended; use bank\.freeze inside"):
        await tx.try_("bank.freeze", freeze(1))
    with pytest.raises(errors.InvalidRequest, match=r"the block of .* has ended"):
        await tx.message("bank.mail")
    with pytest.raises(errors.InvalidRequest, match="already entered; open a new"):
        async with tx:
            pass

    assert (await client.decision("17")).decision is Decision.UNKNOWN
    assert world.bank.account == (100, 0)


async def test_interactive_block_with_only_a_message_is_confirmed(
    world: World, client: trypact.Client
) -> None:
    async with client.transaction("order") as tx:
        await tx.message("bank.mail", {"hello": 1}, id="hello")
    await world.bank.until(lambda: ("deliver", "hello") in world.bank.calls)

    assert tx.outcome.confirmed


async def test_interactive_block_after_its_deadline_raises_cancelled(
    world: World, client: trypact.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(trypact.TransactionCancelled) as caught:
        async with client.transaction("order", xid="17", timeout=SECONDS_MAX) as tx:
            await tx.try_("bank.freeze", freeze(30))
            await world.skip_time("17", SECONDS_MAX, monkeypatch)
            await world.bank.until(lambda: ("cancel", "freeze") in world.bank.calls)

    assert "deadline" in caught.value.reason
    assert (await client.wait("17")).cancelled
    assert world.bank.account == (100, 0)


async def test_interactive_block_with_swallowed_refusal_is_rolled_back(
    world: World, client: trypact.Client
) -> None:
    with pytest.raises(errors.TryUnsettled, match="too-much"):
        async with client.transaction("order", xid="17") as tx:
            await tx.try_("bank.freeze", freeze(30))
            with pytest.raises(trypact.BranchRefused):
                await tx.try_("bank.freeze", freeze(500), id="too-much")

    assert (await client.wait("17")).cancelled
    assert world.bank.account == (100, 0)


async def test_interactive_commit_without_answer_raises_outcome_unknown(world: World) -> None:
    async with trypact.Client(world.endpoint) as client:
        with pytest.raises(trypact.OutcomeUnknown) as caught:
            async with client.transaction("order", xid="17") as tx:
                await tx.try_("bank.freeze", freeze(30))
                await world.stop()
                # Only the Commit may time out.
                client._rpc_client.request_timeout = 0.3
    await world.start()

    assert caught.value.xid == "17"
    async with trypact.Client(world.endpoint) as other:
        assert (await other.decision("17")).decision in (Decision.UNDECIDED, Decision.CONFIRM)


async def test_interactive_rollback_without_answer_is_logged(
    world: World, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("trypact._client.interactive.ROLLBACK_TIMEOUT_S", 0.1)
    async with trypact.Client(world.endpoint) as client:
        with (
            pytest.raises(KeyError),
            caplog.at_level(logging.WARNING, "trypact.client"),
        ):
            async with client.transaction("order", xid="17") as tx:
                await tx.try_("bank.freeze", freeze(30))
                await world.stop()
                raise KeyError("price")

    assert "could not be rolled back" in caplog.text

"""Interactive transactions that run several times with one xid, on both clients."""

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import flask
import grpc
import pytest
import trypact
from google.protobuf.struct_pb2 import Struct
from trypact import errors
from trypact._client import rpc
from trypact.contrib.http import status_of
from trypact.v1.initiator_pb2 import CommitRequest

from tests.sdk.client import grpc_seller as over_grpc
from tests.sdk.client import http_seller as over_http
from tests.support.waiting import SECONDS_MAX
from tests.support.world import World

pytestmark = [pytest.mark.long, pytest.mark.long_timeouts]

XID = "17"
# An amount to freeze, a message's text, the payload of a Try, or an exception to raise.
Step = int | str | dict[str, Any] | BaseException


class Initiator:
    """Runs a block of steps with the xid XID."""

    def __init__(self, client: trypact.Client | trypact.SyncClient) -> None:
        self.client = client
        # The results of the Tries, and the block, of the run that began last.
        self.results: list[Any] = []
        self.tx: Any = None

    async def run(self, *steps: Step) -> trypact.Outcome:
        self.results = results = []
        self.tx = tx = self.client.transaction("order", xid=XID)

        def start(step: Step) -> Any:
            if isinstance(step, BaseException):
                raise step
            if isinstance(step, str):
                return tx.message("bank.mail", {"text": step}, on="any")
            return tx.try_("bank.freeze", {"amount": step} if isinstance(step, int) else step)

        def keep(result: Any) -> None:
            """Keep the result of a Try, but not the id of a message."""
            if not isinstance(result, str):
                results.append(result)

        if isinstance(tx, trypact.SyncTransaction):

            def run_sync() -> None:
                with tx:
                    for step in steps:
                        keep(start(step))

            await asyncio.to_thread(run_sync)
        else:
            async with tx:
                for step in steps:
                    keep(await start(step))
        return tx.outcome


@pytest.fixture(params=["async", "sync"])
async def initiator(
    request: pytest.FixtureRequest, world: World, client: trypact.Client
) -> AsyncIterator[Initiator]:
    with trypact.SyncClient(world.endpoint, request_timeout=SECONDS_MAX) as sync_client:
        yield Initiator(client if request.param == "async" else sync_client)


async def closed(client: trypact.Client) -> None:
    while not (await client.decision(XID)).closed:
        pass


@contextlib.asynccontextmanager
async def undecided_run(client: trypact.Client) -> AsyncIterator[trypact.Transaction]:
    """Yield a run that never ends, as if its process had died."""
    tx = client.transaction("order", xid=XID, requires=[])
    await tx.__aenter__()
    yield tx
    tx._exit_stack.close()


async def test_run_after_confirm_gets_the_results_and_calls_no_participant(
    world: World, client: trypact.Client, initiator: Initiator
) -> None:
    await initiator.run("before", 30, 5, "after")
    await closed(client)
    calls = list(world.bank.calls)

    assert (await initiator.run("before", 30, 5, "after")).confirmed
    assert initiator.results == [{"frozen": 30}, {"frozen": 5}]
    assert world.bank.calls == calls
    assert world.bank.account == (65, 0)


@pytest.mark.one_case
async def test_run_with_other_content_raises_xid_conflict_after_confirm(
    world: World, client: trypact.Client, initiator: Initiator
) -> None:
    await initiator.run(30, 5, "paid")
    await closed(client)
    calls = list(world.bank.calls)

    others: list[tuple[Step, ...]] = [
        (31, 5, "paid"),
        (30, 6, "paid"),
        (30, 5, "other"),
        (30, "paid"),
        (30, 5),
        ("paid",),
        (30, 5, 1, "paid"),
        (30, 5, "paid", "more"),
    ]
    for steps in others:
        with pytest.raises(errors.XidConflict) as conflict:
            await initiator.run(*steps)
        assert status_of(conflict.value).status == 422
    assert world.bank.calls == calls
    assert world.bank.account == (65, 0)


@pytest.mark.one_case
@pytest.mark.parametrize("steps", [("sorry", 30), ("sorry", 30, 6), (30, 5)])
async def test_run_confirms_nothing_that_an_earlier_run_has_left(
    world: World, client: trypact.Client, initiator: Initiator, steps: tuple[Step, ...]
) -> None:
    async with undecided_run(client) as earlier:
        await earlier.message("bank.mail", {"text": "sorry"}, on="any")
        await earlier.try_("bank.freeze", {"amount": 30})
        await earlier.try_("bank.freeze", {"amount": 5})

    with pytest.raises(errors.XidConflict):
        await initiator.run(*steps)

    assert (await client.wait(XID)).cancelled
    assert world.bank.account == (100, 0)


async def test_run_does_not_roll_back_when_its_first_request_is_rejected(
    world: World, client: trypact.Client, initiator: Initiator
) -> None:
    async with client.transaction("order", xid=XID) as tx:
        await tx.try_("bank.freeze", {"amount": 30})
        with pytest.raises(errors.XidConflict), trypact.outside():
            await initiator.run(31)

    assert tx.outcome.confirmed
    assert world.bank.account == (70, 0)


@pytest.mark.one_case
@pytest.mark.parametrize(
    ("last", "raised"),
    [
        (500, trypact.BranchRefused),
        (KeyError("price"), KeyError),
    ],
)
async def test_run_after_cancel_takes_the_same_path(
    world: World, client: trypact.Client, initiator: Initiator, last: Step, raised: type[Exception]
) -> None:
    messages = set()
    for _ in range(2):
        with pytest.raises(raised) as caught:
            await initiator.run("sorry", 30, last)
        assert initiator.results == [{"frozen": 30}]
        messages.add(str(caught.value))
        await closed(client)

    assert len(messages) == 1
    assert world.bank.calls.count(("deliver", "mail")) == 1
    assert world.bank.account == (100, 0)


async def test_run_after_cancel_gets_empty_results_and_the_same_failure(
    world: World, client: trypact.Client
) -> None:
    seats = trypact.Participant("seats", fence=world.bank.fence)

    @seats.tcc("hold")
    class Hold:
        def try_(self, call: trypact.Call[Any], connection: Any) -> None:
            if call.request:
                raise trypact.Refuse("broken", failed=True)

        def confirm(self, call: trypact.Call[Any], connection: Any) -> None: ...

        def cancel(self, call: trypact.Call[Any], connection: Any) -> None: ...

    results = []
    async with seats.serve(coordinator=world.endpoint, grace=0.1) as server:
        await server.wait_registered()
        for _ in range(2):
            with pytest.raises(trypact.TransactionFailed, match="broken"):
                async with client.transaction("order", xid=XID) as tx:
                    results.append(await tx.try_("seats.hold"))
                    results.append(await tx.try_("seats.hold", {"fails": True}))
            await closed(client)

    assert results == [None, None]


async def test_run_gets_no_result_of_a_try_that_was_cancelled_without_an_answer(
    world: World, client: trypact.Client, initiator: Initiator
) -> None:
    with pytest.raises(KeyError):
        async with client.transaction("order", xid=XID) as tx:
            trying = asyncio.create_task(tx.try_("bank.freeze", {"pending": True}))
            await world.bank.until(lambda: ("try", "freeze") in world.bank.calls)
            raise KeyError("price")
    await asyncio.gather(trying, closed(client), return_exceptions=True)

    with pytest.raises(trypact.TransactionCancelled):
        await initiator.run({"pending": True}, KeyError("the block has continued"))


async def test_exception_of_a_run_after_confirm_leaves_the_outcome_confirmed(
    world: World, initiator: Initiator
) -> None:
    await initiator.run(30)

    with pytest.raises(KeyError):
        await initiator.run(30, KeyError("price"))

    assert initiator.tx.outcome.confirmed
    assert world.bank.account == (70, 0)


@pytest.mark.one_case
@pytest.mark.parametrize(
    ("last", "raised", "status"),
    [(5, errors.AlreadyConfirmed, 410), (500, errors.BranchRefused, 409)],
)
async def test_run_after_the_retention_calls_no_participant(
    world: World,
    client: trypact.Client,
    initiator: Initiator,
    last: int,
    raised: type[errors.TrypactError],
    status: int,
) -> None:
    with contextlib.suppress(trypact.BranchRefused):
        await initiator.run(30, last)
    await closed(client)
    await world.stop()
    world.settings["retention_ms"] = 1
    await world.start()
    while (await client.get(XID)).branches:
        pass
    calls = list(world.bank.calls)

    with pytest.raises(raised) as caught:
        await initiator.run(30, last)

    assert status_of(caught.value).status == status
    assert world.bank.calls == calls


async def test_run_without_a_coordinator_does_not_claim_that_nothing_was_started() -> None:
    async with trypact.Client("127.0.0.1:1", request_timeout=0.1) as client:
        with pytest.raises(trypact.OutcomeUnknown):
            await Initiator(client).run(30)


KILLED = """
import os, signal, sys, trypact
with trypact.SyncClient(sys.argv[1]) as client, client.transaction("order", xid="17") as tx:
    tx.try_("bank.freeze", {"amount": 30})
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.one_case
@pytest.mark.processes
async def test_run_continues_after_the_initiator_was_killed(
    world: World, initiator: Initiator
) -> None:
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", KILLED, world.endpoint)
    assert await process.wait() == -9
    assert world.bank.account == (70, 30)

    assert (await initiator.run(30, 5)).confirmed
    assert initiator.results == [{"frozen": 30}, {"frozen": 5}]
    assert world.bank.calls.count(("try", "freeze")) == 1
    assert world.bank.account == (65, 0)


async def test_concurrent_runs_move_the_money_once(
    world: World, client: trypact.Client, initiator: Initiator
) -> None:
    outcomes = await asyncio.gather(*(initiator.run("before", 30, 5, "after") for _ in range(8)))
    await closed(client)

    assert all(outcome.confirmed for outcome in outcomes)
    assert len(world.bank.calls) == len(set(world.bank.calls)) == 6
    assert world.bank.account == (65, 0)


@pytest.mark.one_case
@pytest.mark.parametrize("error", [KeyError("price"), asyncio.CancelledError()], ids=repr)
async def test_concurrent_runs_are_all_cancelled_when_one_fails(
    world: World, client: trypact.Client, initiator: Initiator, error: BaseException
) -> None:
    waiting = {"pending": True}
    runs = [asyncio.create_task(initiator.run(30, waiting)) for _ in range(7)]
    await world.bank.until(lambda: ("try", "freeze-2") in world.bank.calls)

    with pytest.raises(type(error)):
        await Initiator(client).run(30, error)

    ends = await asyncio.gather(*runs, return_exceptions=True)
    assert {type(end) for end in ends} == {trypact.TransactionCancelled}
    await closed(client)
    assert world.bank.account == (100, 0)


async def test_parallel_tries_of_one_verb_have_the_same_ids_in_each_run(
    world: World, client: trypact.Client
) -> None:
    for _ in range(2):
        async with client.transaction("order", xid=XID) as tx:
            await asyncio.gather(*(tx.try_("bank.freeze", {"amount": n}) for n in (1, 2, 3)))
        assert tx.outcome.result("freeze-3") == {"frozen": 3}

    assert world.bank.account == (94, 0)


@pytest.mark.one_case
async def test_attempt_rises_only_after_a_cancel(
    world: World, client: trypact.Client, initiator: Initiator
) -> None:
    async def attempt(key: str) -> Any:
        if isinstance(initiator.client, trypact.SyncClient):
            return await asyncio.to_thread(initiator.client.attempt, key)
        return await initiator.client.attempt(key)

    last = ""
    for xid in ("pay", "pay~2", "pay~3", "pay~4", "pay~5", "pay~6"):
        assert await attempt("pay") == (xid, last)
        await client.decision(xid, cancel_if_unknown=True)
        last = xid
    async with client.transaction("order", xid="pay~7") as tx:
        await tx.try_("bank.freeze", {"amount": 1})
        assert await attempt("pay") == ("pay~7", "pay~7")
    assert await attempt("pay") == ("pay~7", "pay~7")
    with pytest.raises(errors.InvalidRequest, match=r"key must not end in ~NUMBER.*, got 'pay~7'"):
        await attempt("pay~7")


# ---------------------------------------------------------------- joined services

# Calls a service that freezes each amount, and returns whether the call has succeeded.
Sell = Callable[[trypact.Transaction, list[int]], Awaitable[bool]]


@contextlib.asynccontextmanager
async def grpc_seller(world: World, client: trypact.Client) -> AsyncIterator[Sell]:
    async def freeze_all(request: Struct, servicer: Any) -> Struct:
        async with client.joined():
            pass
        for amount in request.fields["amounts"].list_value.values:
            async with client.joined(servicer.invocation_metadata()) as tx:
                await tx.try_("bank.freeze", {"amount": int(amount.number_value)})
        return request

    async with (
        over_grpc.serving(Sell=freeze_all) as address,
        over_grpc.calling(address, "Sell") as call,
    ):

        async def sell(tx: trypact.Transaction, amounts: list[int]) -> bool:
            request = Struct()
            request.update({"amounts": amounts})
            try:
                await call(request)
            except grpc.aio.AioRpcError:
                return False
            return True

        yield sell


@contextlib.asynccontextmanager
async def http_seller(world: World, client: trypact.Client) -> AsyncIterator[Sell]:
    def freeze_all(client: trypact.SyncClient) -> Any:
        try:
            with client.joined(flask.request.headers.items()) as tx:
                return [tx.try_("bank.freeze", {"amount": n}) for n in flask.request.get_json()]
        except trypact.TrypactError as error:
            return "", status_of(error).status

    with over_http.serving(world, sell=freeze_all) as seller:

        async def sell(tx: trypact.Transaction, amounts: Any) -> bool:
            call = await tx.outgoing("sell")
            status = await asyncio.to_thread(
                over_http.post, f"{seller}/sell", amounts, call.headers
            )
            call.set_status(status)
            return status == 200

        yield sell


@pytest.fixture(params=[grpc_seller, http_seller])
async def sell(
    request: pytest.FixtureRequest, world: World, client: trypact.Client
) -> AsyncIterator[Sell]:
    async with request.param(world, client) as sell:
        yield sell


async def buy(client: trypact.Client, sell: Sell, *calls: list[int]) -> list[bool]:
    """Run a block that makes parallel calls and ignores their errors."""
    async with client.transaction("order", xid=XID, requires=[]) as tx:
        return await asyncio.gather(*(sell(tx, amounts) for amounts in calls))


async def test_joined_calls_of_concurrent_and_later_runs_add_their_branches_once(
    world: World, client: trypact.Client, sell: Sell
) -> None:
    runs = await asyncio.gather(*(buy(client, sell, [30, 5], [1]) for _ in range(3)))
    runs.append(await buy(client, sell, [30, 5], [1]))

    assert runs == [[True, True]] * 4
    assert world.bank.account == (64, 0)


OTHER_CALLS: list[list[list[int]]] = [[[31, 5], [1]], [[30], [1]], [[], [1]], [[30, 5]]]


@pytest.mark.one_case
async def test_run_with_other_joined_branches_raises_xid_conflict_after_confirm(
    world: World, client: trypact.Client, sell: Sell
) -> None:
    await buy(client, sell, [30, 5], [1])

    for calls in [*OTHER_CALLS, [[30, 5, 2], [1]]]:
        with pytest.raises(errors.XidConflict):
            await buy(client, sell, *calls)
    assert world.bank.account == (64, 0)


@pytest.mark.one_case
@pytest.mark.parametrize("calls", OTHER_CALLS, ids=str)
async def test_run_confirms_no_joined_branch_that_an_earlier_run_has_left(
    world: World, client: trypact.Client, sell: Sell, calls: list[list[int]]
) -> None:
    async with undecided_run(client) as earlier:
        await sell(earlier, [30, 5])
        await sell(earlier, [1])

    with pytest.raises((errors.XidConflict, trypact.TransactionCancelled)):
        await buy(client, sell, *calls)

    assert (await client.wait(XID)).cancelled
    assert world.bank.account == (100, 0)


@pytest.mark.one_case
async def test_joined_refusal_is_repeated_in_the_same_call(
    client: trypact.Client, sell: Sell
) -> None:
    for _ in range(2):
        with pytest.raises(trypact.TransactionCancelled, match="TOO_LITTLE"):
            async with client.transaction("order", xid=XID, requires=[]) as tx:
                assert [await sell(tx, [30]), await sell(tx, [500])] == [True, False]
        await closed(client)


@pytest.mark.one_case
@pytest.mark.parametrize("name", ["ReserveAllItemsOfTheOrder", "ReserveItems"])
async def test_commit_covers_deeply_nested_calls(
    world: World, client: trypact.Client, name: str
) -> None:
    async def call(tx: Any, depth: int) -> None:
        outgoing = await tx.outgoing(name)
        async with client.joined(outgoing.headers.items()) as joined:
            await joined.try_("bank.freeze", {"amount": 1})
            if depth:
                await call(joined, depth - 1)
        outgoing.set_status(200)

    for _ in range(2):
        async with client.transaction("order", xid=XID, requires=[]) as tx:
            await call(tx, 3)

    assert world.bank.account == (96, 0)


async def test_joined_conflict_cancels_when_the_service_hides_it(
    world: World, client: trypact.Client
) -> None:
    async def sell(tx: trypact.Transaction, amount: int) -> None:
        call = await tx.outgoing("sell")
        with contextlib.suppress(errors.XidConflict):
            async with client.joined(call.headers.items()) as joined:
                await joined.try_("bank.freeze", {"amount": amount})
        call.set_status(200)

    async with undecided_run(client) as earlier:
        await sell(earlier, 30)

    with pytest.raises(trypact.TransactionCancelled, match="BranchConflict"):
        async with client.transaction("order", xid=XID, requires=[]) as tx:
            await sell(tx, 31)
    await closed(client)
    assert world.bank.account == (100, 0)


@contextlib.asynccontextmanager
async def served(client: trypact.Client, caller: Any, name: str) -> AsyncIterator[Any]:
    """Yield the joined block of a successful call."""
    call = await caller.outgoing(name)
    async with client.joined(call.headers.items()) as joined:
        yield joined
    call.set_status(200)


@contextlib.asynccontextmanager
async def stopped(client: trypact.Client, headers: dict[str, str]) -> AsyncIterator[Any]:
    """Yield a joined block that never ends, as if its process had died."""
    joined = await client.joined(headers.items()).__aenter__()
    yield joined
    joined._exit_stack.close()


async def test_commit_confirms_no_branch_of_a_service_that_stopped_in_its_block(
    world: World, client: trypact.Client
) -> None:
    with pytest.raises(errors.CallNotJoined, match="the call 'transfer'"):
        async with client.transaction("order", xid=XID, requires=[]) as tx:
            call = await tx.outgoing("transfer")
            async with stopped(client, call.headers) as joined:
                await joined.try_("bank.freeze", {"amount": 30})
            # The duplicate call finds the service's own record of the request, and does not join.
            call.set_status(200)

    assert (await client.wait(XID)).cancelled
    assert world.bank.account == (100, 0)


@pytest.mark.parametrize("call_id", ["sell", "sell/pay"])
async def test_commit_confirms_no_branch_that_a_concurrent_run_adds_to_its_call(
    world: World, client: trypact.Client, call_id: str
) -> None:
    async with client.transaction("order", xid=XID, requires=[]) as tx:
        async with served(client, tx, "sell") as joined:
            await joined.try_("bank.freeze", {"amount": 30})
        async with stopped(client, {"trypact-xid": XID, "trypact-call": call_id}) as other:
            with contextlib.suppress(errors.XidConflict):
                await other.try_("bank.freeze", {"amount": 5}, id="other")

    assert world.bank.account == (70, 0)


async def test_run_confirms_no_nested_call_that_an_earlier_run_has_left(
    world: World, client: trypact.Client
) -> None:
    async def sell(tx: trypact.Transaction, method: str) -> None:
        async with (
            served(client, tx, "ReserveAllItemsOfTheOrder") as seller,
            served(client, seller, method) as bank,
        ):
            await bank.try_("bank.freeze", {"amount": 30})

    async with undecided_run(client) as earlier:
        await sell(earlier, "PayWithBalance")

    with pytest.raises(errors.XidConflict):
        async with client.transaction("order", xid=XID, requires=[]) as tx:
            await sell(tx, "PayWithCoins")

    assert (await client.wait(XID)).cancelled
    assert world.bank.account == (100, 0)


@pytest.mark.one_case
async def test_call_stays_ended_after_a_restart(
    world: World, client: trypact.Client, sell: Sell
) -> None:
    async with client.transaction("order", xid=XID, requires=[]) as tx:
        assert await sell(tx, [30, 5])
        await world.stop()
        await world.start()

    assert world.bank.account == (65, 0)


@pytest.mark.parametrize(("is_rollback_lost", "status"), [(False, 410), (True, 503)])
async def test_run_without_a_receipt_reports_no_cancel_if_another_run_commits_before_its_rollback(
    client: trypact.Client, monkeypatch: pytest.MonkeyPatch, is_rollback_lost: bool, status: int
) -> None:
    call = rpc.RpcClient.call

    def commit_before_rollback(self: Any, method: Any, *arguments: Any, **options: Any) -> Any:
        if method is rpc.ROLLBACK:
            yield from call(self, rpc.COMMIT, CommitRequest(xid=XID, branch_ids=["freeze"]), 10)
            if is_rollback_lost:
                raise errors.CoordinatorUnavailable
        return (yield from call(self, method, *arguments, **options))

    monkeypatch.setattr(rpc.RpcClient, "call", commit_before_rollback)
    with pytest.raises(errors.TrypactError) as caught:
        async with client.transaction("order", xid=XID, requires=[]) as tx:
            await tx.try_("bank.freeze", {"amount": 30})
            (await tx.outgoing("transfer")).set_status(200)

    assert (await client.wait(XID)).confirmed
    assert status_of(caught.value).status == status

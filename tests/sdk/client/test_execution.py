"""`execute`: the attempts of a key, conflicts, and the results of branches."""

import asyncio
import dataclasses
import json
import pickle
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import pytest
import trypact
from trypact import errors
from trypact._client import rpc
from trypact._shared.protocol.limits import OPERATION_KEY_BYTES_MAX
from trypact.contrib.http import status_of

from tests.support.waiting import until
from tests.support.world import Frozen, World, freeze

FREEZE = trypact.Action("bank.freeze", request=dict, result=Frozen)
Execute = Callable[..., Awaitable[trypact.Outcome]]


def pay(amount: int) -> list[trypact.Branch[Frozen]]:
    return [trypact.tcc(FREEZE, freeze(amount))]


@pytest.fixture(params=["async", "blocking"])
async def execute(
    request: pytest.FixtureRequest, world: World, client: trypact.Client
) -> AsyncIterator[Execute]:
    with trypact.SyncClient(world.endpoint) as sync_client:
        blocking = partial(asyncio.to_thread, sync_client.execute)
        yield partial(client.execute if request.param == "async" else blocking, "order")


async def test_key_starts_one_attempt_for_each_call_until_one_is_confirmed(
    execute: Execute, world: World, client: trypact.Client
) -> None:
    for xid in ("x", "x~2", "x~3"):
        with pytest.raises(errors.TransactionCancelled) as refused:
            await execute(pay(999), key="x")
        assert refused.value.xid == xid

    outcomes = await asyncio.gather(*(execute(pay(10), key="x") for _ in range(4)))

    assert {(each.xid, each.confirmed) for each in outcomes} == {("x~4", True)}
    assert (await client.attempt("x")).xid == "x~4"
    assert world.bank.account == (90, 0)


async def test_key_skips_an_xid_that_was_cancelled_before_its_start(
    execute: Execute, client: trypact.Client
) -> None:
    await client.decision("x", cancel_if_unknown=True)

    assert (await execute(pay(10), key="x")).xid == "x~2"


@asynccontextmanager
async def cancelling(world: World, client: trypact.Client, xid: str) -> AsyncIterator[None]:
    """Cancel a transaction that has frozen 60 of 100, and make its Cancel fail during the block."""
    with world.bank.engine.begin() as connection:
        connection.exec_driver_sql(
            "CREATE TRIGGER bug BEFORE UPDATE ON account WHEN new.free > old.free "
            "BEGIN SELECT RAISE(ABORT, 'a bug'); END"
        )
    declined = trypact.tcc(FREEZE, freeze(999), id="card", after=["freeze"])
    with pytest.raises(errors.TransactionCancelled):
        await client.execute("order", [*pay(60), declined], xid=xid)
    yield
    with world.bank.engine.begin() as connection:
        connection.exec_driver_sql("DROP TRIGGER bug")


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[rpc.Rpc[Any]]:
    """The methods that all clients have called."""
    methods = []
    send = rpc.RpcClient._send

    def record(self: rpc.RpcClient, method: rpc.Rpc[Any], *arguments: Any) -> Any:
        methods.append(method)
        return send(self, method, *arguments)

    monkeypatch.setattr(rpc.RpcClient, "_send", record)
    return methods


async def test_new_attempt_waits_for_the_cancels_of_the_previous_attempt(
    execute: Execute, world: World, client: trypact.Client, sent: list[rpc.Rpc[Any]]
) -> None:
    async with cancelling(world, client, "x"):
        retry = asyncio.ensure_future(execute(pay(60), key="x"))
        await until(lambda: rpc.WAIT in sent or retry.done())
        assert await client.last_xid("x") == "x"

    assert (await retry).xid == await client.last_xid("x") == "x~2"
    assert world.bank.account == (40, 0)


@pytest.mark.long
@pytest.mark.long_timeouts
async def test_key_finds_the_gap_between_many_cancelled_attempts_with_few_requests(
    execute: Execute, client: trypact.Client, sent: list[rpc.Rpc[Any]]
) -> None:
    xids = ["x", *(f"x~{number}" for number in range(2, 70) if number != 37)]
    await asyncio.gather(*map(client.cancel, xids))
    sent.clear()

    assert (await execute(pay(10), key="x")).xid == "x~37"
    assert len(sent) < 20
    assert (await execute(pay(10), key="x")).xid == "x~37"
    with pytest.raises(errors.AlreadyConfirmed, match="later attempt x~37 is confirmed") as paid:
        await client.cancel("x")
    assert status_of(paid.value).status == 409


async def test_new_attempt_starts_nothing_when_its_wait_times_out(
    world: World, client: trypact.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    send = client._send

    async def shorten_wait(request: rpc.SendRequest) -> Any:
        return await send(request._replace(timeout=0.01) if request.rpc is rpc.WAIT else request)

    monkeypatch.setattr(client, "_send", shorten_wait)
    await client.decision("x", cancel_if_unknown=True)

    async with cancelling(world, client, "x~2"):
        with pytest.raises(errors.ParticipantUnavailable, match="attempt x~2 is still") as blocked:
            await client.execute("order", pay(10), key="x")

    assert "Retry-After" in status_of(blocked.value).headers
    assert await client.last_xid("x") == "x~2"


async def test_first_attempt_and_duplicates_need_no_wait(
    world: World, client: trypact.Client, sent: list[rpc.Rpc[Any]]
) -> None:
    assert await client.last_xid("new") == ""
    async with cancelling(world, client, "x"):
        await client.execute("order", pay(10), xid="x~2")
        sent.clear()
        for key in ("new", "new", "x"):
            await client.execute("order", pay(10), key=key)

    assert sent == [rpc.EXECUTE] * 3 + [rpc.GET_ATTEMPT] * 2 + [rpc.EXECUTE]


async def test_timeout_does_not_report_the_cancel_of_an_earlier_attempt(
    client: trypact.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.decision("x", cancel_if_unknown=True)
    await client.execute("order", pay(10), key="x")
    send = client._send

    async def lose_execute(request: rpc.SendRequest) -> Any:
        is_lost = request.rpc is rpc.EXECUTE
        return rpc.RpcFailure("DEADLINE_EXCEEDED", "") if is_lost else await send(request)

    monkeypatch.setattr(client, "_send", lose_execute)

    with pytest.raises(errors.OutcomeUnknown):
        await client.execute("order", pay(10), key="x")


async def test_conflict_names_the_end_of_the_first_request(execute: Execute) -> None:
    await execute(pay(10), key="paid")
    with pytest.raises(errors.TransactionCancelled):
        await execute(pay(999), xid="refused")

    for name, end in (({"key": "paid"}, "has succeeded"), ({"xid": "refused"}, "was cancelled")):
        with pytest.raises(errors.XidConflict) as conflict:
            await execute(pay(20), **name)
        answer = status_of(pickle.loads(pickle.dumps(conflict.value)))
        assert answer[:2] == (422, f"this id was used for another request, which {end}")


async def test_invalid_key_is_rejected_as_a_bad_request(execute: Execute) -> None:
    longest = "k" * OPERATION_KEY_BYTES_MAX
    for key in ("", "a key", "x~2", f"{longest}k"):
        with pytest.raises(errors.InvalidRequest, match="key must ") as invalid:
            await execute(pay(10), key=key)
        assert status_of(invalid.value).status == 400
    with pytest.raises(errors.InvalidRequest, match="pass either key or xid, not both"):
        await execute(pay(10), key="x", xid="x")

    assert (await execute(pay(10), key=longest)).confirmed


async def test_outcome_decodes_the_result_of_each_given_branch(execute: Execute) -> None:
    lines = [*pay(1), *pay(2), trypact.tcc("bank.freeze", freeze(3))]

    outcome = await execute(lines)

    assert [outcome.result(line) for line in lines] == [Frozen(1), Frozen(2), {"frozen": 3}]
    assert json.dumps(dataclasses.asdict(outcome), default=bytes.decode)
    with pytest.raises(errors.UnknownBranch, match="was not passed"):
        outcome.result(pay(4)[0])
    with pytest.raises(errors.UnknownBranch, match="local_commit"):
        _ = outcome.value

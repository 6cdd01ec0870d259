"""HTTP services that join the transaction of their caller."""

import asyncio
from typing import Any

import flask
import pytest
import trypact
from trypact import errors

from tests.sdk.client.http_seller import post, serving
from tests.support.waiting import SECONDS_MAX
from tests.support.world import World

pytestmark = pytest.mark.long


def sell(client: trypact.SyncClient) -> Any:
    """Freeze the requested amount in the caller's transaction."""
    with client.joined(flask.request.headers.items()) as tx:
        return tx.try_("bank.freeze", {"amount": flask.request.json})


async def test_joined_http_call_is_a_confirmed_branch(world: World, client: trypact.Client) -> None:
    with serving(world, sell=sell) as seller:
        async with client.transaction("order", requires=[]) as tx:
            for amount in (30, 5):
                call = await tx.outgoing("seller/sell")
                call.set_status(
                    await asyncio.to_thread(post, f"{seller}/sell", amount, call.headers)
                )
                await tx.try_("bank.freeze", {"amount": 1})

    ids = ["sell/freeze", "freeze", "sell-2/freeze", "freeze-2"]
    assert [branch.id for branch in tx.outcome.branches] == ids
    assert tx.outcome.confirmed
    assert world.bank.account == (63, 0)


async def test_joined_http_branches_are_rolled_back_with_the_block(
    world: World, client: trypact.Client
) -> None:
    with serving(world, sell=sell) as seller:
        with pytest.raises(KeyError):
            async with client.transaction("order", xid="17", requires=[]) as tx:
                call = await tx.outgoing("sell")
                call.set_status(await asyncio.to_thread(post, f"{seller}/sell", 30, call.headers))
                raise KeyError("price")
        assert (await client.wait("17")).cancelled

    assert world.bank.account == (100, 0)


async def test_block_with_http_call_without_status_is_rolled_back(
    world: World, client: trypact.Client
) -> None:
    with serving(world, sell=sell) as seller:
        reason = "the call 'seller/sell' has no definite status. .*trypact.call_id"
        with pytest.raises(errors.TryUnsettled, match=reason):
            async with client.transaction("order", xid="17", requires=[]) as tx:
                call = await tx.outgoing("seller/sell")
                assert await asyncio.to_thread(post, f"{seller}/sell", 30, call.headers) == 200

        assert (await client.wait("17")).cancelled
    assert world.bank.account == (100, 0)


async def test_http_call_leaves_no_receipt_when_an_error_handler_hides_the_failure_of_a_block(
    world: World, client: trypact.Client
) -> None:
    def behind_middleware(client: trypact.SyncClient) -> Any:
        with client.joined(flask.request.headers.items()):
            try:
                with client.joined():
                    raise KeyError("price")
            except KeyError:
                return {"error": "no price"}

    with serving(world, sell=behind_middleware) as seller, pytest.raises(errors.CallNotJoined):
        async with client.transaction("order", xid="17", requires=[]) as tx:
            await tx.try_("bank.freeze", {"amount": 1})
            call = await tx.outgoing("sell")
            call.set_status(await asyncio.to_thread(post, f"{seller}/sell", 30, call.headers))

    assert (await client.wait("17")).cancelled


async def test_repeated_run_raises_already_confirmed_when_its_service_does_not_join_again(
    world: World, client: trypact.Client
) -> None:
    async def order(url: str) -> None:
        async with client.transaction("order", xid="17", requires=[]) as tx:
            call = await tx.outgoing("sell")
            call.set_status(await asyncio.to_thread(post, url, 30, call.headers))

    with serving(world, sell=sell, from_cache=lambda client: {}) as seller:
        await order(f"{seller}/sell")
        with pytest.raises(errors.AlreadyConfirmed, match="must also join a retried call"):
            await order(f"{seller}/from_cache")

    assert world.bank.account == (70, 0)


async def test_http_call_can_be_repeated_with_its_headers(
    world: World, client: trypact.Client
) -> None:
    failing = iter([True, False])

    def sell_and_fail(client: trypact.SyncClient) -> Any:
        sold = sell(client)
        return ("gateway timeout", 504) if next(failing) else sold

    with serving(world, sell=sell_and_fail) as seller:
        async with client.transaction("order", requires=[]) as tx:
            call = await tx.outgoing("sell")
            for answer in (504, 200):
                status = await asyncio.to_thread(post, f"{seller}/sell", 30, call.headers)
                assert status == answer
                call.set_status(status)

    assert [branch.id for branch in tx.outcome.branches] == ["sell/freeze"]
    assert world.bank.account == (70, 0)


async def test_sync_services_propagate_transactions_over_http(
    world: World,
) -> None:
    def work() -> None:
        with serving(world, sell=sell) as seller:

            def order(client: trypact.SyncClient) -> Any:
                with client.joined(flask.request.headers.items()) as tx:
                    call = tx.outgoing("seller/sell")
                    call.set_status(post(f"{seller}/sell", flask.request.json, call.headers))
                return {}

            def forget(client: trypact.SyncClient) -> Any:
                with client.joined(flask.request.headers.items()) as tx:
                    tx.outgoing("seller/sell")
                return {}

            with (
                serving(world, order=order, forget=forget) as office,
                trypact.SyncClient(world.endpoint, request_timeout=SECONDS_MAX) as client,
            ):
                with client.transaction("order", requires=[]) as tx:
                    call = tx.outgoing("office/order")
                    call.set_status(post(f"{office}/order", 30, call.headers))
                assert [branch.id for branch in tx.outcome.branches] == ["order/sell/freeze"]

                with (
                    pytest.raises(errors.TryUnsettled),
                    client.transaction("order", requires=[]) as tx,
                ):
                    call = tx.outgoing("office/forget")
                    call.set_status(post(f"{office}/forget", 30, call.headers))

    await asyncio.to_thread(work)
    assert world.bank.account == (70, 0)


async def test_outgoing_http_call_is_rejected_outside_the_block(client: trypact.Client) -> None:
    block = client.transaction("order", xid="17", requires=[])
    with pytest.raises(errors.InvalidRequest, match="has not begun; use sell inside"):
        await block.outgoing("sell")
    async with block as tx:
        pass
    with pytest.raises(errors.InvalidRequest, match="has ended; use sell inside"):
        await tx.outgoing("sell")
    with pytest.raises(errors.UnknownTransaction):
        await client.get("17")

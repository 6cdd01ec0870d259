"""gRPC services that join the transaction of their caller."""

import asyncio
import contextlib
import contextvars
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent import futures
from typing import Any

import grpc
import grpc.aio
import pytest
import trypact
from google.protobuf.struct_pb2 import Struct
from trypact import Action, errors, instrumentation
from trypact._enums import Decision
from trypact.contrib.interceptors import (
    ClientInterceptor,
    SyncClientInterceptor,
    SyncServerInterceptor,
)

from tests.sdk.client.grpc_seller import (
    Method,
    amount,
    calling,
    handlers,
    serving,
    stub,
)
from tests.support.waiting import SECONDS_MAX
from tests.support.world import World

FREEZE = Action("bank.freeze", request=Struct, result=Struct)


@pytest.fixture
async def seller(client: trypact.Client) -> AsyncIterator[str]:
    """The address of a service whose method is decorated with `joins`."""

    @trypact.joins(client, FREEZE)
    async def Sell(request: Struct, context: Any) -> Struct:  # noqa: N802
        return amount(-1)

    async with serving(Sell=Sell) as address:
        yield address


@pytest.fixture
async def sell(seller: str) -> AsyncIterator[Callable[..., Awaitable[Struct]]]:
    async with calling(seller, "Sell") as stub:
        yield stub


@pytest.fixture
async def sell_without_interceptor(seller: str) -> AsyncIterator[Any]:
    async with grpc.aio.insecure_channel(seller) as channel:
        yield stub(channel, "Sell")


async def test_joined_grpc_call_is_a_confirmed_branch(
    world: World, client: trypact.Client, sell: Any
) -> None:
    async with client.transaction("order", requires=[]) as tx:
        first = await sell(amount(30))
        await tx.try_("bank.freeze", {"amount": 1})
        await sell(amount(5))

    assert first["frozen"] == 30
    assert [b.id for b in tx.outcome.branches] == ["Sell/freeze", "freeze", "Sell-2/freeze"]
    assert tx.outcome.confirmed
    assert world.bank.account == (64, 0)


async def test_joined_branches_are_rolled_back_with_the_block(
    world: World, client: trypact.Client, sell: Any
) -> None:
    with pytest.raises(KeyError):
        async with client.transaction("order", xid="17", requires=[]):
            await sell(amount(30))
            raise KeyError("price")

    assert (await client.wait("17")).cancelled
    assert world.bank.account == (100, 0)


async def test_joined_call_returns_refusal_as_status_and_cancels(
    world: World, client: trypact.Client, sell: Any
) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        async with client.transaction("order", xid="17", requires=[]):
            await sell(amount(500))

    assert caught.value.code() is grpc.StatusCode.FAILED_PRECONDITION
    assert str(caught.value.details()).startswith("BRANCH_REFUSED: bank.freeze refused")
    assert (await client.wait("17")).refused_branch_id == "Sell/freeze"


async def test_joined_call_repeated_with_its_id_is_the_same_branch(
    world: World, client: trypact.Client, sell: Any
) -> None:
    async with client.transaction("order", requires=[]) as tx:
        answers = []
        for _ in range(2):
            with trypact.call_id("first"):
                answers.append(await sell(amount(30)))

    assert answers[0] == answers[1]
    assert [b.id for b in tx.outcome.branches] == ["first/freeze"]
    assert world.bank.account == (70, 0)


async def test_joined_call_repeated_with_other_content_is_rejected(
    client: trypact.Client, sell: Any
) -> None:
    with pytest.raises(grpc.aio.AioRpcError, match="BRANCH_CONFLICT"):
        async with client.transaction("order", requires=[]):
            for cents in (30, 31):
                with trypact.call_id("first"):
                    await sell(amount(cents))


async def test_second_call_after_a_success_in_one_call_id_context_prevents_the_commit(
    world: World, client: trypact.Client, sell: Any
) -> None:
    with pytest.raises(errors.TryUnsettled):
        async with client.transaction("order", xid="17", requires=[]):
            with trypact.call_id("first"):
                await sell(amount(30))
                with pytest.raises(
                    errors.InvalidRequest, match="give each call its own context and id"
                ):
                    await sell(amount(30))

    assert (await client.wait("17")).cancelled


async def test_method_that_calls_a_joining_method_twice_adds_two_branches(
    world: World, client: trypact.Client
) -> None:
    @trypact.joins(client, FREEZE)
    async def sell(request: Struct, servicer: Any) -> Struct:
        return request

    async def sell_two(request: Struct, servicer: Any) -> Struct:
        await sell(request, servicer)
        return await sell(request, servicer)

    async with (
        serving(Sell=sell_two) as address,
        calling(address, "Sell") as call,
        client.transaction("order", requires=[]),
    ):
        await call(amount(10))

    assert world.bank.account == (80, 0)


@pytest.mark.parametrize(
    ("xid", "reason"), [("never", "UNKNOWN_TRANSACTION"), ("confirmed", "XID_CONFLICT")]
)
async def test_joining_unknown_or_confirmed_xid_is_rejected(
    client: trypact.Client, sell: Any, sell_without_interceptor: Any, xid: str, reason: str
) -> None:
    async with client.transaction("order", xid="confirmed", requires=[]):
        await sell(amount(1))

    with pytest.raises(grpc.aio.AioRpcError) as caught:
        metadata = (("trypact-xid", xid), ("trypact-call", "late"))
        await sell_without_interceptor(amount(1), metadata=metadata)

    assert caught.value.code() is grpc.StatusCode.FAILED_PRECONDITION
    assert str(caught.value.details()).startswith(reason)


async def test_joining_without_a_call_id_is_rejected(sell_without_interceptor: Any) -> None:
    with pytest.raises(grpc.aio.AioRpcError, match=r"INVALID_ARGUMENT.*but no trypact-call"):
        await sell_without_interceptor(amount(1), metadata=(("trypact-xid", "17"),))


async def test_joins_rejects_calls_without_transaction(world: World, sell: Any) -> None:
    with pytest.raises(grpc.aio.AioRpcError, match=r"NO_TRANSACTION.*required=False"):
        await sell(amount(30))
    assert world.bank.account == (100, 0)


async def test_joins_runs_the_method_when_no_transaction_is_required(
    client: trypact.Client,
) -> None:
    @trypact.joins(client, FREEZE, required=False)
    async def sell(request: Struct, context: Any) -> Struct:
        return request

    async with serving(Sell=sell) as address, calling(address, "Sell") as call:
        assert await call(amount(1)) == amount(1)


async def test_client_joined_adds_several_branches(world: World, client: trypact.Client) -> None:
    seen = []

    async def sell(request: Struct, servicer: Any) -> Struct:
        async with client.joined() as tx:
            await tx.try_(FREEZE, request)
            await tx.try_(FREEZE, amount(2), id="fee")
            seen.append((tx.xid, instrumentation.current()))
        return request

    async with (
        serving(Sell=sell) as address,
        calling(address, "Sell") as call,
        client.transaction("order", xid="17", requires=[]) as tx,
    ):
        here = instrumentation.current()
        await call(amount(30))

    assert [b.id for b in tx.outcome.branches] == ["Sell/freeze", "Sell/fee"]
    assert seen == [("17", instrumentation.Context("17"))]
    assert (here, instrumentation.current()) == (instrumentation.Context("17"), None)
    assert world.bank.account == (68, 0)


async def test_exception_in_joined_block_cancels_the_transaction(
    world: World, client: trypact.Client
) -> None:
    async def sell(request: Struct, servicer: Any) -> Struct:
        try:
            async with client.joined() as tx:
                await tx.try_(FREEZE, request)
                raise KeyError("price")
        except KeyError:
            return request

    async with serving(Sell=sell) as address, calling(address, "Sell") as call:
        with pytest.raises(trypact.TransactionCancelled) as caught:
            async with client.transaction("order", requires=[]):
                await call(amount(30))

    assert caught.value.reason == "in call Sell: KeyError: 'price'"
    assert (await client.wait(caught.value.outcome.xid)).cancelled
    assert world.bank.account == (100, 0)


async def test_transaction_propagates_through_several_services(
    world: World, client: trypact.Client, sell: Any
) -> None:
    async def pass_on(request: Struct, servicer: Any) -> Struct:
        async with client.joined():
            return await sell(request)  # type: ignore[no-any-return]

    async with (
        serving(Order=pass_on) as address,
        calling(address, "Order") as order,
        client.transaction("order", requires=[]) as tx,
    ):
        await order(amount(30))
        await order(amount(5))

    ids = [b.id for b in tx.outcome.branches]
    assert ids == ["Order/Sell/freeze", "Order-2/Sell/freeze"]
    assert world.bank.account == (65, 0)


@pytest.mark.parametrize("fault", ["no block", "a later block fails", "an error status"])
async def test_method_leaves_no_receipt_unless_it_has_joined_and_finished(
    world: World, client: trypact.Client, sell: Any, fault: str
) -> None:
    async def pass_on(request: Struct, servicer: Any) -> Struct:
        await sell(request)
        if fault != "no block":
            async with client.joined():
                pass
        if fault == "an error status":
            servicer.set_code(grpc.StatusCode.NOT_FOUND)
        if fault == "a later block fails":
            with contextlib.suppress(KeyError):
                async with client.joined():
                    raise KeyError("price")
        return request

    async with serving(Order=pass_on) as address, grpc.aio.insecure_channel(address) as channel:
        with pytest.raises((errors.CallNotJoined, errors.TransactionCancelled)):
            async with client.transaction("order", xid="17", requires=[]):
                call = await trypact.OutgoingCall.begin("Order")
                # A gateway reports every response as a success.
                await stub(channel, "Order")(amount(30), metadata=(*call.headers.items(),)).code()
                call.set_status(200)

    assert (await client.wait("17")).cancelled
    assert world.bank.account == (100, 0)


async def test_interceptor_keeps_repeated_keys_of_other_metadata(client: trypact.Client) -> None:
    seen: list[Any] = []

    async def look(request: Struct, servicer: Any) -> Struct:
        async with client.joined():
            seen.extend(value for key, value in servicer.invocation_metadata() if key == "shop")
        return request

    async with (
        serving(Look=look) as address,
        calling(address, "Look") as call,
        client.transaction("order", requires=[]),
    ):
        await call(amount(1), metadata=(("shop", "north"), ("shop", "south")))

    assert seen == ["north", "south"]


@pytest.mark.real_time
async def test_block_with_unanswered_call_is_rolled_back(
    world: World, client: trypact.Client
) -> None:
    called = asyncio.Event()

    async def hang(request: Struct, servicer: Any) -> Struct:
        called.set()
        return await asyncio.Future()

    async with serving(Sell=hang) as address, calling(address, "Sell") as call:
        with pytest.raises(errors.TryUnsettled, match=r"the call '/seller\.Seller/Sell"):
            async with client.transaction("order", xid="17", requires=[]) as tx:
                await tx.try_("bank.freeze", {"amount": 1})
                with pytest.raises(grpc.aio.AioRpcError):
                    await call(amount(1), timeout=2.0)

    assert called.is_set()
    assert (await client.wait("17")).decision is Decision.CANCEL
    assert world.bank.account == (100, 0)


async def test_block_with_oversized_response_is_rolled_back(
    world: World, client: trypact.Client
) -> None:
    @trypact.joins(client, FREEZE)
    async def sell(request: Struct, servicer: Any) -> Struct:
        return request

    interceptors: Any = [ClientInterceptor()]
    few_bytes = [("grpc.max_receive_message_length", 4)]
    async with (
        serving(Sell=sell) as address,
        grpc.aio.insecure_channel(address, options=few_bytes, interceptors=interceptors) as channel,
    ):
        with pytest.raises(errors.TryUnsettled, match=r"Seller/Sell.*RESOURCE_EXHAUSTED"):
            async with client.transaction("order", xid="17", requires=[]):
                with pytest.raises(grpc.aio.AioRpcError, match="larger than max"):
                    await stub(channel, "Sell")(amount(30))

    assert (await client.wait("17")).cancelled
    assert world.bank.account == (100, 0)


@pytest.mark.real_time
async def test_unanswered_nested_call_rolls_back_the_first_block(
    client: trypact.Client,
) -> None:
    async def hang(request: Struct, servicer: Any) -> Struct:
        return await asyncio.Future()

    async with serving(Sell=hang) as far, calling(far, "Sell") as sell:

        async def ignore_error(request: Struct, servicer: Any) -> Struct:
            with contextlib.suppress(grpc.aio.AioRpcError):
                await sell(request, timeout=0.2)
            return request

        async with serving(Order=ignore_error) as address, calling(address, "Order") as order:
            with pytest.raises(errors.TryUnsettled):
                async with client.transaction("order", requires=[]):
                    with pytest.raises(grpc.aio.AioRpcError, match="TRY_UNSETTLED"):
                        await order(amount(1))


async def test_call_after_the_end_of_its_block_starts_nothing(
    world: World, client: trypact.Client, sell: Any
) -> None:
    ended = asyncio.Event()

    async def call_late() -> None:
        await ended.wait()
        await sell(amount(1))

    async with client.transaction("order", xid="17", requires=[]):
        late_call = asyncio.create_task(call_late())
    ended.set()

    with pytest.raises(errors.InvalidRequest, match=r"the block of .* has ended"):
        await late_call
    assert world.bank.account == (100, 0)


async def test_optional_call_with_not_found_status_allows_commit(
    world: World, client: trypact.Client
) -> None:
    async def missing(request: Struct, servicer: Any) -> Struct:
        await servicer.abort(grpc.StatusCode.NOT_FOUND, "no such thing")
        return request

    async with (
        serving(Find=missing) as address,
        calling(address, "Find") as find,
        client.transaction("order", requires=[]) as tx,
    ):
        with trypact.optional(), pytest.raises(grpc.aio.AioRpcError, match="no such thing"):
            await find(amount(1))
        await tx.try_("bank.freeze", {"amount": 1})

    assert tx.outcome.confirmed


# ---------------------------------------------------------------- without an event loop


@contextlib.contextmanager
def serving_on_threads(**methods: Method) -> Iterator[str]:
    with futures.ThreadPoolExecutor(4) as threads:
        server = grpc.server(threads, interceptors=[SyncServerInterceptor()])
        server.add_generic_rpc_handlers((handlers(methods),))
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        yield f"127.0.0.1:{port}"
        server.stop(0).wait()


@contextlib.contextmanager
def calling_synchronously(address: str, method: str) -> Iterator[Any]:
    with grpc.insecure_channel(address) as channel:
        yield stub(grpc.intercept_channel(channel, SyncClientInterceptor()), method)


async def test_sync_services_join_the_transaction(world: World) -> None:
    def work() -> None:
        with trypact.SyncClient(world.endpoint, request_timeout=SECONDS_MAX) as client:

            @trypact.joins(client, FREEZE, required=False)
            def sell(request: Struct, servicer: Any) -> Struct:
                return amount(-1)

            def fee(request: Struct, servicer: Any) -> Struct:
                with client.joined() as tx:
                    return tx.try_(FREEZE, request)

            with (
                serving_on_threads(Sell=sell, Fee=fee) as address,
                calling_synchronously(address, "Sell") as sells,
                calling_synchronously(address, "Fee") as takes_fee,
            ):
                assert sells(amount(1))["amount"] == -1
                for _run in range(2):
                    with client.transaction("order", xid="17", requires=[]) as tx:
                        assert sells(amount(30))["frozen"] == 30
                        takes_fee.future(amount(2)).result()
                assert [b.id for b in tx.outcome.branches] == ["Sell/freeze", "Fee/freeze"]
                with pytest.raises(grpc.RpcError, match="NO_TRANSACTION"):
                    takes_fee(amount(1))

    await asyncio.to_thread(work)
    assert world.bank.account == (68, 0)


async def test_call_from_a_thread_pool_is_rejected_unless_it_has_the_context(world: World) -> None:
    def work() -> None:
        with trypact.SyncClient(world.endpoint) as client:
            sell = trypact.joins(client, FREEZE)(lambda request, servicer: request)
            with (
                serving_on_threads(Sell=sell) as address,
                calling_synchronously(address, "Sell") as sells,
                futures.ThreadPoolExecutor(1) as pool,
                client.transaction("order", requires=[]),
            ):
                with pytest.raises(grpc.RpcError, match=r"NO_TRANSACTION.*copy_context"):
                    pool.submit(sells, amount(1)).result()
                pool.submit(contextvars.copy_context().run, sells, amount(30)).result()
            with pytest.raises(errors.NoTransaction):
                client.joined([("host", "bank")])

    await asyncio.to_thread(work)
    assert world.bank.account == (70, 0)


class BlockedCallbacks(grpc.UnaryUnaryClientInterceptor):  # type: ignore[type-arg]
    """Blocks the thread that runs the callbacks of calls."""

    def __init__(self) -> None:
        self.released = threading.Event()

    def intercept_unary_unary(self, continuation: Any, details: Any, request: Any) -> Any:
        call = continuation(details, request)
        call.add_done_callback(lambda done: self.released.wait(SECONDS_MAX))
        return call


async def test_sync_call_is_settled_before_slow_callbacks_end(
    world: World,
) -> None:
    def work() -> None:
        blocked = BlockedCallbacks()
        with (
            trypact.SyncClient(world.endpoint, request_timeout=SECONDS_MAX) as client,
            serving_on_threads(Sell=trypact.joins(client, FREEZE)(lambda *_: None)) as address,
            grpc.insecure_channel(address) as channel,
        ):
            sell = stub(grpc.intercept_channel(channel, SyncClientInterceptor(), blocked), "Sell")
            with client.transaction("order", requires=[]) as tx:
                sell.future(amount(1)).result()
            blocked.released.set()
            assert tx.outcome.confirmed

    await asyncio.to_thread(work)


async def test_sync_block_with_unanswered_future_is_rolled_back(
    world: World,
) -> None:
    def work() -> None:
        answered = threading.Event()
        with (
            trypact.SyncClient(world.endpoint, request_timeout=SECONDS_MAX) as client,
            serving_on_threads(
                Sell=lambda request, servicer: answered.wait(SECONDS_MAX)
            ) as address,
            calling_synchronously(address, "Sell") as sell,
        ):
            with (
                pytest.raises(errors.TryUnsettled, match="Seller/Sell' has no"),
                client.transaction("order", requires=[]),
            ):
                sell.future(amount(1))
            answered.set()

    await asyncio.to_thread(work)


async def test_sync_call_in_an_async_block_is_rejected(
    client: trypact.Client,
) -> None:
    with (
        calling_synchronously("127.0.0.1:1", "Sell") as call,
        pytest.raises(errors.InvalidRequest, match="opened by a Client"),
    ):
        async with client.transaction("order", requires=[]):
            call(amount(1))


@pytest.mark.parametrize(
    ("client", "options", "message"),
    [
        (trypact.Client("127.0.0.1:1"), {}, r"is not async, so client must be a SyncClient"),
        (None, {}, r"client must be a SyncClient, got NoneType"),
        (
            trypact.SyncClient("127.0.0.1:1"),
            {"action": "bank.freeze"},
            "action must be an Action .*, got 'bank.freeze'",
        ),
        (
            trypact.SyncClient("127.0.0.1:1"),
            {"kind": "message"},
            "kind must be tcc or saga, got 'message'",
        ),
    ],
)
def test_joins_rejects_invalid_arguments(
    client: Any, options: dict[str, Any], message: str
) -> None:
    def sell(request: Struct, servicer: Any) -> Struct:
        return request

    with pytest.raises((TypeError, errors.InvalidRequest), match=message):
        trypact.joins(client, **{"action": FREEZE, **options})(sell)


async def test_client_joined_requires_an_incoming_transaction(client: trypact.Client) -> None:
    with pytest.raises(trypact.NoTransaction):
        client.joined()
    async with client.transaction("order", requires=[]):
        with pytest.raises(errors.InvalidRequest, match="use its try_"):
            client.joined()


async def test_client_joined_names_the_alternatives_in_a_handler(world: World) -> None:
    caught: list[str] = []
    client = trypact.SyncClient(world.endpoint)
    shop = trypact.Participant("shop", fence=world.bank.fence)

    @shop.tcc("sell")
    class Sell:
        def try_(self, call: trypact.Call[Any], connection: Any) -> None:
            with pytest.raises(trypact.NoTransaction) as error:
                client.joined()
            caught.append(str(error.value))

        def confirm(self, call: trypact.Call[Any], connection: Any) -> None: ...

        def cancel(self, call: trypact.Call[Any], connection: Any) -> None: ...

    async with shop.serve(coordinator=world.endpoint) as server:
        await server.wait_registered()
        await asyncio.to_thread(client.execute, "order", [trypact.tcc("shop.sell")])
    client.close()
    (message,) = caught
    assert message.startswith("a participant's handler cannot add branches to its transaction")

"""OrderService without its dependencies, and after a crash."""

import sqlite3
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc.aio
import pytest
import trypact
from sqlalchemy.exc import SQLAlchemyError
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact.testing import Environment
from trypact_shop.contracts.inventory import Line
from trypact_shop.contracts.order import Item
from trypact_shop.credentials.keys import load_keys
from trypact_shop.demo.clients import with_any_key
from trypact_shop.demo.cluster import ShopCluster, wait_for
from trypact_shop.participants.order.api.price_lookup import Prices
from trypact_shop.participants.order.api.service import OrderService
from trypact_shop.participants.order.api.submit import (
    OrderRequest,
    PricedOrder,
    Submission,
    execute,
)
from trypact_shop.participants.order.storage.tables import metadata
from trypact_shop.runtime.calls.interceptor import intercepted
from trypact_shop.runtime.persistence.database import open_database
from trypact_shop.v1 import order_pb2, order_pb2_grpc

from tests.support.shop.buyer import TIMEOUT, Buyer
from tests.support.shop.harnesses import FixedPrices
from tests.support.shop.keys import credentials

pytestmark = pytest.mark.long

# No process listens there.
NOWHERE = "127.0.0.1:1"


NAMES = ("order", "inventory", "balance", "member", "notification")


def ignore(call: Any, connection: Any) -> None:
    """Do nothing."""


@pytest.fixture
async def serve(tmp_path: Path) -> AsyncIterator[Any]:
    """Serves OrderService over given prices, with no coordinator; returns its stub."""
    engine = open_database(f"sqlite:///{tmp_path / 'order.db'}", metadata)
    server = grpc.aio.server()
    port = server.add_insecure_port("127.0.0.1:0")
    async with (
        trypact.Client(NOWHERE, request_timeout=0.2) as client,
        grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel,
    ):

        async def start(prices: Any) -> order_pb2_grpc.OrderServiceStub:
            service = OrderService(engine, client, prices)
            intercepted([service], load_keys("order", credentials()), SQLAlchemyError)(server)
            await server.start()
            return order_pb2_grpc.OrderServiceStub(with_any_key(channel, credentials()))

        yield start
        await server.stop(None)
    engine.dispose()


def _request(request_id: str = "r1") -> order_pb2.SubmitOrderRequest:
    request = order_pb2.SubmitOrderRequest(request_id=request_id, buyer_user_id=1)
    request.lines.add(sku_id=1, quantity=1)
    return request


async def test_order_stays_pending_when_the_coordinator_is_unavailable(
    serve: Any,
) -> None:
    orders = await serve(FixedPrices())
    expected = []
    for _ in range(2):
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await orders.SubmitOrder(_request(), timeout=TIMEOUT)
        assert raised.value.code() is grpc.StatusCode.UNAVAILABLE
        expected.append(raised.value.details())
    assert "retry the request with the same request_id" in expected[0]
    (order,) = (await orders.ListOrders(order_pb2.ListOrdersRequest(), timeout=TIMEOUT)).orders
    assert order.status == order_pb2.ORDER_STATUS_PENDING
    assert all(f"order {order.order_id}: " in details for details in expected)
    totals = await orders.GetOrderTotals(order_pb2.GetOrderTotalsRequest(), timeout=TIMEOUT)
    assert (totals.pending, totals.confirmed, totals.cancelled) == (1, 0, 0)


async def test_cancellation_of_a_pending_order_can_be_repeated(serve: Any) -> None:
    orders = await serve(FixedPrices())
    with pytest.raises(grpc.aio.AioRpcError):
        await orders.SubmitOrder(_request(), timeout=TIMEOUT)
    (order,) = (await orders.ListOrders(order_pb2.ListOrdersRequest(), timeout=TIMEOUT)).orders
    request = order_pb2.CancelOrderRequest(order_id=order.order_id, reason="by the buyer")
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await orders.CancelOrder(request, timeout=TIMEOUT)
    assert raised.value.code() is grpc.StatusCode.UNAVAILABLE


async def test_order_gets_no_number_when_its_lookups_are_unavailable(serve: Any) -> None:
    async with grpc.aio.insecure_channel(NOWHERE) as nowhere:
        orders = await serve(Prices(nowhere, nowhere, nowhere))
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await orders.SubmitOrder(_request(), timeout=TIMEOUT)
    assert raised.value.code() is grpc.StatusCode.UNAVAILABLE
    assert "member does not respond" in raised.value.details()
    listed = await orders.ListOrders(order_pb2.ListOrdersRequest(), timeout=TIMEOUT)
    assert list(listed.orders) == []


@pytest.mark.parametrize(
    "request_",
    [
        order_pb2.ListOrdersRequest(page_size=-1),
        order_pb2.ListOrdersRequest(page_size=201),
        order_pb2.ListOrdersRequest(page_token="x"),
        order_pb2.ListOrdersRequest(page_token="²"),
        order_pb2.ListOrdersRequest(page_token="9" * 20),
    ],
)
async def test_order_list_rejects_invalid_page_tokens(serve: Any, request_: Any) -> None:
    orders = await serve(FixedPrices())
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await orders.ListOrders(request_, timeout=TIMEOUT)
    assert raised.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert raised.value.details().startswith("page_")


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (trypact.Refuse("out_of_stock: 0 left"), "out_of_stock: 0 left"),
        (KeyError("sku"), "failed: try again later"),
    ],
)
@pytest.mark.parametrize("interactive", [False, True])
async def test_order_distinguishes_a_failure_from_a_refusal(
    tmp_path: Path, error: Exception, reason: str, interactive: bool
) -> None:
    fence = SqlAlchemyFence(sqlite_engine(tmp_path / "shop.db"))
    fence.create_tables()

    def handle(call: Any, connection: Any) -> None:
        if call.action == "inventory.reserve":
            raise error

    participants = {name: trypact.Participant(name, fence=fence) for name in NAMES}
    for name, verb in (("order", "create"), ("inventory", "reserve"), ("balance", "freeze")):
        participants[name].tcc(verb)(SimpleNamespace(try_=handle, confirm=ignore, cancel=ignore))
    participants["member"].subscribe("order.paid", verb="add_points")(ignore)
    participants["notification"].notice("send")(ignore)
    request = OrderRequest("r1", 1, [Line(1, 1)], [], None, interactive)
    priced = PricedOrder([Item(11, 1, "tea", 1, 900, 800)], [])

    async with Environment(list(participants.values())) as client:
        refused = await execute(client, Submission(1, request, priced))

    assert refused is not None
    assert (refused.participant, refused.reason) == ("inventory", reason)


def test_order_service_records_refusals_after_a_crash(
    cluster: ShopCluster,
) -> None:
    buyer, order = Buyer(cluster), cluster.participants["order"]
    request = buyer.request(quantity=11)
    order.stop()
    order.start(cluster.environment() | {"TRYPACT_SHOP_FAILPOINT": "order.create:try"})
    with ThreadPoolExecutor(1) as pool:
        lost = pool.submit(buyer.submit, request)
        order.wait_killed(TIMEOUT)
        assert isinstance(lost.exception(TIMEOUT), grpc.RpcError)
    order.start(cluster.environment())

    def refusal() -> order_pb2.Refusal | None:
        query = order_pb2.ListOrdersRequest(buyer_user_id=buyer.user_id)
        (found,) = cluster.order.ListOrders(query, timeout=TIMEOUT).orders
        return found.refusal if found.HasField("refusal") else None

    refused = wait_for("the refusal is recorded", refusal, TIMEOUT)
    assert refused is not None
    assert (refused.participant, refused.code) == ("inventory", "out_of_stock")
    assert buyer.holds_nothing()
    assert buyer.submit(request).refusal == refused


async def test_order_service_reports_a_database_error_as_unavailable(
    serve: Any, tmp_path: Path
) -> None:
    stub = await serve(FixedPrices())
    with closing(sqlite3.connect(tmp_path / "order.db")) as database:
        database.execute("DROP TABLE order_submission")

    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await stub.SubmitOrder(_request())

    assert raised.value.code() is grpc.StatusCode.UNAVAILABLE
    assert raised.value.details() == "the database does not respond (OperationalError)"

"""Parcels of paid orders: dispatched, locked, packed and shipped, or put back."""

import asyncio
import re
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import permutations
from types import SimpleNamespace
from typing import Any

import grpc
import httpx
import pytest
from sqlalchemy.exc import DBAPIError
from trypact import Kind, RetryLater, new_xid, payload
from trypact._call import Ok
from trypact_shop.contracts.errors import NotAnswering, NotFound, PreconditionFailed
from trypact_shop.contracts.warehouse import ParcelsRequest
from trypact_shop.demo.cluster import ShopCluster, wait_for
from trypact_shop.participants.warehouse import actions, shipments
from trypact_shop.participants.warehouse.packing import RETRY_AFTER_S, Packer
from trypact_shop.participants.warehouse.tables import State, shipment
from trypact_shop.runtime.web.providers import Provider
from trypact_shop.sandbox.faults import ResponseFault
from trypact_shop.v1 import inventory_pb2, order_pb2, warehouse_pb2

from tests.shop.delivery import shipment_of
from tests.support.shop import harnesses
from tests.support.shop.buyer import TIMEOUT, Buyer, Payer
from tests.support.shop.harnesses import Fixture
from tests.support.shop.participant_harness import ParticipantHarness
from tests.support.shop.payment_sandbox import PaymentSandbox

pytestmark = pytest.mark.long

LINES = [{"sku_id": 1, "quantity": 2}, {"sku_id": 2, "quantity": 1}]
PARCEL = {
    "order_id": 9,
    "shop_order_id": 1009,
    "packing": "standard",
    "express_company": "SF Express",
}
PARCELS = {
    "parcels": [
        PARCEL | {"shipment_id": 8, "warehouse_id": 1, "lines": LINES},
        PARCEL | {"shipment_id": 9, "warehouse_id": 2, "lines": LINES[:1]},
    ],
}


@pytest.fixture
def warehouse(harness_of: Callable[[Fixture], ParticipantHarness]) -> ParticipantHarness:
    """The warehouse with two open parcels of order 9: 8 and 9."""
    harness = harness_of(harnesses.WAREHOUSE)
    deliver(harness, "deduct", PARCELS)
    return harness


def deliver(harness: ParticipantHarness, verb: str, request: dict[str, Any]) -> None:
    """Deliver a message of a new transaction."""
    assert harness.call("deliver", verb, request, new_xid(), Kind.MESSAGE) == Ok()


def states(harness: ParticipantHarness) -> dict[int, State]:
    rows = harness.rows()["shipment"]
    return {row["shipment_id"]: State(row["state"]) for row in rows if row["order_id"] == 9}


def pieces(harness: ParticipantHarness) -> dict[tuple[int, int], tuple[int, int, int]]:
    """(locked, deducted, shipped) by sku and warehouse."""
    return {
        (row["sku_id"], row["warehouse_id"]): (row["locked"], row["deducted"], row["shipped"])
        for row in harness.rows()["local_stock"]
    }


def refunded(order_id: int, *lines: dict[str, int]) -> dict[str, Any]:
    """A request for warehouse.put_back."""
    return {"order_id": order_id, "lines": lines}


def requested(harness: ParticipantHarness) -> list[str]:
    """The shop's orders whose shipment was requested."""
    return [row["message_key"] for row in harness.rows()["trypact_outbox"]]


def test_warehouse_locks_the_pieces_of_unpaid_orders(
    harness_of: Callable[[Fixture], ParticipantHarness],
) -> None:
    warehouse = harness_of(harnesses.WAREHOUSE)
    deliver(warehouse, "lock", PARCELS)
    assert states(warehouse) == {8: State.LOCKED, 9: State.LOCKED}
    assert pieces(warehouse) == {(1, 1): (2, 2, 0), (1, 2): (2, 2, 0), (2, 1): (1, 0, 0)}
    with (
        warehouse.engine.begin() as connection,
        pytest.raises(PreconditionFailed, match="parcel 8 is LOCKED"),
    ):
        shipments.pack(connection, 8)


def test_warehouse_counts_a_parcel_once_when_several_messages_of_a_batch_name_it(
    harness_of: Callable[[Fixture], ParticipantHarness],
) -> None:
    warehouse = harness_of(harnesses.WAREHOUSE)
    first = {"parcels": PARCELS["parcels"][:1]}
    for verb, requests in {"lock": [first, first], "deduct": [first, PARCELS, PARCELS]}.items():
        messages = {new_xid(): request for request in requests}
        answers = warehouse.call_batch("deliver", verb, messages, Kind.MESSAGE)
        assert answers == dict.fromkeys(messages, Ok())
    assert states(warehouse) == {8: State.OPEN, 9: State.OPEN}
    assert pieces(warehouse) == {(1, 1): (0, 4, 0), (1, 2): (0, 4, 0), (2, 1): (0, 1, 0)}


def test_warehouse_does_not_deadlock_when_known_and_new_parcels_share_their_stock(
    warehouse: ParticipantHarness,
) -> None:
    def deduct(known_in: int, new_in: int) -> None:
        for number in range(100 * known_in, 100 * known_in + 20, 2):
            known = PARCEL | {"shipment_id": number, "warehouse_id": known_in, "lines": LINES[:1]}
            new = known | {"shipment_id": number + 1, "warehouse_id": new_in}
            deliver(warehouse, "lock", {"parcels": [known]})
            with warehouse.engine.begin() as connection:
                # Without the fence, which could retry the call after a deadlock.
                request = payload.decode(payload.encode({"parcels": [known, new]}), ParcelsRequest)
                call: Any = SimpleNamespace(request=request, xid="dispatch-1", branch_id="deduct")
                actions.deduct([call], connection)

    with ThreadPoolExecutor() as threads:
        list(threads.map(deduct, (1, 2), (2, 1)))
    assert pieces(warehouse) == {(1, 1): (0, 44, 0), (1, 2): (0, 44, 0), (2, 1): (0, 1, 0)}


@pytest.mark.parametrize("order", [*permutations(("lock", "lock", "deduct")), ("deduct",) * 2])
def test_warehouse_deducts_the_pieces_of_paid_orders_once_in_any_order_of_messages(
    harness_of: Callable[[Fixture], ParticipantHarness], order: Sequence[str]
) -> None:
    warehouse = harness_of(harnesses.WAREHOUSE)
    for verb in order:
        deliver(warehouse, verb, PARCELS)
    assert states(warehouse) == {8: State.OPEN, 9: State.OPEN}
    assert pieces(warehouse) == {(1, 1): (0, 4, 0), (1, 2): (0, 4, 0), (2, 1): (0, 1, 0)}


@pytest.mark.parametrize("order", [*permutations(("lock", "lock", "unlock")), ("unlock",) * 2])
def test_warehouse_unlocks_the_pieces_of_cancelled_orders_in_any_order_of_messages(
    harness_of: Callable[[Fixture], ParticipantHarness], order: Sequence[str]
) -> None:
    warehouse = harness_of(harnesses.WAREHOUSE)
    for verb in order:
        deliver(warehouse, verb, PARCELS)
    assert states(warehouse) == {8: State.PUT_BACK, 9: State.PUT_BACK}
    assert sum(locked for locked, _, _ in pieces(warehouse).values()) == 0
    assert sum(deducted for _, deducted, _ in pieces(warehouse).values()) == 4


def test_warehouse_handles_concurrent_messages_of_the_same_parcels(
    harness_of: Callable[[Fixture], ParticipantHarness],
) -> None:
    warehouse = harness_of(harnesses.WAREHOUSE)

    def send(number: int) -> None:
        """Deliver one of three messages of an order; retry it after an error, as a coordinator."""
        order_id, verb = 100 + number // 3, ("lock", "unlock", "lock")[number % 3]
        parcels = [each | {"order_id": order_id} for each in PARCELS["parcels"]]
        for place, parcel in enumerate(parcels):
            parcel["shipment_id"] = 10 * order_id + place
        request = SimpleNamespace(
            xid="dispatch-1",
            branch_id=verb,
            request=payload.decode(payload.encode({"parcels": parcels}), ParcelsRequest),
        )
        while True:
            try:
                with warehouse.engine.begin() as connection:
                    getattr(actions, verb)([request] if verb == "lock" else request, connection)
            except DBAPIError:
                continue
            return

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(send, range(45)))

    assert sum(locked for locked, _, _ in pieces(warehouse).values()) == 0
    assert sum(deducted for _, deducted, _ in pieces(warehouse).values()) == 4


@pytest.mark.parametrize("order", list(permutations(("deduct", "put_back"))))
def test_warehouse_puts_refunded_pieces_of_locked_parcels_back(
    harness_of: Callable[[Fixture], ParticipantHarness], order: Sequence[str]
) -> None:
    warehouse = harness_of(harnesses.WAREHOUSE)
    requests = {"deduct": PARCELS, "put_back": refunded(9, {"sku_id": 1, "quantity": 3})}
    deliver(warehouse, "lock", PARCELS)
    for verb in order:
        deliver(warehouse, verb, requests[verb])
    assert states(warehouse) == {8: State.OPEN, 9: State.OPEN}
    assert pieces(warehouse) == {(1, 1): (0, 2, 0), (1, 2): (0, 3, 0), (2, 1): (0, 1, 0)}


@pytest.mark.parametrize("order", list(permutations(("deduct", "put_back"))))
def test_warehouse_puts_refunded_pieces_back_when_another_shop_has_shipped_first(
    harness_of: Callable[[Fixture], ParticipantHarness], order: Sequence[str]
) -> None:
    warehouse = harness_of(harnesses.WAREHOUSE)
    line = {"sku_id": 3, "quantity": 1}
    other = PARCEL | {"shipment_id": 10, "shop_order_id": 2009, "warehouse_id": 1, "lines": [line]}
    parcels = {"parcels": [*PARCELS["parcels"], other]}
    requests = {"deduct": parcels, "put_back": refunded(9, line)}
    deliver(warehouse, "ship", parcels | {"shop_order_id": 1009})
    for verb in order:
        deliver(warehouse, verb, requests[verb])
    assert states(warehouse) == {8: State.SHIPPED, 9: State.SHIPPED, 10: State.PUT_BACK}
    assert pieces(warehouse)[3, 1] == (0, 0, 0)


def test_warehouse_requests_the_shipment_when_the_last_parcel_is_packed(
    warehouse: ParticipantHarness,
) -> None:
    with warehouse.engine.begin() as connection:
        shipments.pack(connection, 8)
        shipments.pack(connection, 8)
    assert requested(warehouse) == []
    with warehouse.engine.begin() as connection:
        shipments.pack(connection, 9, "ZTO Express", "ZTO-1")
        shipments.pack(connection, 9)
    assert requested(warehouse) == ["1009"]
    numbers = {row["shipment_id"]: row["parcel_number"] for row in warehouse.rows()["shipment"]}
    assert (numbers[8], numbers[9]) == ("W1-8", "ZTO-1")


def test_warehouse_rejects_packing_a_packed_parcel_with_another_number(
    warehouse: ParticipantHarness,
) -> None:
    with warehouse.engine.begin() as connection:
        shipments.pack(connection, 8)
        with pytest.raises(PreconditionFailed, match="parcel 8 is PACKED with the number W1-8"):
            shipments.pack(connection, 8, parcel_number="SF2")
        with pytest.raises(PreconditionFailed, match="parcel 8 is packed for SF Express"):
            shipments.pack(connection, 8, "ZTO")
        with pytest.raises(NotFound):
            shipments.pack(connection, 17)


async def test_warehouse_packs_parcels_by_time(warehouse: ParticipantHarness) -> None:
    (deducted_at,) = {r["deduct_time"] for r in warehouse.rows()["shipment"] if r["order_id"] == 9}
    packer = Packer(warehouse.engine, express=None)
    await packer.pack_due(deducted_at - 1)
    assert set(states(warehouse).values()) == {State.OPEN}
    await packer.pack_due(deducted_at)
    assert set(states(warehouse).values()) == {State.PACKED}


@pytest.fixture
def sandbox() -> PaymentSandbox:
    return PaymentSandbox(httpx.AsyncBaseTransport())


async def test_parcel_stays_open_until_the_carrier_responds(
    warehouse: ParticipantHarness, sandbox: PaymentSandbox
) -> None:
    packer = Packer(warehouse.engine, Provider("express", "/express", sandbox.http))
    sandbox.gateway.providers.responses.fault = ResponseFault.LOST
    with pytest.raises(NotAnswering, match="express returned the HTTP status 502"):
        await packer.pack(8)
    await packer.pack(9, number="SF9")
    assert states(warehouse) == {8: State.OPEN, 9: State.PACKED}

    sandbox.gateway.providers.responses.fault = ResponseFault.NONE
    await asyncio.gather(packer.pack(8), packer.pack(8))

    numbers = {row["shipment_id"]: row["parcel_number"] for row in warehouse.rows()["shipment"]}
    assert (numbers[8][:2], numbers[9]) == ("EX", "SF9")


@pytest.mark.parametrize("status", [422, 500])
async def test_packing_by_time_continues_after_an_error_and_retries_later(
    warehouse: ParticipantHarness, status: int
) -> None:
    errors = [httpx.Response(status)]

    def respond(request: httpx.Request) -> httpx.Response:
        if b"1009-8" in request.content and errors:
            return errors.pop()
        return httpx.Response(200, json={"parcel_number": "EX1"})

    http = httpx.AsyncClient(transport=httpx.MockTransport(respond))
    packer = Packer(warehouse.engine, Provider("express", "http://express", http))
    for seconds in (0, RETRY_AFTER_S - 1):
        await packer.pack_due(2**40 + seconds)
        assert states(warehouse) == {8: State.OPEN, 9: State.PACKED}
    await packer.pack_due(2**40 + RETRY_AFTER_S)
    assert states(warehouse)[8] is State.PACKED


async def test_packing_by_time_skips_a_parcel_that_is_put_back_meanwhile(
    warehouse: ParticipantHarness, sandbox: PaymentSandbox
) -> None:
    async def put_back(request: httpx.Request) -> None:
        if b"1009-8" in request.content:
            with warehouse.engine.begin() as connection:
                parcels = shipments.lock(connection, shipment.c.shipment_id == 8)
                shipments.put_back(connection, parcels)

    sandbox.http.event_hooks["request"].append(put_back)
    await Packer(warehouse.engine, Provider("express", "/express", sandbox.http)).pack_due(2**40)
    assert states(warehouse) == {8: State.PUT_BACK, 9: State.PACKED}


def test_warehouse_ships_only_packed_parcels(warehouse: ParticipantHarness) -> None:
    reason = warehouse.refusal_of(
        "try", "outbound", harnesses.OUTBOUND | {"order_id": 9, "shop_order_id": 1009}, "a"
    )
    assert reason == "not_packed: the parcels of order 1009 are OPEN"
    warehouse.confirm("outbound", harnesses.OUTBOUND, "b")
    assert pieces(warehouse) == {(1, 1): (0, 2, 2), (1, 2): (0, 2, 2), (2, 1): (0, 1, 0)}


@pytest.mark.parametrize("change", [{"pieces": 3}, {"parcel_number": "W1-1"}])
def test_warehouse_ships_no_parcels_that_differ_from_the_order(
    warehouse: ParticipantHarness, change: dict[str, Any]
) -> None:
    reason = warehouse.refusal_of("try", "outbound", harnesses.OUTBOUND | change)
    assert reason.startswith("parcels_differ: order 1007 has 4 pieces in W1-1, W2-2; expected ")


def test_warehouse_puts_refunded_pieces_back(warehouse: ParticipantHarness) -> None:
    with warehouse.engine.begin() as connection:
        shipments.pack(connection, 8)
    for quantity, expected in ((3, State.OPEN), (1, State.PUT_BACK)):
        deliver(warehouse, "put_back", refunded(9, {"sku_id": 1, "quantity": quantity}))
        assert states(warehouse) == {8: State.OPEN, 9: expected}
    assert pieces(warehouse) == {(1, 1): (0, 2, 0), (1, 2): (0, 2, 0), (2, 1): (0, 1, 0)}


def test_warehouse_requests_the_shipment_when_the_last_open_parcel_is_refunded(
    warehouse: ParticipantHarness,
) -> None:
    with warehouse.engine.begin() as connection:
        shipments.pack(connection, 9)
    deliver(warehouse, "put_back", refunded(9, *LINES))
    assert states(warehouse) == {8: State.PUT_BACK, 9: State.PACKED}
    assert requested(warehouse) == ["1009"]


def test_warehouse_receives_returned_pieces(warehouse: ParticipantHarness) -> None:
    warehouse.confirm("outbound", harnesses.OUTBOUND, "a")
    deliver(warehouse, "put_back", refunded(7, {"sku_id": 1, "quantity": 3}))
    assert pieces(warehouse) == {(1, 1): (0, 2, 0), (1, 2): (0, 2, 1), (2, 1): (0, 1, 0)}


def test_warehouse_retries_a_refund_of_unknown_and_of_leaving_parcels(
    warehouse: ParticipantHarness,
) -> None:
    warehouse.result_of("try", "outbound", harnesses.OUTBOUND, "a")
    for order_id, reason in ((7, "are SHIPPING"), (17, "are not recorded yet")):
        with pytest.raises(RetryLater, match=f"order {order_id} {reason}"):
            deliver(warehouse, "put_back", refunded(order_id))


# ---------------------------------------------------------------- with all processes


class Sender(Buyer):
    """A buyer with a paid order, whose 4 pieces are in two warehouses."""

    def __init__(self, cluster: ShopCluster) -> None:
        super().__init__(cluster, pieces=3)
        goods = inventory_pb2.Goods(
            sku_id=self.sku_id,
            shop_id=11,
            goods_name="tea",
            list_price_cents=900,
            price_cents=800,
            packing="fragile",
        )
        stock = inventory_pb2.AddStockRequest(goods=goods, warehouse_id=2, quantity=3)
        cluster.inventory.AddStock(stock, timeout=TIMEOUT)
        self.order = self.submit(self.request(quantity=4))

    def parcels(self) -> list[warehouse_pb2.Shipment]:
        """The parcels, once they are dispatched."""
        query = warehouse_pb2.ListShipmentsRequest(order_id=self.order.order_id)

        def find() -> list[warehouse_pb2.Shipment]:
            answer = self.cluster.warehouse.ListShipments(query, timeout=TIMEOUT)
            return list(answer.shipments)

        return wait_for("the order is dispatched", find, TIMEOUT)

    def pack(self, parcel: warehouse_pb2.Shipment) -> None:
        # Blank texts count as omitted.
        request = warehouse_pb2.PackShipmentRequest(
            shipment_id=parcel.shipment_id, express_company=" ", parcel_number=" "
        )
        self.cluster.warehouse.PackShipment(request, timeout=TIMEOUT)

    def shop_order(self) -> order_pb2.ShopOrder:
        query = order_pb2.GetOrderRequest(order_id=self.order.order_id)
        return self.cluster.order.GetOrder(query, timeout=TIMEOUT).order.shops[0]

    def wait_until_shipped(self) -> None:
        shipped = order_pb2.ORDER_STATUS_SHIPPED
        wait_for("the order is shipped", lambda: self.shop_order().status == shipped, TIMEOUT)


def test_order_is_shipped_when_all_its_parcels_are_packed(cluster: ShopCluster) -> None:
    sender = Sender(cluster)
    first, second = sender.parcels()
    assert {first.warehouse_id, second.warehouse_id} == {1, 2}
    assert (first.packing, first.express_company) == ("fragile", "SF Express")
    assert sender.local_stock() == (0, 4, 0)
    sender.pack(first)
    assert sender.shop_order().status == order_pb2.ORDER_STATUS_PAID
    sender.pack(second)
    sender.wait_until_shipped()
    parcel = sender.shop_order().parcel
    assert parcel.express_company == "SF Express"
    assert re.fullmatch(r"(EX\d{13}), (?!\1)EX\d{13}", parcel.parcel_number)
    sender.wait_for_local_stock((0, 0, 4))


@pytest.mark.soak
def test_parcel_leaves_by_itself_and_a_refund_takes_the_other_one(cluster: ShopCluster) -> None:
    sender = Sender(cluster)
    first, _ = sender.parcels()
    ship = partial(cluster.order.ShipOrder, timeout=TIMEOUT)
    with ThreadPoolExecutor() as threads:
        answers = list(threads.map(ship, [shipment_of(first, "SF1")] * 3))
    assert not any(answer.HasField("refusal") for answer in answers)
    assert sender.local_stock() == (0, 1, 3)
    assert sender.shop_order().status == order_pb2.ORDER_STATUS_PAID

    refund = order_pb2.RefundOrderRequest(order_id=sender.order.order_id, reason="by the buyer")
    assert not cluster.order.RefundOrder(refund, timeout=TIMEOUT).HasField("refusal")

    sender.wait_for_local_stock((0, 0, 3))
    sender.wait_until_shipped()
    (item,) = sender.shop_order().items
    assert (item.shipped_quantity, item.refunded_quantity) == (3, 1)
    query = inventory_pb2.GetStockRequest(sku_ids=[sender.sku_id])
    stocks = cluster.inventory.GetStock(query, timeout=TIMEOUT).stocks
    assert {stock.warehouse_id: stock.sold for stock in stocks} == {1: 3, 2: 0}


@pytest.mark.soak
def test_packed_parcel_leaves_when_the_seller_has_shipped_the_other_one(
    cluster: ShopCluster,
) -> None:
    sender = Sender(cluster)
    first, second = sender.parcels()
    sender.pack(first)
    cluster.order.ShipOrder(shipment_of(second, "SF2"), timeout=TIMEOUT)
    sender.wait_until_shipped()
    sender.wait_for_local_stock((0, 0, 4))


def test_parcels_of_a_refunded_order_are_put_back(cluster: ShopCluster) -> None:
    sender = Sender(cluster)
    first, _ = sender.parcels()
    sender.pack(first)
    refund = order_pb2.RefundOrderRequest(order_id=sender.order.order_id, reason="by the buyer")
    assert not cluster.order.RefundOrder(refund, timeout=TIMEOUT).HasField("refusal")
    sender.wait_for_local_stock((0, 0, 0))
    assert {parcel.state for parcel in sender.parcels()} == {warehouse_pb2.SHIPMENT_STATE_PUT_BACK}
    with pytest.raises(grpc.RpcError) as raised:
        sender.pack(first)
    assert raised.value.code() is grpc.StatusCode.FAILED_PRECONDITION


@pytest.mark.soak
def test_parcels_of_an_order_that_its_shop_has_shipped_leave_the_warehouse(
    cluster: ShopCluster,
) -> None:
    sender = Sender(cluster)
    parcels = sender.parcels()
    by_hand = order_pb2.ShipOrderRequest(
        shop_order_id=sender.order.shops[0].order_id, express_company="SF", parcel_number="SF1"
    )
    assert not cluster.order.ShipOrder(by_hand, timeout=TIMEOUT).HasField("refusal")
    sender.wait_for_local_stock((0, 0, 4))
    with pytest.raises(grpc.RpcError, match="is SHIPPED"):
        sender.pack(parcels[0])
    assert {parcel.state for parcel in sender.parcels()} == {warehouse_pb2.SHIPMENT_STATE_SHIPPED}


def test_warehouse_deducts_locked_pieces_when_the_order_is_paid(cluster: ShopCluster) -> None:
    payer = Payer(cluster)
    payer.wait_for_local_stock((2, 0, 0))
    payer.pay()
    payer.wait_for_local_stock((0, 2, 0))
    payer.refund()
    payer.wait_for_local_stock((0, 0, 0))
    assert payer.stock() == (10, 0, 0)


def test_warehouse_unlocks_the_pieces_of_a_cancelled_order(cluster: ShopCluster) -> None:
    payer = Payer(cluster)
    payer.wait_for_local_stock((2, 0, 0))
    payer.cancel()
    payer.wait_for_local_stock((0, 0, 0))

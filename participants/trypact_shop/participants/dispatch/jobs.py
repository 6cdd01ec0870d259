"""The background job: splits orders, and passes their parcels to the warehouse."""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any

import grpc.aio
import trypact
from sqlalchemy import Connection, Engine, bindparam, select
from trypact import Action, Branch, message

from trypact_shop.contracts import warehouse
from trypact_shop.contracts.inventory import Line, Place
from trypact_shop.contracts.warehouse import (
    Parcel,
    ParcelsRequest,
    PutBackRequest,
    ShipParcelsRequest,
)
from trypact_shop.flows.flow import IDS_IN_LABEL_MAX
from trypact_shop.participants.dispatch.splitting import Destination, split
from trypact_shop.participants.dispatch.tables import dispatch_item, dispatch_order, split_order
from trypact_shop.runtime.messaging.topic_publisher import TopicPublisher
from trypact_shop.runtime.persistence.bulk_insert import insert_all
from trypact_shop.runtime.persistence.database import in_thread
from trypact_shop.runtime.persistence.grouping import Grouped
from trypact_shop.v1 import inventory_pb2, inventory_pb2_grpc, order_pb2, order_pb2_grpc

_TIMEOUT_S = 5.0
# Under load, orders are split this often in seconds. Each split needs a dozen queries.
_PAUSE_S = 0.5
# The name of the transactions.
_NAME = "order.dispatch"

_DISPATCHED = (
    select(dispatch_order)
    .where(dispatch_order.c.order_id.in_(bindparam("order_ids", expanding=True)))
    .order_by(dispatch_order.c.dispatch_order_id)
)
_ITEMS = (
    select(dispatch_item)
    .join(dispatch_order)
    .where(dispatch_order.c.order_id.in_(bindparam("order_ids", expanding=True)))
)


class DispatchPublisher(TopicPublisher):
    """Passes the parcels of orders to the warehouse.

    Args:
        engine: of the dispatch participant's database.
        client: of the coordinator.
        orders: the channel to the order service.
        inventory: the channel to the inventory service.
    """

    def __init__(
        self,
        engine: Engine,
        client: trypact.Client,
        orders: grpc.aio.Channel,
        inventory: grpc.aio.Channel,
    ) -> None:
        self._engine = engine
        self._client = client
        self._orders = order_pb2_grpc.OrderServiceStub(orders)
        self._inventory = inventory_pb2_grpc.InventoryServiceStub(inventory)
        self.topics = {
            "lock": self._dispatching(warehouse.LOCK),
            "deduct": self._dispatching(warehouse.DEDUCT),
            "unlock": self._dispatching(warehouse.UNLOCK),
            "put_back": self._put_back,
            "ship": self._ship,
        }

    def _dispatching(self, action: Action[ParcelsRequest, None]) -> Callable[..., Awaitable[None]]:
        """Return a function that calls an action of the warehouse with the parcels of orders."""
        # The orders of a batch share their queries.
        grouped = Grouped[int, None](partial(self._dispatch, action), size=250, pause_s=_PAUSE_S)

        async def dispatch(order_ids: list[int]) -> None:
            await asyncio.gather(*map(grouped, order_ids))

        return dispatch

    async def _dispatch(
        self, action: Action[ParcelsRequest, None], order_ids: Sequence[int]
    ) -> Sequence[None]:
        """Split orders, and call the action. The warehouse ignores duplicate calls.

        As many orders share a transaction as its label can name, because a transaction for each
        order would add two journal records to the three of its submission.
        """
        parcels = await self._split(sorted(set(order_ids)))
        with_parcels = sorted({parcel.order_id for parcel in parcels})

        async def start(first: int) -> None:
            these = with_parcels[first : first + IDS_IN_LABEL_MAX]
            request = ParcelsRequest([each for each in parcels if each.order_id in these])
            await self._start(these, message(action, request))

        await asyncio.gather(*map(start, range(0, len(with_parcels), IDS_IN_LABEL_MAX)))
        return [None] * len(order_ids)

    async def _start(self, order_ids: list[int], branch: Branch, xid: str | None = None) -> None:
        """Start a transaction that a search for any of its orders finds."""
        labels = {"order": ",".join(map(str, order_ids))}
        await self._client.execute(_NAME, [branch], xid=xid, labels=labels, wait_until="begun")

    async def _put_back(
        self,
        order_id: int,
        version: int,
        lines: list[dict[str, int]],
        shipped: Sequence[dict[str, int]] = (),
        is_return: bool = False,
    ) -> None:
        """Let the warehouse put refunded pieces back. Services have no parcels."""
        if lines and await self._split([order_id]):
            places = [Place(**place) for place in shipped]
            request = PutBackRequest(order_id, [Line(**line) for line in lines], places, is_return)
            xid = f"dispatch-{order_id}-put-back-{version}"
            await self._start([order_id], message(warehouse.PUT_BACK, request), xid=xid)

    async def _ship(self, order_id: int, shop_order_id: int) -> None:
        """Let the warehouse record that the parcels of a shop's order have left."""
        if parcels := await self._split([order_id]):
            branch = message(warehouse.SHIP, ShipParcelsRequest(shop_order_id, parcels))
            await self._start([order_id], branch)

    async def _split(self, order_ids: Sequence[int]) -> list[Parcel]:
        """Return the parcels of orders; split those that are new."""
        parcels = await in_thread(self._engine, find, order_ids)
        known = {parcel.order_id for parcel in parcels}
        new = [order_id for order_id in order_ids if order_id not in known]
        if not new:
            return parcels
        stocks, shop_orders = await asyncio.gather(
            self._inventory.GetOrderStock(
                inventory_pb2.GetOrderStockRequest(order_ids=new), timeout=_TIMEOUT_S
            ),
            self._orders.GetShopOrders(
                order_pb2.GetShopOrdersRequest(order_ids=new), timeout=_TIMEOUT_S
            ),
        )
        if found := split(shop_orders.shop_orders, stocks.stocks):
            parcels += await in_thread(self._engine, save, found)
        return parcels


def save(connection: Connection, parcels: Mapping[Destination, Sequence[Line]]) -> list[Parcel]:
    """Insert the parcels of orders that are not known, and return all with their numbers.

    The first split of an order is final. A later one can differ, because a packing can change.
    """
    # Sorted, because the lock and the deduction of an order can insert the same rows at once.
    order_ids = sorted({destination.order_id for destination in parcels})
    keys = ({"order_id": order_id} for order_id in order_ids)
    insert_all(connection, split_order, keys, skip_existing=True)
    earlier = find(connection, order_ids)
    known = {parcel.order_id for parcel in earlier}
    new = [each for each in sorted(parcels) if each.order_id not in known]
    insert_all(connection, dispatch_order, (each._asdict() for each in new))
    rows = connection.execute(_DISPATCHED, {"order_ids": [each.order_id for each in new]})
    saved = [_parcel(row, parcels[_destination(row)]) for row in rows]
    items = (
        {"dispatch_order_id": parcel.shipment_id, "sku_id": line.sku_id, "quantity": line.quantity}
        for parcel in saved
        for line in parcel.lines
    )
    insert_all(connection, dispatch_item, items)
    return earlier + saved


def find(connection: Connection, order_ids: Sequence[int]) -> list[Parcel]:
    """Return the parcels of the orders that are split."""
    # Read before the items: a concurrent split can commit between the two statements.
    dispatched = connection.execute(_DISPATCHED, {"order_ids": order_ids}).all()
    if not dispatched:
        return []
    lines: defaultdict[int, list[Line]] = defaultdict(list)
    for item in connection.execute(_ITEMS, {"order_ids": order_ids}):
        lines[item.dispatch_order_id].append(Line(item.sku_id, item.quantity))
    return [_parcel(row, lines[row.dispatch_order_id]) for row in dispatched]


def _parcel(row: Any, lines: Sequence[Line]) -> Parcel:
    by_sku = sorted(lines, key=lambda line: line.sku_id)
    return Parcel(row.dispatch_order_id, *_destination(row), lines=by_sku)


def _destination(row: Any) -> Destination:
    return Destination(*(getattr(row, name) for name in Destination._fields))

"""The state in which a run of the shop must end."""

import asyncio
import itertools
import json
from collections import Counter
from collections.abc import Sequence
from typing import Any

from sqlalchemy import Select, select
from trypact._concurrency.clock import now_us
from trypact_coordinator.core.sentences import cancel_reason
from trypact_coordinator.core.transaction import SETTLED
from trypact_coordinator.journal.row import labels_of
from trypact_shop.contracts.order import waiting_pieces
from trypact_shop.demo import invariants
from trypact_shop.demo.orders import Answers
from trypact_shop.flows.submit import xid_of
from trypact_shop.participants.order.storage.tables import Status, order_return, orders
from trypact_shop.v1 import (
    order_pb2,
    payment_pb2,
    payment_pb2_grpc,
    return_pb2,
    warehouse_pb2,
)

from tests.shop.sim.actions import Purchase, parcels_of
from tests.shop.sim.databases import Database
from tests.shop.sim.shop import SimulatedShop

_PENDING, _CANCELLED, _CREATED, _PAID, _SHIPPED, _RECEIVED, _CLOSED, _COMPLETED = range(1, 9)
# The statuses that an order can have later.
LATER = {
    _PENDING: {_CANCELLED, _CREATED, _PAID, _SHIPPED, _RECEIVED, _CLOSED, _COMPLETED},
    _CREATED: {_CANCELLED, _PAID, _SHIPPED, _RECEIVED, _CLOSED, _COMPLETED},
    _PAID: {_SHIPPED, _RECEIVED, _CLOSED, _COMPLETED},
    _SHIPPED: {_RECEIVED, _CLOSED, _COMPLETED},
    _RECEIVED: {_CLOSED, _COMPLETED},
    _COMPLETED: {_CLOSED},
    _CANCELLED: set(),
    _CLOSED: set(),
}
# Timers end these.
_TEMPORARY = (_PENDING, _CREATED, _RECEIVED)
_ENDED_BY = {
    "order.expire": Status.CREATED,
    "order.receive_due": Status.SHIPPED,
    "order.settle_due": Status.RECEIVED,
}


async def wait_settled(shop: SimulatedShop, quiet_s: float, seconds_max: float = 1_200.0) -> None:
    """Wait until nothing has been left to do for `quiet_s` seconds.

    Raises AssertionError after `seconds_max` seconds. The longest pause between the callbacks of a
    gateway is 15 minutes.
    """
    loop = asyncio.get_running_loop()
    ends_at, quiet_since = loop.time() + seconds_max, loop.time()
    while loop.time() - quiet_since < quiet_s:
        await asyncio.sleep(5)
        for database in shop.databases.values():
            assert not database.portability_errors, database.portability_errors[0]
        check_timers(shop)
        if left := open_work(shop):
            quiet_since = loop.time()
            assert loop.time() < ends_at, f"after {seconds_max:.0f} s: {left}"


def check_timers(shop: SimulatedShop) -> None:
    """Check that each scheduled timer still matters, once the cancellations are delivered."""
    database = shop.databases["order"]
    scheduled = [tx for tx in shop.env.transactions() if tx.scheduled]
    if not scheduled or any("order.cancel_timer" in line for line in _open_messages(database)):
        return
    with database.engine.begin() as connection:
        for tx in scheduled:
            # The journal may not show yet that a timer has fired.
            waiting = (b for b in tx.branches if b.state not in SETTLED and b.due_at > now_us())
            for timer in (branch.spec for branch in waiting):
                query = _subject_of(timer.action, json.loads(timer.payload))
                is_needed = connection.execute(query).first()
                assert is_needed, f"the timer {timer.action} of {tx.xid} was not cancelled"


def _subject_of(action: str, request: dict[str, int]) -> Select[Any]:
    """Select the return or the order that a timer would change."""
    if action == "order.return_due":
        keys = {key: request[key] for key in ("return_id", "version")}
        return select(order_return).filter_by(**keys)
    order_id = request.get("shop_order_id", request["order_id"])
    return select(orders).filter_by(order_id=order_id, status=_ENDED_BY[action])


def open_work(shop: SimulatedShop) -> list[str]:
    """Return the transactions, messages and callbacks that are not done."""
    if left := [f"transaction {tx.xid}" for tx in shop.env.open_transactions()]:
        return left
    if shop.sandbox.gateway.callbacks.sending:
        return ["callbacks"]
    return [line for database in shop.databases.values() for line in _open_messages(database)]


def _open_messages(database: Database) -> list[str]:
    with database.engine.begin() as connection:
        entries = [one for outbox in database.outboxes for one in outbox.entries(connection)]
    return [f"message {one.id} ({one.topic}): {one.last_error}" for one in entries]


async def check_shop(shop: SimulatedShop, purchases: Sequence[Purchase]) -> int:
    """Raise AssertionError if the databases contradict each other; return the number of checks."""
    answers = Answers()
    for purchase in purchases:
        answers.add(purchase.request, await purchase.read())
        await check_parcels(purchase)
        await check_returns(purchase)
        check_history(purchase)
        check_labels(purchase)
    unlabelled = [
        f"{tx.xid} ({tx.spec.name})"
        for tx in shop.env.transactions()
        if tx.branches and "order" not in dict(tx.spec.labels)
    ]
    assert not unlabelled, f"transactions lack the label of their order: {unlabelled}"
    # The refund of such a payment balances the books, but the buyer has lost a valid order.
    lost = [tx.xid for tx in shop.env.transactions() if cancel_reason(tx).startswith("not_locked")]
    assert not lost, f"the stock of an open order was released: {lost}"
    reconciling = shop.stub(payment_pb2_grpc.PaymentServiceStub, "payment").Reconcile
    differences = (await reconciling(payment_pb2.ReconcileRequest())).differences
    assert not differences, f"the gateway's bill differs: {differences}"
    sections = await shop.run_blocking(invariants.sections, shop, answers)
    broken = [
        f"{section.subject}: {check.what}: {check.left} = {check.right}"
        for section in sections
        for check in section.checks
        if not check.holds
    ]
    assert not broken, "\n".join(broken)
    return sum(len(section.checks) for section in sections)


async def check_parcels(purchase: Purchase) -> None:
    """Check that the warehouse has exactly the waiting pieces, and that shipped ones stay sold."""
    waiting = (warehouse_pb2.SHIPMENT_STATE_OPEN, warehouse_pb2.SHIPMENT_STATE_PACKED)
    order = purchase.answers[-1]
    parcels = {parcel.shipment_id: parcel for parcel in await parcels_of(purchase)}
    for shop in order.shops if parcels else ():
        present = sum(
            item.quantity - item.put_back
            for parcel in parcels.values()
            if parcel.shop_order_id == shop.order_id and parcel.state in waiting
            for item in parcel.items
        )
        expected = sum(map(waiting_pieces, shop.items)) if shop.status == _PAID else 0
        assert present == expected, f"{present} pieces of {shop.order_id} wait, not {expected}"
        assert present or shop.status != _PAID, f"order {shop.order_id} stays PAID without pieces"
        for shipped in shop.shipped_parcels:
            _check_shipped(shipped, parcels[shipped.contents.shipment_id])


def _check_shipped(shipped: order_pb2.ShippedParcel, parcel: warehouse_pb2.Shipment) -> None:
    """Check that only returns have taken pieces out of a parcel since it has left."""
    assert parcel.state == warehouse_pb2.SHIPMENT_STATE_SHIPPED
    assert parcel.parcel_number == shipped.parcel.parcel_number
    contents = Counter({i.sku_id: i.quantity - i.put_back + i.returned for i in parcel.items})
    recorded = Counter({line.sku_id: line.quantity for line in shipped.contents.lines})
    assert contents == recorded, f"parcel {parcel.shipment_id} has {contents}, not {recorded}"


async def check_returns(purchase: Purchase) -> None:
    """Check that goods which came back were refunded only after the review of their document."""
    query = return_pb2.ListReturnsRequest(order_id=purchase.order_id)
    for each in (await purchase.returns.ListReturns(query)).returns:
        states = [change.state for change in each.changes]
        assert states[-1] == each.state, f"the log of return {each.return_id} is incomplete"
        if each.HasField("parcel") and return_pb2.RETURN_STATE_REFUNDING in states:
            before = states[: states.index(return_pb2.RETURN_STATE_REFUNDING)]
            is_reviewed = return_pb2.RETURN_STATE_IN_REVIEW in before
            assert is_reviewed, f"return {each.return_id} was refunded without a review"
            assert each.HasField("stock_document"), f"return {each.return_id} has no document"


def check_labels(purchase: Purchase) -> None:
    """Check that a search for the number of each shop's order finds the submission."""
    expected = {str(shop.order_id) for shop in purchase.answers[-1].shops}
    for tx in purchase.shop.env.transactions():
        if tx.xid == xid_of(purchase.order_id) and tx.branches:
            values = {label.partition(" ")[2] for label in labels_of(tx)}
            assert expected <= values, f"{tx.xid} has the labels {tx.spec.labels}"


def check_history(purchase: Purchase) -> None:
    """Check that no service has taken back an answer, and that no timer of the order was lost."""
    answers = sorted(purchase.answers, key=lambda order: order.version)
    for before, after in itertools.pairwise(answers):
        assert after.status == before.status or after.status in LATER[before.status], (
            f"order {before.order_id} was {_name(before)}, and is {_name(after)} now"
        )
    last = answers[-1]
    assert last.status not in _TEMPORARY, f"order {last.order_id} stays {_name(last)}"
    for shop in last.shops:
        # A shipped order without a parcel has a code, which its buyer may never redeem.
        ends = shop.status not in _TEMPORARY and (shop.status != _SHIPPED or shop.code)
        status = order_pb2.OrderStatus.Name(shop.status)
        assert ends, f"order {shop.order_id} of a shop stays {status}"
        assert not shop.expire_time_s, f"order {shop.order_id} is {status}, and still expires"


def _name(order: order_pb2.Order) -> str:
    return f"{order_pb2.OrderStatus.Name(order.status)} (version {order.version})"

"""Additions of buyers and sellers to an order: invoice, client, reason of a cancellation, notes."""

import json
from collections.abc import Callable

import pytest
from sqlalchemy import select
from trypact_shop.contracts.errors import Forbidden, Invalid, NotFound, PreconditionFailed
from trypact_shop.demo.cluster import ShopCluster
from trypact_shop.participants.order.storage import queries, seller_notes, tables
from trypact_shop.runtime.calls.callers import Caller, Role
from trypact_shop.v1 import checkout_pb2, order_pb2

from tests.shop.checkout import preview, set_item
from tests.support.shop import harnesses
from tests.support.shop.buyer import TIMEOUT, Buyer
from tests.support.shop.harnesses import Fixture
from tests.support.shop.participant_harness import ParticipantHarness

pytestmark = pytest.mark.long

SHOP_ORDER = 1007
SELLER = Caller(Role.SELLER, frozenset({11}))
NOTES = order_pb2.SellerNotes(comment="Call first", tags=["gift", "fragile"], external_id="ERP-9")


@pytest.fixture
def orders(harness_of: Callable[[Fixture], ParticipantHarness]) -> ParticipantHarness:
    """The order participant's database with the order 7."""
    harness = harness_of(harnesses.ORDER)
    harness.confirm("create", harnesses.an_order(), "x")
    return harness


def save(
    orders: ParticipantHarness,
    notes: order_pb2.SellerNotes,
    shop_order_id: int = SHOP_ORDER,
    caller: Caller = SELLER,
) -> None:
    request = order_pb2.SetSellerNotesRequest(shop_order_id=shop_order_id, notes=notes)
    with orders.engine.begin() as connection:
        seller_notes.save(connection, request, caller)


def test_order_keeps_invoice_client_and_reason_of_its_cancellation(cluster: ShopCluster) -> None:
    buyer = Buyer(cluster)
    order = buyer.submit(
        buyer.request(
            money_paid_cents=0, invoice_title="Ada Ltd", client_type=order_pb2.CLIENT_TYPE_IOS
        )
    )
    assert (order.invoice_title, order.client_type) == ("Ada Ltd", order_pb2.CLIENT_TYPE_IOS)

    cancel = order_pb2.CancelOrderRequest(order_id=order.order_id, reason="wrong address")
    cancelled = cluster.order.CancelOrder(cancel, timeout=TIMEOUT).order
    assert cancelled.cancel_reason == "wrong address"
    query = order_pb2.ListOrderSnapshotsRequest(order_id=order.order_id)
    (placed,) = cluster.order.ListOrderSnapshots(query, timeout=TIMEOUT).snapshots
    assert (placed.order.invoice_title, placed.order.cancel_reason) == ("Ada Ltd", "")


def test_notes_of_a_seller_are_replaced_and_logged(orders: ParticipantHarness) -> None:
    save(orders, NOTES)
    save(orders, order_pb2.SellerNotes(tags=["gift"]))

    *_, first, second = orders.rows("order_operate_log")["order_operate_log"]
    written = {"seller_comment": "Call first", "tags": "gift,fragile", "external_id": "ERP-9"}
    assert json.loads(first["after"]) == json.loads(first["before"]) | written
    assert json.loads(second["after"]) == json.loads(first["before"]) | {"tags": "gift"}


def test_notes_of_a_seller_need_an_order_of_its_shops(orders: ParticipantHarness) -> None:
    with pytest.raises(Forbidden):
        save(orders, NOTES, caller=Caller(Role.SELLER, frozenset({12})))
    # A payment order has no seller.
    with pytest.raises(NotFound):
        save(orders, NOTES, shop_order_id=7)


@pytest.mark.parametrize("tags", [["a,b"], [""], ["x" * 33], ["x"] * 11])
def test_notes_of_a_seller_have_few_short_tags(orders: ParticipantHarness, tags: list[str]) -> None:
    with pytest.raises(Invalid, match=r"notes\.tags"):
        save(orders, order_pb2.SellerNotes(tags=tags))


@pytest.mark.parametrize("harness_of", ["postgresql", "mariadb", "mysql"], indirect=True)
def test_notes_and_deletion_lock_the_order_before_they_check_it(orders: ParticipantHarness) -> None:
    """Both requests are rejected before any update, so only their reads can hold the locks."""
    notes = order_pb2.SetSellerNotesRequest(shop_order_id=SHOP_ORDER, notes=NOTES)
    deletion = order_pb2.DeleteOrderRequest(order_id=7, deletion=order_pb2.DELETION_FOR_EVER)
    unlocked = select(tables.orders.c.order_id).with_for_update(skip_locked=True)
    with orders.engine.begin() as changing, orders.engine.begin() as other:
        with pytest.raises(Forbidden):
            seller_notes.save(changing, notes, Caller(Role.SELLER))
        with pytest.raises(PreconditionFailed):
            queries.delete_order(changing, deletion)
        assert other.scalars(unlocked).all() == [2007]


def test_order_keeps_its_source_and_marketplace_from_the_checkout(cluster: ShopCluster) -> None:
    buyer = Buyer(cluster)
    buyer.save_address()
    set_item(buyer, 1)
    request = checkout_pb2.SubmitRequest(
        buyer_user_id=buyer.user_id, token=preview(buyer).token, source="spring", marketplace=2
    )

    order = cluster.checkout.Submit(request, timeout=TIMEOUT).order

    assert (order.source, order.marketplace) == ("spring", 2)

"""An order keeps the actor of each change, and the texts and the picture of its goods."""

import grpc
import pytest
from trypact_shop.demo.cluster import ShopCluster, wait_for
from trypact_shop.runtime.calls.callers import Caller, Role
from trypact_shop.v1 import inventory_pb2, order_pb2, return_pb2

from tests.shop.storefront_user import StorefrontUser
from tests.support.shop.buyer import TIMEOUT, Buyer

pytestmark = [pytest.mark.processes, pytest.mark.parametrize("cluster", ["sqlite"], indirect=True)]


def actors_of(cluster: ShopCluster, order_id: int) -> list[tuple[str, str]]:
    request = order_pb2.ListOrderEventsRequest(order_id=order_id)
    events = cluster.order.ListOrderEvents(request, timeout=TIMEOUT).events
    return [(event.action, event.actor) for event in events]


def test_order_log_names_the_seller_of_a_shipment(cluster: ShopCluster, goods: Buyer) -> None:
    order = goods.submit(goods.request())
    seller = Caller(Role.SELLER, frozenset({order.shops[0].shop_id}), user_id=21)
    ship = order_pb2.ShipOrderRequest(
        shop_order_id=order.shops[0].order_id, express_company="SF Express", parcel_number="SF1"
    )

    cluster.order.ShipOrder(ship, timeout=TIMEOUT, metadata=seller.metadata)

    buyer = f"buyer {order.buyer_user_id}"
    assert actors_of(cluster, order.order_id) == [("create", buyer), ("ship", "seller 21")]


@pytest.mark.soak
def test_order_log_names_the_seller_that_has_agreed_to_a_refund(
    cluster: ShopCluster, goods: Buyer
) -> None:
    order = goods.submit(goods.request())
    shop_order_id = order.shops[0].order_id
    seller = Caller(Role.SELLER, frozenset({order.shops[0].shop_id}), user_id=21)
    ship = order_pb2.ShipOrderRequest(
        shop_order_id=shop_order_id, express_company="SF Express", parcel_number="SF2"
    )
    cluster.order.ShipOrder(ship, timeout=TIMEOUT)
    application = return_pb2.ApplyForReturnRequest(
        shop_order_id=shop_order_id, reason=return_pb2.RETURN_REASON_DAMAGED, keeps_goods=True
    )
    applied = cluster.returns.ApplyForReturn(application, timeout=TIMEOUT).return_request
    agreement = return_pb2.ChangeReturnRequest(
        return_id=applied.return_id, step=return_pb2.RETURN_STEP_AGREE
    )

    cluster.returns.ChangeReturn(agreement, timeout=TIMEOUT, metadata=seller.metadata)

    def is_refunded() -> bool:
        return ("refund", "seller 21") in actors_of(cluster, order.order_id)

    wait_for("the refund is logged", is_refunded, TIMEOUT)


@pytest.mark.soak
def test_order_page_is_complete_when_inventory_is_down(
    cluster: ShopCluster, user: StorefrontUser
) -> None:
    goods = Buyer(cluster, shop_id=78)
    shop = inventory_pb2.Shop(shop_id=78, shop_name="Hill Kilns")
    cluster.inventory.SaveShop(inventory_pb2.SaveShopRequest(shop=shop), timeout=TIMEOUT)
    query = inventory_pb2.GetGoodsRequest(sku_ids=[goods.sku_id])
    (cup,) = cluster.inventory.GetGoods(query, timeout=TIMEOUT).goods
    cup.goods_desc = "120 ml, green glaze"
    cup.image = "cup"
    addition = inventory_pb2.AddStockRequest(goods=cup, warehouse_id=1, quantity=1)
    cluster.inventory.AddStock(addition, timeout=TIMEOUT)
    user.register()
    user.place_order(goods, pieces=1)
    path = user.path
    user.post(path, action="cancel")

    inventory = cluster.participants["inventory"]
    with inventory.suspended():
        while_hanging = user.open(path)
    inventory.stop()
    try:
        while_stopped = user.open(path)
        snapshot = user.open(f"{path}/snapshots")
    finally:
        inventory.start(cluster.environment())

    kept = ("Hill Kilns", "120 ml, green glaze", "goods/cup")
    for page in while_hanging, while_stopped:
        assert [text for text in kept if text not in page] == []
        # The buyer has placed the order and has cancelled it.
        assert page.count("by you") == 2
    assert "120 ml, green glaze" in snapshot
    # The next test needs the connections to the restarted service.
    wait_for("the storefront reaches inventory", lambda: cup.goods_name in user.open("/"), TIMEOUT)
    wait_for("the order service reaches inventory", lambda: _can_order(goods), TIMEOUT)


def _can_order(goods: Buyer) -> bool:
    try:
        return not goods.submit(goods.request()).HasField("refusal")
    except grpc.RpcError:
        return False

"""Sellers work for their own shops only, and the platform decides appeals."""

import re
from typing import Any

import grpc
import pytest
from trypact_shop.access import server_of
from trypact_shop.demo.cluster import ShopCluster, wait_for
from trypact_shop.runtime.calls.callers import METHODS, Caller, Role
from trypact_shop.v1 import (
    inventory_pb2,
    member_pb2,
    notification_pb2,
    notification_pb2_grpc,
    order_pb2,
    return_pb2,
    warehouse_pb2,
)

from tests.shop.delivery import shipment_of
from tests.shop.storefront_user import PASSWORD, StorefrontUser, register_seller
from tests.support.shop.buyer import TIMEOUT, Buyer
from tests.support.shop.methods import all_methods

pytestmark = [pytest.mark.processes, pytest.mark.parametrize("cluster", ["sqlite"], indirect=True)]

# The tests sell goods of shop 11.
SELLER = Caller(Role.SELLER, frozenset({12}))
PLATFORM = Caller(Role.PLATFORM)


def call(method: Any, request: Any, caller: Caller) -> Any:
    return method(request, timeout=TIMEOUT, metadata=caller.metadata)


def refusal_of(method: Any, request: Any, caller: Caller) -> str:
    """Return why a call for a user is rejected."""
    with pytest.raises(grpc.RpcError) as raised:
        call(method, request, caller)
    error: Any = raised.value
    assert error.code() is grpc.StatusCode.PERMISSION_DENIED, error
    return str(error.details())


def methods_of(cluster: ShopCluster) -> dict[str, Any]:
    """Return all methods of all services by their names; they accept empty requests."""
    paths = all_methods().items()
    return {name: cluster.channels[server_of(name)].unary_unary(path) for name, path in paths}


@pytest.mark.parametrize("caller", [SELLER, PLATFORM])
def test_services_reject_the_methods_of_other_roles(cluster: ShopCluster, caller: Caller) -> None:
    assert caller.role is not None
    methods = methods_of(cluster)
    assert METHODS[caller.role] <= set(methods)
    for name in set(methods) - METHODS[caller.role]:
        reason = refusal_of(methods[name], b"", caller)
        assert reason == f"{name} is not allowed for the role {caller.role}"


def apply_for_return(cluster: ShopCluster, order: order_pb2.Order) -> int:
    """Ship an order, and apply for its return; return the id of the return."""
    shop_order_id = order.shops[0].order_id
    ship = order_pb2.ShipOrderRequest(
        shop_order_id=shop_order_id, express_company="SF Express", parcel_number="SF1"
    )
    cluster.order.ShipOrder(ship, timeout=TIMEOUT)
    request = return_pb2.ApplyForReturnRequest(
        shop_order_id=shop_order_id, reason=return_pb2.RETURN_REASON_DAMAGED
    )
    return cluster.returns.ApplyForReturn(request, timeout=TIMEOUT).return_request.return_id


def test_services_reject_changes_by_sellers_of_other_shops(
    cluster: ShopCluster, goods: Buyer
) -> None:
    order = goods.submit(goods.request())
    shop_order_id = order.shops[0].order_id
    return_id = apply_for_return(cluster, order)
    own = inventory_pb2.Goods(sku_id=goods.sku_id, shop_id=12, goods_name="mine", price_cents=1)
    own.list_price_cents = 1
    foreign = inventory_pb2.Goods(sku_id=1, shop_id=11, goods_name="new")
    returning = return_pb2.ChangeReturnRequest(
        return_id=return_id, step=return_pb2.RETURN_STEP_AGREE
    )
    for method, request, what in (
        (cluster.order.ShipOrder, order_pb2.ShipOrderRequest(), f"order {shop_order_id}"),
        (cluster.order.RepriceOrder, order_pb2.RepriceOrderRequest(), f"order {shop_order_id}"),
        (cluster.returns.ChangeReturn, returning, f"return {return_id}"),
        (cluster.inventory.AddStock, own, f"sku {goods.sku_id}"),
        (cluster.inventory.AddStock, foreign, "sku 1"),
    ):
        if hasattr(request, "shop_order_id"):
            request.shop_order_id = shop_order_id
        if isinstance(request, inventory_pb2.Goods):
            request = inventory_pb2.AddStockRequest(goods=request, warehouse_id=1)
        reason = refusal_of(method, request, SELLER)
        assert reason == f"{what} belongs to shop 11; the seller's shops: 12"


@pytest.mark.soak
def test_services_show_sellers_only_their_own_shops(cluster: ShopCluster, goods: Buyer) -> None:
    second = Buyer(cluster, shop_id=12)
    foreign = goods.submit(goods.request())
    request = goods.request(coupon_ids=[])
    request.lines.add(sku_id=second.sku_id, quantity=1)
    shared = goods.submit(request)
    apply_for_return(cluster, foreign)

    orders = call(cluster.order.ListOrders, order_pb2.ListOrdersRequest(), SELLER).orders
    returns = call(cluster.returns.ListReturns, return_pb2.ListReturnsRequest(), SELLER).returns
    stocks = call(cluster.inventory.GetStock, inventory_pb2.GetStockRequest(), SELLER).stocks
    query = order_pb2.GetOrderRequest(order_id=shared.order_id)
    shown = call(cluster.order.GetOrder, query, SELLER).order

    assert orders[0] == shown
    assert foreign.order_id not in {order.order_id for order in orders}
    assert {shop.shop_id for order in orders for shop in order.shops} == {12}
    assert (shown.price_cents, shown.money_paid_cents, shown.coupon_id) == (0, 0, 0)
    assert {each.shop_id for each in returns} <= {12}
    skus = {stock.sku_id for stock in stocks}
    assert (second.sku_id in skus, goods.sku_id in skus) == (True, False)
    query = order_pb2.GetOrderRequest(order_id=foreign.order_id)
    assert "no goods of the seller's shops" in refusal_of(cluster.order.GetOrder, query, SELLER)


@pytest.mark.soak
def test_warehouse_lets_sellers_list_and_ship_only_their_own_parcels(
    cluster: ShopCluster, goods: Buyer
) -> None:
    second = Buyer(cluster, shop_id=12)
    request = goods.request(coupon_ids=[])
    request.lines.add(sku_id=second.sku_id, quantity=1)
    query = warehouse_pb2.ListShipmentsRequest(order_ids=[goods.submit(request).order_id])
    goods.wait_for_local_stock((0, 2, 0))
    foreign, own = cluster.warehouse.ListShipments(query, timeout=TIMEOUT).shipments

    assert list(call(cluster.warehouse.ListShipments, query, SELLER).shipments) == [own]
    ship = shipment_of(foreign, "SF1")
    reason = refusal_of(cluster.order.ShipOrder, ship, SELLER)
    assert reason == f"order {foreign.shop_order_id} belongs to shop 11; the seller's shops: 12"
    # The seller's own order does not make another shop's parcel leave.
    ship.shop_order_id = own.shop_order_id
    assert call(cluster.order.ShipOrder, ship, SELLER).refusal.code == "parcels_differ"


@pytest.mark.soak
def test_services_list_points_and_texts_only_for_the_buyer_of_the_order(
    cluster: ShopCluster, goods: Buyer
) -> None:
    order_id = goods.submit(goods.request()).order_id
    notification = notification_pb2_grpc.NotificationServiceStub(cluster.channels["notification"])

    def counts(user_id: int) -> tuple[int, int]:
        points = member_pb2.ListPointsRequest(user_id=user_id, order_id=order_id)
        texts = notification_pb2.ListTextsRequest(user_id=user_id, order_id=order_id)
        return (
            len(cluster.member.ListPoints(points, timeout=TIMEOUT).changes),
            len(notification.ListTexts(texts, timeout=TIMEOUT).texts),
        )

    wait_for("the points and the text arrive", lambda: counts(goods.user_id) == (1, 1), TIMEOUT)
    assert [counts(user_id) for user_id in (0, goods.user_id + 1)] == [(0, 0), (0, 0)]


@pytest.mark.soak
def test_platform_decides_appeals(
    cluster: ShopCluster, seller: StorefrontUser, platform: StorefrontUser, goods: Buyer
) -> None:
    order = goods.submit(goods.request())
    return_id = apply_for_return(cluster, order)
    answer = {"return_id": str(return_id), "answer": "reject", "remark": "it was used"}
    platform.post("/platform/returns", **answer)
    assert (platform.status, "the return is waiting for the seller" in platform.problem()) == (
        422,
        True,
    )
    seller.post("/office/returns", **answer)
    appeal = return_pb2.ChangeReturnRequest(
        return_id=return_id, step=return_pb2.RETURN_STEP_APPEAL, remark="it was not"
    )
    assert "only the buyer can take the step" in refusal_of(
        cluster.returns.ChangeReturn, appeal, PLATFORM
    )
    cluster.returns.ChangeReturn(appeal, timeout=TIMEOUT)

    assert f'value="{return_id}"' not in seller.open("/office/returns")
    seller.post("/office/returns", **answer)
    assert (seller.status, "the return is waiting for the platform" in seller.problem()) == (
        422,
        True,
    )
    assert "it was not" in platform.open("/platform/returns")
    platform.post("/platform/returns", return_id=str(return_id), answer="agree")

    assert f"Return {return_id} agreed." in platform.page
    query = return_pb2.ListReturnsRequest(order_id=order.order_id)
    (found,) = cluster.returns.ListReturns(query, timeout=TIMEOUT).returns
    assert found.state == return_pb2.RETURN_STATE_AGREED


@pytest.mark.soak
def test_office_pages_reject_sellers_of_other_shops(
    cluster: ShopCluster, user: StorefrontUser, goods: Buyer
) -> None:
    user.post("/sign-in", name=register_seller(cluster, 12), password=PASSWORD)
    unpaid = goods.submit(goods.request(coupon_ids=[], money_paid_cents=0, quantity=1))
    paid = goods.submit(goods.request())
    returned = goods.submit(goods.request(coupon_ids=[]))
    return_id = str(apply_for_return(cluster, returned))
    amounts = {"discount": "1", "shipping": "0", "price": "1", "pieces": "1"}
    parcel = {"express_company": "SF", "parcel_number": "SF2"}
    for path, fields in {
        "/office/ship": {"shop_order_id": str(paid.shops[0].order_id)} | parcel,
        "/office/prices": {"shop_order_id": str(unpaid.shops[0].order_id)} | amounts,
        "/office/returns": {"return_id": return_id, "answer": "agree"},
        "/office/stock": {"sku_id": str(goods.sku_id), "warehouse_id": "1"} | amounts,
    }.items():
        name, number = next(iter(fields.items()))
        assert f'name="{name}" value="{number}"' not in user.open(path)
        user.post(path, **fields)
        assert (user.status, "belongs to shop 11; the seller&#39;s shops: 12" in user.page) == (
            422,
            True,
        ), path


@pytest.mark.soak
def test_office_shows_the_pieces_that_are_locked(seller: StorefrontUser, goods: Buyer) -> None:
    goods.submit(goods.request(quantity=2, money_paid_cents=0))
    assert "8 available, 2 locked for unpaid orders, 0 sold" in seller.open("/office/stock")


@pytest.mark.soak
def test_office_adds_stock_and_changes_the_price(seller: StorefrontUser, goods: Buyer) -> None:
    fields = {"sku_id": str(goods.sku_id), "warehouse_id": "1", "pieces": "5"}
    seller.open("/office/stock")
    seller.post("/office/stock", **fields, price="7,5")
    assert seller.problem() == "Price must be an amount such as 12 or 12.50, got '7,5'."

    seller.post("/office/stock", **fields, price="7.50")

    assert f"costs ¥7.50. 5 pieces of sku {goods.sku_id} are added to warehouse 1." in seller.page
    goods.wait_for_stock((15, 0, 0))
    assert "¥7.50" in seller.open("/")


def stock_form(seller: StorefrontUser, sku_id: int) -> dict[str, str]:
    """Return the values of the office's form for the stock of a sku."""
    forms = seller.open("/office/stock").split("<form")
    (form,) = (each for each in forms if f'name="sku_id" value="{sku_id}"' in each)
    return dict(re.findall(r'name="(\w+)"[^>]* value="([^"]*)"', form))


def test_office_adds_the_pieces_of_a_form_once(seller: StorefrontUser, goods: Buyer) -> None:
    for _ in range(2):
        form = stock_form(seller, goods.sku_id) | {"pieces": "5"}
        for _ in range(2):
            seller.post("/office/stock", **form)
            assert "are added to warehouse 1." in seller.page

    goods.wait_for_stock((20, 0, 0))


@pytest.mark.soak
def test_office_keeps_a_newer_price_when_an_outdated_form_adds_stock(
    seller: StorefrontUser, goods: Buyer
) -> None:
    outdated = stock_form(seller, goods.sku_id)
    seller.post("/office/stock", **stock_form(seller, goods.sku_id) | {"price": "7.50"})

    seller.post("/office/stock", **outdated | {"pieces": "5"})

    goods.wait_for_stock((15, 0, 0))
    assert stock_form(seller, goods.sku_id)["price"] == "7.50"


def test_pages_are_closed_to_other_roles(
    user: StorefrontUser, seller: StorefrontUser, platform: StorefrontUser
) -> None:
    for path in ("/office", "/office/ship", "/office/prices", "/office/returns", "/office/stock"):
        assert "Sign in to the office" in platform.open(path)
    for path in ("/platform/returns", "/platform/payments", "/platform/settlements"):
        assert "Sign in to the platform" in seller.open(path)
    seller.post("/sign-out")
    user.register()
    for path in ("/office/ship", "/platform/payments"):
        user.post("/sign-in", name=user.name, password=PASSWORD, next=path)
        assert (user.path, "Office" in user.page) == ("/", False)
        user.open(path)
        assert user.path == "/sign-in"

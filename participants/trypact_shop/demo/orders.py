"""The orders of the demo, the same in every run."""

from dataclasses import dataclass, field

import grpc

from trypact_shop import seed
from trypact_shop.demo.cluster import ShopCluster, wait_for
from trypact_shop.v1 import order_pb2

# A blocked buyer with money and coupons.
BLOCKED_BUYER = 1_000
# How long one order may take, crashes included, in seconds.
ORDER_TIMEOUT_S = 60.0
_CALL_TIMEOUT_S = 20.0

_TEA, _CUP, _TRAY, _KETTLE, _SIGNED = 1002, 1003, 1004, 1005, 1006
_UNCERTAIN = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.CANCELLED,
)


def planned(count: int, buyers: int) -> list[order_pb2.SubmitOrderRequest]:
    """Return orders of all kinds; some of them must be refused, each by another participant."""
    # Shifted in each round, so that every buyer places every kind of order.
    return [
        _plan(number, (number + 3 * (number // 20)) % buyers + 1, buyers) for number in range(count)
    ]


def _plan(number: int, buyer: int, buyers: int) -> order_pb2.SubmitOrderRequest:
    request = order_pb2.SubmitOrderRequest(
        request_id=f"demo-{number}",
        buyer_user_id=buyer,
        form=(
            order_pb2.SUBMIT_FORM_INTERACTIVE if number % 5 == 4 else order_pb2.SUBMIT_FORM_ONE_SHOT
        ),
    )
    kind = number % 20
    if kind == 3:
        request.buyer_user_id = BLOCKED_BUYER
    own_coupons = {1: buyer * 100 + 1, 9: buyer * 100 + 2}
    if kind in own_coupons:
        # Free the first time, used the second.
        request.coupon_ids.append(own_coupons[kind])
    if kind == 13:
        # Another buyer's coupon.
        request.coupon_ids.append((buyer % buyers + 1) * 100 + 2)
    if kind == 5:
        request.coins_paid = 100
    if kind == 7:
        # More pieces than one order may have.
        request.lines.add(sku_id=_TEA, quantity=101)
    elif kind == 11:
        # There are five pieces, so the second order for three is refused.
        request.buyer_user_id = 1
        request.lines.add(sku_id=_SIGNED, quantity=3)
    elif kind == 17:
        # Every fourth buyer has too little money for it.
        request.buyer_user_id = 4 * (number // 20 % (buyers // 4) + 1)
        request.lines.add(sku_id=_KETTLE, quantity=6)
    else:
        request.lines.add(sku_id=_TEA, quantity=number % 3 + 1)
        if number % 2:
            request.lines.add(sku_id=_CUP, quantity=1)
        if number % 7 == 0:
            request.lines.add(sku_id=_TRAY, quantity=1)
    return request


def simple(
    name: str, buyer: int, money_paid_cents: int | None = None
) -> order_pb2.SubmitOrderRequest:
    """Return an order that no participant refuses. By default the balance pays all of it."""
    request = order_pb2.SubmitOrderRequest(
        request_id=name, buyer_user_id=buyer, money_paid_cents=money_paid_cents
    )
    request.lines.add(sku_id=_TEA, quantity=1)
    return request


def place(cluster: ShopCluster, request: order_pb2.SubmitOrderRequest) -> order_pb2.Order:
    """Place an order; retry the same request while its outcome is unknown.

    Raises DemoFailed if there is no answer in time, and grpc.RpcError for any other status.
    """

    def submit() -> order_pb2.Order | None:
        try:
            return cluster.order.SubmitOrder(request, timeout=_CALL_TIMEOUT_S).order
        except grpc.RpcError as error:
            call: grpc.Call = error  # type: ignore[assignment]
            if call.code() in _UNCERTAIN:
                return None
            raise

    return wait_for(f"request {request.request_id} is answered", submit, ORDER_TIMEOUT_S)


def wait_for_status(
    cluster: ShopCluster, order_id: int, status: order_pb2.OrderStatus.ValueType
) -> None:
    """Wait until an order has a status. Raises DemoFailed."""
    what = f"order {order_id} is {order_pb2.OrderStatus.Name(status)}"
    wait_for(what, lambda: cluster.get_order(order_id).status == status)


@dataclass
class Answers:
    """The answers that the buyers got."""

    orders: dict[str, order_pb2.Order] = field(default_factory=dict)

    def add(self, request: order_pb2.SubmitOrderRequest, order: order_pb2.Order) -> None:
        """Add an answer."""
        self.orders[request.request_id] = order

    @property
    def confirmed(self) -> list[order_pb2.Order]:
        """Orders that were placed."""
        placed = (order_pb2.ORDER_STATUS_CREATED, order_pb2.ORDER_STATUS_PAID)
        return [order for order in self.orders.values() if order.status in placed]

    @property
    def refused(self) -> list[order_pb2.Order]:
        """Orders that were refused."""
        return [order for order in self.orders.values() if order.HasField("refusal")]


def buyers_of(count: int) -> tuple[seed.Buyer, ...]:
    """Return the buyers, the blocked one among them."""
    blocked = seed.Buyer(BLOCKED_BUYER, 400_000, (BLOCKED_BUYER * 100 + 1,))
    return (*seed.buyers(count), blocked)

"""The gRPC stubs of all services."""

from abc import ABC, abstractmethod
from pathlib import Path
from typing import Any

import grpc

from trypact_shop.access import OPERATOR, RIGHTS, STOREFRONT, methods_of, server_of
from trypact_shop.credentials.keys import KeyedChannel, load_keys
from trypact_shop.v1 import (
    balance_pb2_grpc,
    checkout_pb2_grpc,
    coupon_pb2_grpc,
    inventory_pb2_grpc,
    member_pb2_grpc,
    order_pb2_grpc,
    payment_pb2_grpc,
    rating_pb2_grpc,
    return_pb2_grpc,
    warehouse_pb2_grpc,
)


def with_any_key(channel: Any, credentials: Path) -> Any:
    """Return a channel that sends each call with the key of a caller that may call its method.

    The demo plays all parts. It prefers the keys of the operator, then those of the storefront.
    """
    keys: dict[str, str] = {}
    for name in (*RIGHTS, STOREFRONT, OPERATOR):
        sends = load_keys(name, credentials).sends
        keys |= {method: sends[server_of(method)] for method in methods_of(name)}
    return KeyedChannel(channel, lambda method: keys.get(method, ""))


class ShopClients(ABC):
    """Stubs for the services, and the bill of the payment gateway."""

    def __init__(self) -> None:
        # A channel for each participant.
        self.channels: dict[str, grpc.Channel] = {}

    @abstractmethod
    def gateway_bill(self) -> str:
        """Return the gateway's bill as CSV."""

    @property
    def order(self) -> order_pb2_grpc.OrderServiceStub:
        """OrderService."""
        return order_pb2_grpc.OrderServiceStub(self.channels["order"])

    @property
    def returns(self) -> return_pb2_grpc.ReturnServiceStub:
        """ReturnService."""
        return return_pb2_grpc.ReturnServiceStub(self.channels["order"])

    @property
    def ratings(self) -> rating_pb2_grpc.RatingServiceStub:
        """RatingService."""
        return rating_pb2_grpc.RatingServiceStub(self.channels["order"])

    @property
    def inventory(self) -> inventory_pb2_grpc.InventoryServiceStub:
        """InventoryService."""
        return inventory_pb2_grpc.InventoryServiceStub(self.channels["inventory"])

    @property
    def coupon(self) -> coupon_pb2_grpc.CouponServiceStub:
        """CouponService."""
        return coupon_pb2_grpc.CouponServiceStub(self.channels["coupon"])

    @property
    def balance(self) -> balance_pb2_grpc.BalanceServiceStub:
        """BalanceService."""
        return balance_pb2_grpc.BalanceServiceStub(self.channels["balance"])

    @property
    def member(self) -> member_pb2_grpc.MemberServiceStub:
        """MemberService."""
        return member_pb2_grpc.MemberServiceStub(self.channels["member"])

    @property
    def payment(self) -> payment_pb2_grpc.PaymentServiceStub:
        """PaymentService."""
        return payment_pb2_grpc.PaymentServiceStub(self.channels["payment"])

    @property
    def checkout(self) -> checkout_pb2_grpc.CheckoutServiceStub:
        """CheckoutService."""
        return checkout_pb2_grpc.CheckoutServiceStub(self.channels["checkout"])

    @property
    def warehouse(self) -> warehouse_pb2_grpc.WarehouseServiceStub:
        """WarehouseService."""
        return warehouse_pb2_grpc.WarehouseServiceStub(self.channels["warehouse"])

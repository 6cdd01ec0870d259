"""Reads buyers, and the prices of goods and coupons, from their participants.

A participant may be compromised, so each amount that it returns is checked: `Item`, `ShippingFee`
and `Coupon` raise Invalid for an amount that is out of range.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

import grpc
from grpc.aio import AioRpcError, Channel

from trypact_shop.contracts import validation as checks
from trypact_shop.contracts.business import STOCK
from trypact_shop.contracts.errors import Invalid, NotAnswering, NotFound, ShopError
from trypact_shop.contracts.inventory import Line
from trypact_shop.contracts.order import Coupon, Item, ShippingFee
from trypact_shop.runtime.persistence.grouping import Grouped
from trypact_shop.v1 import (
    coupon_pb2,
    coupon_pb2_grpc,
    inventory_pb2,
    inventory_pb2_grpc,
    member_pb2,
    member_pb2_grpc,
)

# The time limit of a look-up in seconds.
TIMEOUT_S = 5.0
# The number of remembered buyers at which all of them are looked up again.
_BUYERS_MAX = 100_000


@dataclass(frozen=True, slots=True)
class Offer:
    """Goods with their prices and order type, and the shipping fees of their shops."""

    items: list[Item]
    shipping: list[ShippingFee] = field(default_factory=list)
    order_type: int = STOCK.type


class Prices:
    """Looks up buyers, goods and coupons."""

    def __init__(self, inventory: Channel, coupon: Channel, member: Channel) -> None:
        self._member = member_pb2_grpc.MemberServiceStub(member)
        # Users are never deleted, so only a buyer's first order needs the member service.
        self._buyers: set[int] = set()
        self._inventory = inventory_pb2_grpc.InventoryServiceStub(inventory)
        self._coupon = coupon_pb2_grpc.CouponServiceStub(coupon)
        # Concurrent orders share a request.
        self._goods = Grouped[frozenset[int], inventory_pb2.GetGoodsResponse](self._get_goods)

    async def check_buyer(self, user_id: int) -> None:
        """Raise NotFound unless the buyer has an account, or NotAnswering."""
        if user_id in self._buyers:
            return
        request = member_pb2.GetUserRequest(user_id=user_id)
        try:
            await self._member.GetUser(request, timeout=TIMEOUT_S)
        except AioRpcError as error:
            raise _failure("member", error) from None
        if len(self._buyers) >= _BUYERS_MAX:
            self._buyers.clear()
        self._buyers.add(user_id)

    async def offer(self, lines: Sequence[Line]) -> Offer:
        """Return the prices, shipping fees and order type of goods.

        Raises NotFound, NotAnswering, and Invalid for goods of several types.
        """
        found = await self._goods(frozenset(line.sku_id for line in lines))
        by_sku = {goods.sku_id: goods for goods in found.goods}
        shop_names = {shop.shop_id: shop.shop_name for shop in found.shops}
        items = [
            Item(
                shop_id=goods.shop_id,
                sku_id=goods.sku_id,
                title=goods.goods_name,
                quantity=line.quantity,
                price_cents=goods.list_price_cents,
                now_price_cents=goods.price_cents,
                attributes=goods.goods_desc,
                image=goods.image,
                shop_name=shop_names.get(goods.shop_id, ""),
            )
            for line, goods in ((line, by_sku[line.sku_id]) for line in lines)
        ]
        first, *others = (by_sku[line.sku_id] for line in lines)
        for other in others:
            if other.order_type != first.order_type:
                why = f"{first.goods_name} cannot be ordered together with {other.goods_name}"
                for_user = f"{why}. Deselect one of them"
                raise Invalid(
                    "lines", f"must be split into separate orders, because {why}", for_user=for_user
                )
        return Offer(items, shipping_fees(items, found.shops), first.order_type)

    async def _get_goods(
        self, orders: Sequence[frozenset[int]]
    ) -> Sequence[inventory_pb2.GetGoodsResponse | ShopError]:
        """Return the goods of all orders for each order."""
        request = inventory_pb2.GetGoodsRequest(sku_ids=sorted(frozenset().union(*orders)))
        try:
            response = await self._inventory.GetGoods(request, timeout=TIMEOUT_S)
        except AioRpcError as error:
            failure = _failure("inventory", error)
            if isinstance(failure, NotFound):
                # Only one of the orders may be wrong: each is looked up alone.
                raise failure from None
            return [failure] * len(orders)
        return [response] * len(orders)

    async def coupon(self, coupon_id: int) -> Coupon:
        """Return a coupon. Raises NotFound, or NotAnswering."""
        request = coupon_pb2.GetCouponRequest(coupon_id=coupon_id)
        try:
            response = await self._coupon.GetCoupon(request, timeout=TIMEOUT_S)
        except AioRpcError as error:
            raise _failure("coupon", error) from None
        found = response.coupon
        return Coupon(found.coupon_id, found.shop_id, found.coupon_price_cents)

    async def commission_bp(self, shop_id: int) -> int:
        """Return the platform's commission; 0 for a shop without terms. Raises NotAnswering."""
        request = inventory_pb2.GetShopsRequest(shop_ids=[shop_id])
        try:
            response = await self._inventory.GetShops(request, timeout=TIMEOUT_S)
        except AioRpcError as error:
            raise _failure("inventory", error) from None
        commission_bp = response.shops[0].commission_bp if response.shops else 0
        try:
            checks.whole("commission_bp", commission_bp, 0, checks.COMMISSION_BP_MAX)
        except Invalid as error:
            # The settlement is retried, so that it continues when the terms are corrected.
            raise NotAnswering(f"inventory has invalid terms for shop {shop_id}: {error}") from None
        return commission_bp


def shipping_fees(items: Sequence[Item], shops: Sequence[inventory_pb2.Shop]) -> list[ShippingFee]:
    """Return the fee of each shop whose goods cost less than its limit for free shipping."""
    prices: Counter[int] = Counter()
    for item in items:
        prices[item.shop_id] += item.line_price_cents
    return [
        ShippingFee(shop.shop_id, shop.ship_expense_cents)
        for shop in shops
        if shop.shop_id in prices
        and shop.ship_expense_cents
        and not 0 < shop.free_from_cents <= prices[shop.shop_id]
    ]


def _failure(participant: str, error: AioRpcError) -> ShopError:
    if error.code() is grpc.StatusCode.NOT_FOUND:
        return NotFound(error.details() or f"{participant}: not found")
    return NotAnswering(f"{participant} does not respond: {error.details() or error.code().name}")

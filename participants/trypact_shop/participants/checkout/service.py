"""CheckoutService: carts, previews and submissions."""

import hmac
from collections.abc import Callable
from typing import Any

from grpc import StatusCode
from grpc.aio import AioRpcError, Channel
from redis.asyncio import Redis
from redis.asyncio.client import Pipeline
from trypact import new_xid

from trypact_shop.contracts import validation as checks
from trypact_shop.contracts.errors import NotFound, PreconditionFailed
from trypact_shop.participants.checkout.cart import (
    cart_key,
    changed,
    check_space,
    entry_of,
    read_cart,
)
from trypact_shop.v1 import (
    checkout_pb2,
    checkout_pb2_grpc,
    inventory_pb2,
    inventory_pb2_grpc,
    member_pb2,
    member_pb2_grpc,
    order_pb2,
    order_pb2_grpc,
)
from trypact_shop.v1.checkout_pb2 import CartItem

# The time in seconds for which a preview can be submitted.
PREVIEW_TTL_S = 1_800
# The time limit of a call to the order service in seconds; longer than a transaction may take.
TIMEOUT_S = 20.0
# The time in seconds for which a used token returns its order.
SUBMISSION_TTL_S = 86_400
# The order service records nothing for a request that it rejects with these statuses.
_REJECTED = (StatusCode.INVALID_ARGUMENT, StatusCode.NOT_FOUND, StatusCode.FAILED_PRECONDITION)


class CheckoutService(checkout_pb2_grpc.CheckoutServiceServicer):
    """Serves proto/trypact_shop/v1/checkout.proto.

    Args:
        redis: contains carts and previews.
        order: a channel to OrderService.
        member: a channel to MemberService.
        inventory: a channel to InventoryService.
    """

    def __init__(self, redis: Redis, order: Channel, member: Channel, inventory: Channel) -> None:
        self._redis = redis
        self._order = order_pb2_grpc.OrderServiceStub(order)
        self._member = member_pb2_grpc.MemberServiceStub(member)
        self._inventory = inventory_pb2_grpc.InventoryServiceStub(inventory)

    async def GetCart(
        self, request: checkout_pb2.GetCartRequest, context: Any
    ) -> checkout_pb2.GetCartResponse:
        """Return the items of a buyer's cart."""
        items = await self._cart(request.buyer_user_id)
        return checkout_pb2.GetCartResponse(items=items)

    async def SetCartItem(
        self, request: checkout_pb2.SetCartItemRequest, context: Any
    ) -> checkout_pb2.SetCartItemResponse:
        """Add, change or remove an item."""
        items = await self._change(request.buyer_user_id, lambda items: request.item)
        return checkout_pb2.SetCartItemResponse(items=items)

    async def ChangeCartItem(
        self, request: checkout_pb2.ChangeCartItemRequest, context: Any
    ) -> checkout_pb2.ChangeCartItemResponse:
        """Add or remove pieces of an item, and change its selection."""
        selected = request.selected if request.HasField("selected") else None
        items = await self._change(
            request.buyer_user_id,
            lambda items: changed(items, request.sku_id, request.add, selected),
        )
        return checkout_pb2.ChangeCartItemResponse(items=items)

    async def Preview(
        self, request: checkout_pb2.PreviewRequest, context: Any
    ) -> checkout_pb2.PreviewResponse:
        """Price the selected items, and store the order under a new token."""
        selected = [item for item in await self._cart(request.buyer_user_id) if item.selected]
        if not selected:
            raise PreconditionFailed("no item of the cart is selected")
        order = order_pb2.SubmitOrderRequest(
            request_id=new_xid(),
            buyer_user_id=request.buyer_user_id,
            coupon_ids=request.coupon_ids,
            coins_paid=request.coins_paid,
            from_cart=True,
        )
        if request.HasField("money_paid_cents"):
            order.money_paid_cents = request.money_paid_cents
        for item in selected:
            order.lines.add(sku_id=item.sku_id, quantity=item.quantity)
        priced = await self._order.PriceOrder(
            order_pb2.PriceOrderRequest(order=order), timeout=TIMEOUT_S
        )
        # Both amounts are fixed, so the balance cannot pay for a later increase of the price.
        order.money_paid_cents = priced.order.money_paid_cents
        order.pay_amount_cents = priced.order.pay_amount_cents
        key = _preview_key(request.buyer_user_id)
        is_parcel = (
            not priced.order.HasField("business")
            or priced.order.business.delivery == order_pb2.DELIVERY_PARCEL
        )
        if is_parcel:
            # An empty recipient marks the order as one that needs an address.
            order.recipient.SetInParent()
        await self._redis.set(key, order.SerializeToString(), ex=PREVIEW_TTL_S)
        return checkout_pb2.PreviewResponse(order=priced.order, token=order.request_id)

    async def Submit(
        self, request: checkout_pb2.SubmitRequest, context: Any
    ) -> checkout_pb2.SubmitResponse:
        """Submit the order that was stored under the token.

        The token is the order's request id, so concurrent and duplicate requests return one order.
        The first submission of a token is stored and sent for each request with it, so the order is
        the same even after a change of the cart, the preview, the address or the form.
        """
        buyer_user_id = request.buyer_user_id
        checks.identity("buyer_user_id", buyer_user_id)
        key = f"submission:{buyer_user_id}:{request.token}"
        # One transaction, since a concurrent submission can remove the items from the cart.
        async with self._redis.pipeline() as pipeline:
            pipeline.get(key)
            pipeline.get(_preview_key(buyer_user_id))
            pipeline.hgetall(cart_key(buyer_user_id))
            stored, preview, cart = await pipeline.execute()
        if stored is None:
            new = await self._new_order(request, preview, read_cart(cart))
            async with self._redis.pipeline() as pipeline:
                pipeline.set(key, new.SerializeToString(), ex=SUBMISSION_TTL_S, nx=True)
                pipeline.get(key)
                _, stored = await pipeline.execute()
        order = order_pb2.SubmitOrderRequest.FromString(stored)
        try:
            submitted = await self._order.SubmitOrder(order, timeout=TIMEOUT_S)
        except AioRpcError as error:
            if error.code() in _REJECTED:
                # The buyer can correct the input and use the token again.
                await self._redis.delete(key)
            raise
        return checkout_pb2.SubmitResponse(order=submitted.order)

    async def _cart(self, buyer_user_id: int) -> list[CartItem]:
        checks.identity("buyer_user_id", buyer_user_id)
        return read_cart(await self._redis.hgetall(cart_key(buyer_user_id)))

    async def _change(
        self, buyer_user_id: int, change: Callable[[list[CartItem]], CartItem]
    ) -> list[CartItem]:
        """Store the item that `change` returns for a cart; return the new cart.

        `change` is called again if a concurrent request has changed the cart, so no change is lost.
        A new item fails with NOT_FOUND if the inventory has no such goods.
        """
        checks.identity("buyer_user_id", buyer_user_id)
        key = cart_key(buyer_user_id)

        async def write(pipeline: Pipeline) -> None:
            items = read_cart(await pipeline.hgetall(key))
            item = change(items)
            checks.identity("item.sku_id", item.sku_id)
            if item.quantity and all(each.sku_id != item.sku_id for each in items):
                goods = inventory_pb2.GetGoodsRequest(sku_ids=[item.sku_id])
                await self._inventory.GetGoods(goods, timeout=TIMEOUT_S)
            pipeline.multi()  # type: ignore[no-untyped-call]
            if item.quantity == 0:
                pipeline.hdel(key, str(item.sku_id))
            else:
                check_space(items, item.sku_id)
                pipeline.hset(key, str(item.sku_id), str(entry_of(item)))

        await self._redis.transaction(write, key)
        return await self._cart(buyer_user_id)

    async def _new_order(
        self, request: checkout_pb2.SubmitRequest, preview: bytes | None, cart: list[CartItem]
    ) -> order_pb2.SubmitOrderRequest:
        """Return the previewed order with the buyer's input.

        Raises PreconditionFailed if the token or the cart differs from the preview, and the errors
        of `_recipient`.
        """
        changed_cart = "the cart has changed, so the order was not placed"
        selected = {item.sku_id: item.quantity for item in cart if item.selected}
        if not selected:
            raise PreconditionFailed(
                changed_cart,
                for_user="These goods are no longer selected in your cart, so this page has placed "
                "no order. If you have ordered them in another tab, you find them in your orders",
            )
        order = order_pb2.SubmitOrderRequest.FromString(preview or b"")
        if not (preview and hmac.compare_digest(order.request_id.encode(), request.token.encode())):
            raise PreconditionFailed(
                "this preview has expired, or a newer one has replaced it; "
                "the order was not placed",
                for_user="This checkout has expired, or you have opened another one, so the "
                "order was not placed. Check the price, and place the order again",
            )
        if selected != {line.sku_id: line.quantity for line in order.lines}:
            raise PreconditionFailed(changed_cart)
        order.extra, order.buyer_comment = request.extra, request.buyer_comment
        order.invoice_title, order.client_type = request.invoice_title, request.client_type
        order.source, order.marketplace = request.source, request.marketplace
        if order.HasField("recipient"):
            order.recipient.CopyFrom(await self._recipient(request))
        return order

    async def _recipient(self, request: checkout_pb2.SubmitRequest) -> order_pb2.Recipient:
        """Return the recipient of the chosen address, or of the default one.

        Raises NotFound for an unknown address, and PreconditionFailed if the buyer has none.
        """
        query = member_pb2.ListAddressesRequest(user_id=request.buyer_user_id)
        # The default address is the first one.
        for address in (await self._member.ListAddresses(query, timeout=TIMEOUT_S)).addresses:
            if request.address_id in (0, address.address_id):
                return address.recipient
        if request.address_id:
            raise NotFound(
                f"the buyer has no address {request.address_id}",
                for_user="This address has been deleted. Choose another one",
            )
        raise PreconditionFailed("these goods need a delivery address, so the order was not placed")


def _preview_key(buyer_user_id: int) -> str:
    return f"preview:{buyer_user_id}"

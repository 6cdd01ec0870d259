"""The services that the storefront calls, and the data of its pages."""

import asyncio
from collections.abc import Awaitable, Collection, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from typing import Protocol, TypeVar

from grpc import StatusCode
from grpc.aio import AioRpcError

from trypact_shop.access import STOREFRONT
from trypact_shop.runtime.callers import SendCaller
from trypact_shop.runtime.rpc import channel_to
from trypact_shop.storefront.filters import reason_text
from trypact_shop.v1 import (
    balance_pb2,
    balance_pb2_grpc,
    checkout_pb2,
    checkout_pb2_grpc,
    coupon_pb2,
    coupon_pb2_grpc,
    inventory_pb2,
    inventory_pb2_grpc,
    member_pb2,
    member_pb2_grpc,
    order_pb2,
    order_pb2_grpc,
    payment_pb2,
    payment_pb2_grpc,
    rating_pb2,
    rating_pb2_grpc,
    return_pb2,
    return_pb2_grpc,
)

_SERVICES = ("balance", "checkout", "coupon", "inventory", "member", "order", "payment")
# Longer than a transaction may take.
TIMEOUT_S = 25.0
# For calls without which a page is still complete.
_OPTIONAL_TIMEOUT_S = 1.0

# The number of orders and payments that a page lists.
_LISTED_MAX = 100


# The available pieces of goods without stock, such as memberships.
_UNLIMITED = 1_000

ResultT = TypeVar("ResultT")


class Rejected(Exception):
    """The input of a form cannot be accepted; the text explains why."""


@dataclass(frozen=True, slots=True)
class Goods:
    """Goods with their price and the number of pieces that can be ordered."""

    sku_id: int
    name: str
    shop_id: int = 0
    price_cents: int = 0
    list_price_cents: int = 0
    available: int = 0
    description: str = ""
    image: str = ""
    order_type: int = 1


@dataclass(frozen=True, slots=True)
class Wallet:
    """The means of payment of a buyer, beside the gateway."""

    # None while the balance service does not answer.
    money_cents: int | None
    coins: int
    coupons: list[coupon_pb2.Coupon]


async def if_available(call: Awaitable[ResultT]) -> ResultT | None:
    """Return the result of a call, or None if its service is unavailable."""
    try:
        return await call
    except AioRpcError as error:
        if error.code() is not StatusCode.UNAVAILABLE:
            raise
        return None


class Services:
    """Calls the shop's services; methods raise grpc.aio.AioRpcError."""

    def __init__(self) -> None:
        self._open = AsyncExitStack()

    async def __aenter__(self) -> "Services":
        channels = {}
        for name in _SERVICES:
            channel = channel_to(name, SendCaller(), caller=STOREFRONT)
            channels[name] = await self._open.enter_async_context(channel)
        self._balance = balance_pb2_grpc.BalanceServiceStub(channels["balance"])
        self._checkout = checkout_pb2_grpc.CheckoutServiceStub(channels["checkout"])
        self._coupon = coupon_pb2_grpc.CouponServiceStub(channels["coupon"])
        self._inventory = inventory_pb2_grpc.InventoryServiceStub(channels["inventory"])
        self._member = member_pb2_grpc.MemberServiceStub(channels["member"])
        self._order = order_pb2_grpc.OrderServiceStub(channels["order"])
        self._return = return_pb2_grpc.ReturnServiceStub(channels["order"])
        self._rating = rating_pb2_grpc.RatingServiceStub(channels["order"])
        self._payment = payment_pb2_grpc.PaymentServiceStub(channels["payment"])
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._open.aclose()

    async def sign_in(self, name: str, password: str) -> member_pb2.SignInResponse:
        """Return the user's id, role and shops."""
        request = member_pb2.SignInRequest(name=name, password=password)
        return await self._member.SignIn(request, timeout=TIMEOUT_S)

    async def register(self, name: str, password: str) -> member_pb2.RegisterResponse:
        """Create a buyer's account, or sign in to the one with this name and password."""
        request = member_pb2.RegisterRequest(name=name, password=password)
        return await self._member.Register(request, timeout=TIMEOUT_S)

    async def addresses(self, user_id: int) -> Sequence[member_pb2.Address]:
        """Return the addresses of a user, the default one first."""
        request = member_pb2.ListAddressesRequest(user_id=user_id)
        return (await self._member.ListAddresses(request, timeout=TIMEOUT_S)).addresses

    async def save_address(self, address: member_pb2.Address) -> int:
        """Create or change an address; return its id."""
        request = member_pb2.SaveAddressRequest(address=address)
        return (await self._member.SaveAddress(request, timeout=TIMEOUT_S)).address_id

    async def delete_address(self, user_id: int, address_id: int) -> None:
        """Delete an address."""
        request = member_pb2.DeleteAddressRequest(user_id=user_id, address_id=address_id)
        await self._member.DeleteAddress(request, timeout=TIMEOUT_S)

    async def spending(self, user_id: int) -> member_pb2.GetSpendingResponse | None:
        """Return the sums of a user's paid orders; None if the member service does not answer."""
        request = member_pb2.GetSpendingRequest(user_id=user_id)
        try:
            return await self._member.GetSpending(request, timeout=_OPTIONAL_TIMEOUT_S)
        except AioRpcError:
            return None

    async def goods(self) -> dict[int, Goods]:
        """Return all goods by their sku."""
        request = inventory_pb2.GetStockRequest()
        stocks = (await self._inventory.GetStock(request, timeout=TIMEOUT_S)).stocks
        available: dict[int, int] = {}
        for stock in stocks:
            available[stock.sku_id] = available.get(stock.sku_id, 0) + stock.available
        if not available:
            return {}
        query = inventory_pb2.GetGoodsRequest(sku_ids=sorted(available))
        found = (await self._inventory.GetGoods(query, timeout=TIMEOUT_S)).goods
        return {
            each.sku_id: Goods(
                sku_id=each.sku_id,
                name=each.goods_name,
                shop_id=each.shop_id,
                price_cents=each.price_cents,
                list_price_cents=each.list_price_cents,
                available=available[each.sku_id] if each.order_type == 1 else _UNLIMITED,
                description=each.goods_desc,
                image=each.image,
                order_type=each.order_type,
            )
            for each in found
        }

    async def stock(self) -> Sequence[inventory_pb2.Stock]:
        """Return the stock of the seller's shops, by sku and warehouse."""
        request = inventory_pb2.GetStockRequest()
        return (await self._inventory.GetStock(request, timeout=TIMEOUT_S)).stocks

    async def add_stock(
        self,
        sku_id: int,
        warehouse_id: int,
        quantity: int,
        price_cents: int | None,
        request_id: str,
    ) -> None:
        """Add pieces to a warehouse once for each request id, and set the price if it is given."""
        query = inventory_pb2.GetGoodsRequest(sku_ids=[sku_id])
        (goods,) = (await self._inventory.GetGoods(query, timeout=TIMEOUT_S)).goods
        if price_cents is not None:
            goods.price_cents = price_cents
            goods.list_price_cents = max(goods.list_price_cents, price_cents)
        request = inventory_pb2.AddStockRequest(
            goods=goods, warehouse_id=warehouse_id, quantity=quantity, request_id=request_id
        )
        await self._inventory.AddStock(request, timeout=TIMEOUT_S)

    async def shop_names(self) -> dict[int, str]:
        """Return the names of all shops by their id."""
        response = await self._inventory.GetShops(
            inventory_pb2.GetShopsRequest(), timeout=TIMEOUT_S
        )
        return {shop.shop_id: shop.shop_name for shop in response.shops}

    async def wallet(self, user_id: int) -> Wallet:
        """Return the balance, the coins and the unused coupons of a user."""
        query = balance_pb2.ListAccountsRequest(user_ids=[user_id])
        accounts, coupons = await asyncio.gather(
            if_available(self._balance.ListAccounts(query, timeout=TIMEOUT_S)),
            self._coupon.ListCoupons(
                coupon_pb2.ListCouponsRequest(user_id=user_id), timeout=TIMEOUT_S
            ),
        )
        free = [each for each in coupons.coupons if each.state == coupon_pb2.COUPON_STATE_FREE]
        if accounts is None:
            return Wallet(None, 0, free)
        account = accounts.accounts[0] if accounts.accounts else balance_pb2.Account()
        return Wallet(account.money_available_cents, account.coins_available, free)

    async def cart(self, user_id: int) -> Sequence[checkout_pb2.CartItem]:
        """Return the items of a user's cart."""
        request = checkout_pb2.GetCartRequest(buyer_user_id=user_id)
        return (await self._checkout.GetCart(request, timeout=TIMEOUT_S)).items

    async def change_cart_item(
        self, user_id: int, sku_id: int, add: int, selected: bool | None = None
    ) -> None:
        """Add or remove pieces of an item in a user's cart, and select or deselect it."""
        request = checkout_pb2.ChangeCartItemRequest(
            buyer_user_id=user_id, sku_id=sku_id, add=add, selected=selected
        )
        await self._checkout.ChangeCartItem(request, timeout=TIMEOUT_S)

    async def preview(self, request: checkout_pb2.PreviewRequest) -> checkout_pb2.PreviewResponse:
        """Price the selected items."""
        return await self._checkout.Preview(request, timeout=TIMEOUT_S)

    async def submit(self, request: checkout_pb2.SubmitRequest) -> order_pb2.Order:
        """Submit the previewed order."""
        return (await self._checkout.Submit(request, timeout=TIMEOUT_S)).order

    async def orders(
        self,
        user_id: int = 0,
        status: order_pb2.OrderStatus.ValueType = order_pb2.ORDER_STATUS_UNSPECIFIED,
        *,
        deleted: bool = False,
        oldest_first: bool = False,
    ) -> Sequence[order_pb2.Order]:
        """Return the newest or the oldest orders, of one user and with one status if given."""
        request = order_pb2.ListOrdersRequest(
            buyer_user_id=user_id,
            page_size=_LISTED_MAX,
            status=status,
            deleted=deleted,
            oldest_first=oldest_first,
        )
        return (await self._order.ListOrders(request, timeout=TIMEOUT_S)).orders

    async def order(self, order_id: int) -> order_pb2.Order:
        """Return an order."""
        request = order_pb2.GetOrderRequest(order_id=order_id)
        return (await self._order.GetOrder(request, timeout=TIMEOUT_S)).order

    async def find_order(self, order_id: int) -> order_pb2.Order | None:
        """Return an order by its number or that of a shop's order; None if the user has none."""
        try:
            return await self.order(order_id)
        except AioRpcError as error:
            if error.code() not in (StatusCode.NOT_FOUND, StatusCode.PERMISSION_DENIED):
                raise
            return None

    async def events(self, order_id: int) -> Sequence[order_pb2.OrderEvent]:
        """Return the changes of an order, oldest first."""
        request = order_pb2.ListOrderEventsRequest(order_id=order_id)
        return (await self._order.ListOrderEvents(request, timeout=TIMEOUT_S)).events

    async def cancel(self, order_id: int, reason: str) -> None:
        """Cancel an unpaid order. Raises Rejected."""
        request = order_pb2.CancelOrderRequest(order_id=order_id, reason=reason or "by the buyer")
        _accepted(await self._order.CancelOrder(request, timeout=TIMEOUT_S))

    async def delete(self, order_id: int, deletion: order_pb2.Deletion.ValueType) -> None:
        """Delete an ended order, or restore it."""
        request = order_pb2.DeleteOrderRequest(order_id=order_id, deletion=deletion)
        await self._order.DeleteOrder(request, timeout=TIMEOUT_S)

    async def refund(
        self, order_id: int, items: Sequence[order_pb2.ItemPieces] = (), version: int = 0
    ) -> None:
        """Refund a paid order, or some pieces of one version of it. Raises Rejected."""
        request = order_pb2.RefundOrderRequest(
            order_id=order_id, reason="requested by the buyer", items=items, version=version
        )
        _accepted(await self._order.RefundOrder(request, timeout=TIMEOUT_S))

    async def reprice(self, request: order_pb2.RepriceOrderRequest) -> None:
        """Change the price of an unpaid order of a shop. Raises Rejected."""
        _accepted(await self._order.RepriceOrder(request, timeout=TIMEOUT_S))

    async def set_notes(self, shop_order_id: int, notes: order_pb2.SellerNotes) -> None:
        """Replace the notes of the seller about the order of a shop."""
        request = order_pb2.SetSellerNotesRequest(shop_order_id=shop_order_id, notes=notes)
        await self._order.SetSellerNotes(request, timeout=TIMEOUT_S)

    async def snapshots(self, order_id: int) -> Sequence[order_pb2.OrderSnapshot]:
        """Return an order as its buyer saw it, oldest first."""
        request = order_pb2.ListOrderSnapshotsRequest(order_id=order_id)
        return (await self._order.ListOrderSnapshots(request, timeout=TIMEOUT_S)).snapshots

    async def ship(self, shop_order_id: int, company: str, parcel_number: str) -> order_pb2.Order:
        """Ship the order of a shop; return its payment order. Raises Rejected."""
        request = order_pb2.ShipOrderRequest(
            shop_order_id=shop_order_id, express_company=company, parcel_number=parcel_number
        )
        response = await self._order.ShipOrder(request, timeout=TIMEOUT_S)
        _accepted(response)
        return response.order

    async def receive(self, shop_order_id: int) -> None:
        """Record the receipt of a parcel. Raises Rejected."""
        request = order_pb2.ReceiveOrderRequest(shop_order_id=shop_order_id)
        _accepted(await self._order.ReceiveOrder(request, timeout=TIMEOUT_S))

    async def redeem(self, code: str) -> order_pb2.Order:
        """Redeem the code of a voucher or a booking; return its order. Raises Rejected."""
        request = order_pb2.RedeemCodeRequest(code=code)
        response = await self._order.RedeemCode(request, timeout=TIMEOUT_S)
        _accepted(response)
        return response.order

    async def apply_for_return(self, request: return_pb2.ApplyForReturnRequest) -> None:
        """Apply for a return of shipped goods."""
        await self._return.ApplyForReturn(request, timeout=TIMEOUT_S)

    async def change_return(self, request: return_pb2.ChangeReturnRequest) -> return_pb2.Return:
        """Continue a return with an answer; return its new state."""
        return (await self._return.ChangeReturn(request, timeout=TIMEOUT_S)).return_request

    async def returns(self, order_id: int = 0, *, user_id: int = 0) -> Sequence[return_pb2.Return]:
        """Return the returns of an order or of a buyer, newest first."""
        request = return_pb2.ListReturnsRequest(order_id=order_id, buyer_user_id=user_id)
        return (await self._return.ListReturns(request, timeout=TIMEOUT_S)).returns

    async def returns_in(
        self, states: Collection[return_pb2.ReturnState.ValueType]
    ) -> Sequence[return_pb2.Return]:
        """Return the oldest returns in some states."""
        request = return_pb2.ListReturnsRequest(states=states, oldest_first=True)
        return (await self._return.ListReturns(request, timeout=TIMEOUT_S)).returns

    async def rate(self, order_id: int, stars: int, text: str) -> None:
        """Rate an item of an order; 0 stars add a text to its rating."""
        request = rating_pb2.RateGoodsRequest(order_id=order_id, stars=stars, text=text)
        await self._rating.RateGoods(request, timeout=TIMEOUT_S)

    async def answer_rating(self, order_id: int, answer: str) -> None:
        """Answer a rating as its seller."""
        request = rating_pb2.AnswerRatingRequest(order_id=order_id, answer=answer)
        await self._rating.AnswerRating(request, timeout=TIMEOUT_S)

    async def ratings(self, sku_id: int = 0) -> rating_pb2.ListRatingsResponse:
        """Return the newest ratings of a sku, or of all goods."""
        request = rating_pb2.ListRatingsRequest(sku_id=sku_id)
        return await self._rating.ListRatings(request, timeout=TIMEOUT_S)

    async def payment_link(self, order_id: int) -> str:
        """Return the path of an order's page at the payment service."""
        request = payment_pb2.GetPaymentLinkRequest(order_id=order_id)
        return (await self._payment.GetPaymentLink(request, timeout=TIMEOUT_S)).path

    async def query_trades(self, orders: Sequence[order_pb2.Order]) -> None:
        """Request a search for lost callbacks of the unpaid orders. Errors are ignored."""
        unpaid = [each.order_id for each in orders if each.status == order_pb2.ORDER_STATUS_CREATED]
        if unpaid:
            request = payment_pb2.QueryTradesRequest(order_ids=unpaid)
            with suppress(AioRpcError):
                await self._payment.QueryTrades(request, timeout=_OPTIONAL_TIMEOUT_S)

    async def payments_if_unpaid(self, order: order_pb2.Order) -> Sequence[payment_pb2.Payment]:
        """Return the payments of an unpaid order; none for other orders, or after an error."""
        if order.status == order_pb2.ORDER_STATUS_CREATED:
            request = payment_pb2.ListPaymentsRequest(order_id=order.order_id)
            with suppress(AioRpcError):
                listed = await self._payment.ListPayments(request, timeout=_OPTIONAL_TIMEOUT_S)
                return listed.payments
        return ()

    async def payments(self, order_id: int) -> Sequence[payment_pb2.Payment]:
        """Return the payments of an order, oldest first."""
        request = payment_pb2.ListPaymentsRequest(order_id=order_id)
        return (await self._payment.ListPayments(request, timeout=TIMEOUT_S)).payments

    async def movements(self, order_id: int = 0) -> Sequence[payment_pb2.Flow]:
        """Return the newest movements of money at the gateways, newest first."""
        request = payment_pb2.ListFlowsRequest(order_id=order_id, newest=_LISTED_MAX)
        return (await self._payment.ListFlows(request, timeout=TIMEOUT_S)).flows[::-1]

    async def settlements(self) -> Sequence[payment_pb2.Settlement]:
        """Return the newest settlements of shops' orders, newest first."""
        request = payment_pb2.ListSettlementsRequest(newest=_LISTED_MAX)
        return (await self._payment.ListSettlements(request, timeout=TIMEOUT_S)).settlements[::-1]

    async def reconcile(self) -> Sequence[payment_pb2.Difference]:
        """Compare the movements with the gateway's bill; return the differences."""
        request = payment_pb2.ReconcileRequest()
        return (await self._payment.Reconcile(request, timeout=TIMEOUT_S)).differences


class _Response(Protocol):
    @property
    def refusal(self) -> order_pb2.Refusal:
        """Set if the order was not changed."""
        ...


def _accepted(response: _Response) -> None:
    """Raise Rejected if an order was not changed."""
    if response.refusal.reason:
        raise Rejected(reason_text(response.refusal))

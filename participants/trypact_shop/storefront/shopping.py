"""The pages from the goods to the order: goods, cart and checkout."""

import asyncio
from collections.abc import AsyncIterator, Iterable
from typing import Any
from urllib.parse import urlencode

import grpc
from grpc.aio import AioRpcError
from starlette.datastructures import FormData
from starlette.responses import Response
from starlette.routing import Route

from trypact_shop.storefront.addresses import address_of
from trypact_shop.storefront.filters import money, reason_text
from trypact_shop.storefront.services import UNKNOWN_OUTCOME, Goods, Rejected, Wallet
from trypact_shop.storefront.site import Pages, Visit, local_path, problem_of
from trypact_shop.v1 import checkout_pb2, coupon_pb2, order_pb2, rating_pb2

# The field with the part of the balance that the buyer uses.
_AMOUNT = "amount"
# The fields that change the price. The checkout also accepts them in its address.
_DISCOUNTS = ("coupon", "coins", "balance", _AMOUNT)


class Shopping(Pages):
    """Sells goods."""

    def routes(self) -> list[Route]:
        """Return the routes."""
        return [
            self._site.page("/", self._show_goods, self._choose, is_public=True),
            self._site.page("/goods/{sku_id}", self._show_sku, self._choose, is_public=True),
            self._site.page("/cart", self._show_cart, self._change_cart, counts_clicks=True),
            self._site.page("/checkout", self._show_checkout, self._submit),
            self._site.page("/checkout/retry", self._show_retry, self._submit),
        ]

    async def _show_goods(self, visit: Visit) -> Response:
        goods = await self._services.goods()
        return await self._site.render(visit, "goods.html", goods=goods.values())

    async def _show_sku(self, visit: Visit) -> Response:
        """Show a sku with its ratings."""
        sku_id = visit.path_number("sku_id")
        goods, ratings = await asyncio.gather(
            self._services.goods(),
            self._services.rating.ListRatings(rating_pb2.ListRatingsRequest(sku_id=sku_id)),
        )
        if sku_id not in goods:
            return await self._site.show_error(visit.request, 404, "There are no such goods.")
        return await self._site.render(visit, "sku.html", each=goods[sku_id], ratings=ratings)

    async def _choose(self, visit: Visit) -> Response:
        """Add a piece to the cart; a guest signs in first."""
        sku_id = visit.number("sku_id")
        if not visit.user.user_id:
            visit.request.session["chosen"] = sku_id
            return visit.redirect("/sign-in?next=/cart", "Sign in to fill your cart.")
        goods = (await self._services.goods()).get(sku_id)
        if goods is None or not goods.available:
            raise Rejected(
                f"{goods.name} is sold out." if goods else "These goods are not on sale."
            )
        await self._services.change_cart_item(visit.user.user_id, sku_id, add=1)
        path = local_path(visit.request.url.path)
        return visit.redirect(path, f"{goods.name} is in your cart.", is_toast=True)

    async def _show_cart(self, visit: Visit) -> Response:
        goods = await self._services.goods()
        items = await self._services.cart(visit.user.user_id)
        shops: dict[int, list[checkout_pb2.CartItem]] = {}
        for item in items:
            # Goods that are not offered can be removed from the cart.
            unknown = Goods(item.sku_id, f"Unknown item {item.sku_id}")
            shops.setdefault(goods.setdefault(item.sku_id, unknown).shop_id, []).append(item)
        sum_cents = sum(
            item.quantity * goods[item.sku_id].price_cents for item in items if item.selected
        )
        selected = [goods[item.sku_id] for item in items if item.selected]
        # An order has goods of one type.
        separate = [each.name for each in selected if each.order_type != selected[0].order_type]
        short = _short(goods, (item for item in items if item.selected))
        return await self._site.render(
            visit,
            "cart.html",
            goods=goods,
            shops=shops,
            sum_cents=sum_cents,
            separate=separate,
            short=short,
        )

    async def _change_cart(self, visit: Visit) -> Response:
        """Add pieces to an item, or select or deselect it."""
        selected = visit.text("selected") == "yes" if "selected" in visit.form else None
        await self._services.change_cart_item(
            visit.user.user_id, visit.number("sku_id"), visit.number("add"), selected
        )
        return visit.redirect("/cart", "The cart is updated.", is_toast=True)

    async def _show_retry(self, visit: Visit) -> Response:
        """Show the checkout again after a rejected retry, or the list of orders without a form."""
        return await self._show_checkout(visit) if visit.form else visit.redirect("/orders")

    async def _show_checkout(self, visit: Visit) -> Response:
        """Show the price of the selected items with the chosen coupons, coins and balance.

        If the choice is not possible, the page explains why, and the order cannot be placed.
        """
        user_id, query = visit.user.user_id, visit.request.query_params
        visit.form = visit.form or FormData(_discount_fields(query.multi_items()))
        wallet = await self._services.wallet(user_id)
        request = checkout_pb2.PreviewRequest(buyer_user_id=user_id, money_paid_cents=0)
        try:
            priced = await self._services.checkout.Preview(request)
        except AioRpcError as error:
            return visit.redirect("/cart", visit.problem or problem_of(error))
        coupons = [each for each in wallet.coupons if _is_usable(each, priced.order)]
        steps = self._price_discounts(visit, wallet, coupons, priced.order.pay_amount_cents)
        try:
            async for step in steps:
                priced = step
        except AioRpcError as error:
            visit.problem, priced.token = problem_of(error), ""
        except Rejected as rejected:
            visit.problem, priced.token = str(rejected), ""
        goods = await self._services.goods()
        response = await self._site.render(
            visit,
            "checkout.html",
            order=priced.order,
            token=priced.token,
            wallet=wallet,
            coupons=coupons,
            discounts=_discounts(visit.form),
            addresses=await self._services.addresses(user_id),
            goods=goods,
            short=_short(goods, (item for shop in priced.order.shops for item in shop.items)),
        )
        chosen = urlencode(_discount_fields(visit.form.multi_items()))
        response.headers["content-location"] = f"/checkout?{chosen}"
        return response

    async def _price_discounts(
        self, visit: Visit, wallet: Wallet, coupons: list[coupon_pb2.Coupon], open_cents: int
    ) -> AsyncIterator[checkout_pb2.PreviewResponse]:
        """Yield the price after each chosen discount: the coupons, the coins, and the balance.

        If one is not possible, the page can therefore still show those before it. The balance pays
        as much as it can, unless the buyer has entered an amount. Raises Rejected for a larger one.
        """
        preview, form = self._services.checkout.Preview, visit.form
        chosen = [
            each.coupon_id for each in coupons if str(each.coupon_id) in form.getlist("coupon")
        ]
        request = checkout_pb2.PreviewRequest(
            buyer_user_id=visit.user.user_id, money_paid_cents=0, coupon_ids=chosen
        )
        if chosen:
            priced = await preview(request)
            open_cents = priced.order.pay_amount_cents
            yield priced
        if "coins" in form:
            request.coins_paid = min(wallet.coins, open_cents)
            yield await preview(request)
        if "balance" in form:
            money_cents = open_cents if wallet.money_cents is None else wallet.money_cents
            most = min(money_cents, open_cents - request.coins_paid)
            request.money_paid_cents = visit.cents(_AMOUNT) if visit.text(_AMOUNT) else most
            if request.money_paid_cents > most:
                raise Rejected(f"You can pay at most {money(most)} of this order from the balance.")
            yield await preview(request)

    async def _submit(self, visit: Visit) -> Response:
        """Place the order, or show its price with another choice of discounts."""
        if "update" in visit.form:
            return await self._show_checkout(visit)
        try:
            order = await self._place(visit)
        except AioRpcError as error:
            if error.code() not in UNKNOWN_OUTCOME:
                raise
            # The order may be placed. The same token never places a second one.
            return await self._site.render(visit, "retry.html", 503)
        if not order.HasField("refusal"):
            return visit.redirect(f"/orders/{order.order_id}", placed_notice(order))
        # The buyer cannot correct an order that has failed or expired, and its page explains that.
        if order.refusal.code == "failed" or order.refusal.participant == "coordinator":
            return visit.redirect(f"/orders/{order.order_id}")
        reason = f"The order was refused: {reason_text(order.refusal)}"
        if order.refusal.participant == "inventory":
            return visit.redirect("/cart", reason)
        raise Rejected(reason)

    async def _place(self, visit: Visit) -> order_pb2.Order:
        """Return the order of the form's token.

        Raises Rejected if the token is unused and was priced with other discounts.
        """
        if visit.text("priced_discounts") == _discounts(visit.form):
            return (await self._services.checkout.Submit(await self._submission(visit))).order
        # A new preview invalidates an unused token. A used token still returns its order.
        user_id = visit.user.user_id
        problem = "The discounts have changed. Check the new price, and place the order again."
        try:
            await self._services.checkout.Preview(
                checkout_pb2.PreviewRequest(buyer_user_id=user_id, money_paid_cents=0)
            )
        except AioRpcError as error:
            problem = problem_of(error)
        request = checkout_pb2.SubmitRequest(buyer_user_id=user_id, token=visit.text("token"))
        try:
            return (await self._services.checkout.Submit(request)).order
        except AioRpcError as error:
            if error.code() is not grpc.StatusCode.FAILED_PRECONDITION:
                raise
            raise Rejected(problem) from None

    async def _submission(self, visit: Visit) -> checkout_pb2.SubmitRequest:
        """Return the order of a form, and save its new address."""
        address = address_of(visit)
        address_id = visit.number("address_id")
        if not address_id and ("address_id" in visit.form or address.recipient.ListFields()):
            if not address.recipient.ListFields():
                raise Rejected("Enter the new address, or choose a saved one.")
            address_id = await self._services.save_address(address)
        return checkout_pb2.SubmitRequest(
            buyer_user_id=visit.user.user_id,
            token=visit.text("token"),
            extra=visit.text("extra"),
            buyer_comment=visit.text("buyer_comment"),
            invoice_title=visit.text("invoice_title"),
            client_type=order_pb2.CLIENT_TYPE_WEB,
            address_id=address_id,
        )


def placed_notice(order: order_pb2.Order) -> str:
    """Return the notice about an order that was not refused, which an old form may have retried."""
    if order.status in (order_pb2.ORDER_STATUS_CANCELLED, order_pb2.ORDER_STATUS_CLOSED):
        return "You have placed this order before, so it is not placed again."
    return "Your order is placed."


def _discount_fields(fields: Iterable[tuple[str, Any]]) -> list[tuple[str, Any]]:
    """Return the fields of a form or a query that change the price."""
    return [(name, value) for name, value in fields if name in _DISCOUNTS and value]


def _discounts(choice: FormData) -> str:
    """Return the chosen coupons, coins and balance as a text for comparisons."""
    means = [name for name in ("coins", "balance") if name in choice]
    amount = str(choice.get(_AMOUNT, "")).strip() if "balance" in choice else ""
    return " ".join([*sorted(map(str, choice.getlist("coupon"))), *means, amount]).strip()


def _short(goods: dict[int, Goods], items: Iterable[Any]) -> list[Goods]:
    """Return the goods of which fewer pieces are available than the items have."""
    wanted = ((goods.get(item.sku_id), item.quantity) for item in items)
    return [each for each, quantity in wanted if each and each.available < quantity]


def _is_usable(coupon: coupon_pb2.Coupon, order: order_pb2.Order) -> bool:
    """Whether a coupon applies to an order without coupons."""
    shops = (shop for shop in order.shops if coupon.shop_id in (0, shop.shop_id))
    return sum(shop.price_cents for shop in shops) >= max(coupon.least_cents, 1)

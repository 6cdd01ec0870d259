"""The pages of the sellers: shipping, prices, returns and stock."""

from starlette.responses import Response
from starlette.routing import Route
from trypact import new_xid

from trypact_shop.storefront import work
from trypact_shop.storefront.filters import money
from trypact_shop.storefront.returns import Returns
from trypact_shop.storefront.services import check_accepted
from trypact_shop.storefront.site import Pages, Visit, number, order_number, redirect
from trypact_shop.v1 import inventory_pb2, order_pb2, rating_pb2


class Office(Pages):
    """Lists the work of a seller. The services return only the orders and stock of its shops."""

    def routes(self) -> list[Route]:
        """Return the routes."""
        return [
            redirect("/office", "/office/ship"),
            self._site.page("/office/ship", self._show_ship, self._ship),
            self._site.page("/office/orders", self._show_orders, self._note),
            self._site.page("/office/codes", self._show_codes, self._redeem),
            self._site.page("/office/prices", self._show_prices, self._reprice),
            *Returns(self._site, "/office/returns").routes(),
            self._site.page("/office/ratings", self._show_ratings, self._answer_rating),
            self._site.page("/office/stock", self._show_stock, self._add_stock),
        ]

    async def _show_ship(self, visit: Visit) -> Response:
        """List the paid orders of the shops, oldest first: to ship, or to accept."""
        jobs = await work.to_ship(self._services)
        parcels = await self._services.parcels({order.order_id for order, _ in jobs})
        return await self._site.render(
            visit,
            "office_ship.html",
            listed_shops=[shop for _, shop in jobs],
            jobs=jobs,
            parcels=parcels,
        )

    async def _ship(self, visit: Visit) -> Response:
        """Ship one parcel of a split order, or all goods of a shop's order; or accept a booking."""
        shop_order_id, parcel = visit.number("shop_order_id"), visit.text("parcel_number")
        request = order_pb2.ShipOrderRequest(
            shop_order_id=shop_order_id,
            express_company=visit.text("express_company"),
            parcel_number=parcel,
            pieces=visit.count("pieces"),
            contents=_contents(visit) if "shipment_id" in visit.form else None,
        )
        shipped = await self._services.order.ShipOrder(request)
        check_accepted(shipped)
        visit.link_to_buyer(shipped.order)
        (shop,) = (each for each in shipped.order.shops if each.order_id == shop_order_id)
        if not parcel:
            notice = f"Shop order {shop_order_id} is accepted."
        elif shop.status == order_pb2.ORDER_STATUS_PAID:
            notice = f"Parcel {parcel} is shipped. Shop order {shop_order_id} has more to ship."
        else:
            notice = f"Shop order {shop_order_id} is shipped, parcel {parcel}."
        return visit.redirect("/office/ship", notice)

    async def _show_orders(self, visit: Visit) -> Response:
        """List the newest orders of the shops, or the one with a number."""
        text = visit.request.query_params.get("number", "").strip()
        if text:
            order = await self._services.find_order(order_number(text))
            orders = [order] if order is not None else []
        else:
            orders = list(await self._services.orders())
        jobs = [(order, shop) for order in orders for shop in order.shops]
        return await self._site.render(
            visit, "office_orders.html", listed_shops=[shop for _, shop in jobs], jobs=jobs
        )

    async def _note(self, visit: Visit) -> Response:
        """Replace the notes about an order."""
        shop_order_id = visit.number("shop_order_id")
        notes = order_pb2.SellerNotes(
            comment=visit.text("comment"),
            tags=filter(None, map(str.strip, visit.text("tags").split(","))),
            external_id=visit.text("external_id"),
        )
        request = order_pb2.SetSellerNotesRequest(shop_order_id=shop_order_id, notes=notes)
        await self._services.order.SetSellerNotes(request)
        return visit.redirect("/office/orders", f"The notes about {shop_order_id} are saved.")

    async def _show_codes(self, visit: Visit) -> Response:
        return await self._site.render(visit, "office_codes.html")

    async def _redeem(self, visit: Visit) -> Response:
        """Redeem the code of a voucher or a booking, and show its goods."""
        code = visit.text("code").upper()
        redeemed = await self._services.order.RedeemCode(order_pb2.RedeemCodeRequest(code=code))
        check_accepted(redeemed)
        visit.link_to_buyer(redeemed.order)
        goods = ", ".join(
            f"{item.title} × {left}"
            for shop in redeemed.order.shops
            for item in shop.items
            if code.startswith(f"{shop.order_id}-")
            and (left := item.quantity - item.refunded_quantity)
        )
        return visit.redirect("/office/codes", f"The code is redeemed: {goods}.")

    async def _show_prices(self, visit: Visit) -> Response:
        """List the unpaid orders of the shops, oldest first."""
        orders = await self._services.orders(
            status=order_pb2.ORDER_STATUS_CREATED, oldest_first=True
        )
        jobs = [(order, shop) for order in orders for shop in order.shops]
        return await self._site.render(
            visit, "office_prices.html", listed_shops=[shop for _, shop in jobs], jobs=jobs
        )

    async def _reprice(self, visit: Visit) -> Response:
        request = order_pb2.RepriceOrderRequest(
            shop_order_id=visit.number("shop_order_id"),
            shop_discount_cents=visit.cents("discount"),
            ship_expense_cents=visit.cents("shipping"),
            version=visit.number("version"),
        )
        check_accepted(await self._services.order.RepriceOrder(request))
        notice = f"Shop order {request.shop_order_id} has a new price."
        return visit.redirect("/office/prices", notice)

    async def _show_ratings(self, visit: Visit) -> Response:
        """List the newest ratings of the shops' goods."""
        ratings = (await self._services.rating.ListRatings(rating_pb2.ListRatingsRequest())).ratings
        return await self._site.render(visit, "office_ratings.html", ratings=ratings)

    async def _answer_rating(self, visit: Visit) -> Response:
        request = rating_pb2.AnswerRatingRequest(
            order_id=visit.number("order_id"), answer=visit.text("answer")
        )
        await self._services.rating.AnswerRating(request)
        return visit.redirect("/office/ratings", "The rating has your answer.")

    async def _show_stock(self, visit: Visit) -> Response:
        """List the stock of the shops in each warehouse."""
        stocks = (await self._services.inventory.GetStock(inventory_pb2.GetStockRequest())).stocks
        return await self._site.render(
            visit, "office_stock.html", stocks=stocks, new_request_id=new_xid
        )

    async def _add_stock(self, visit: Visit) -> Response:
        """Add pieces to a warehouse, and change the price if the seller has edited it."""
        sku_id, pieces = visit.number("sku_id"), visit.count("pieces")
        warehouse_id, price_cents = visit.number("warehouse_id"), visit.cents("price")
        query = inventory_pb2.GetGoodsRequest(sku_ids=[sku_id])
        (goods,) = (await self._services.inventory.GetGoods(query)).goods
        # The price of an outdated form must not replace a newer one.
        if visit.text("price") != visit.text("shown_price"):
            goods.price_cents = price_cents
            goods.list_price_cents = max(goods.list_price_cents, price_cents)
        request_id = visit.text("request_id")
        request = inventory_pb2.AddStockRequest(
            goods=goods, warehouse_id=warehouse_id, quantity=pieces, request_id=request_id
        )
        await self._services.inventory.AddStock(request)
        notice = f"{goods.goods_name} costs {money(goods.price_cents)}."
        if pieces:
            added = (
                f"1 piece of sku {sku_id} is"
                if pieces == 1
                else f"{pieces} pieces of sku {sku_id} are"
            )
            notice += f" {added} added to warehouse {warehouse_id}."
        return visit.redirect("/office/stock", notice)


def _contents(visit: Visit) -> order_pb2.ParcelContents:
    """Return a parcel as its form has shown it, so that a parcel that has changed is refused."""
    contents = order_pb2.ParcelContents(
        shipment_id=visit.number("shipment_id"), warehouse_id=visit.number("warehouse_id")
    )
    for sku_id in map(str, visit.form.getlist("sku_id")):
        contents.lines.add(sku_id=number(sku_id), quantity=visit.count(f"pieces-{sku_id}"))
    return contents

"""The pages with returns which need an answer, and with their orders."""

import asyncio

from starlette.responses import Response
from starlette.routing import Route

from trypact_shop.contracts.prices import RefundableLine
from trypact_shop.storefront import work
from trypact_shop.storefront.services import Rejected
from trypact_shop.storefront.site import Pages, Site, Visit
from trypact_shop.v1 import order_pb2, return_pb2

# The answers of sellers and of the platform, and their words in a notice.
_ANSWERS = {
    "agree": (return_pb2.RETURN_STEP_AGREE, "agreed"),
    "receive": (return_pb2.RETURN_STEP_RECEIVE, "received"),
    "reject": (return_pb2.RETURN_STEP_REJECT, "rejected"),
}
# The next step after an answer, by the new state.
_FOLLOWING = {
    return_pb2.RETURN_STATE_AGREED: " The buyer sends the goods back next.",
    return_pb2.RETURN_STATE_SENT_BACK: " The carrier returns the parcel next.",
    return_pb2.RETURN_STATE_IN_REVIEW: " The platform reviews the return-stock document next.",
    return_pb2.RETURN_STATE_REFUNDING: " The refund has started.",
    return_pb2.RETURN_STATE_REFUNDED: " The refund has started.",
}


async def show_snapshots(site: Site, visit: Visit, back: str) -> Response:
    """Show an order as its buyer saw it. `back` is the path of the page before."""
    order_id = visit.path_number("order_id")
    request = order_pb2.ListOrderSnapshotsRequest(order_id=order_id)
    listed, goods = await asyncio.gather(
        site.services.order.ListOrderSnapshots(request), site.services.goods_if_available()
    )
    return await site.render(
        visit,
        "snapshots.html",
        order_id=order_id,
        snapshots=listed.snapshots,
        goods=goods,
        back=back,
    )


class Returns(Pages):
    """Answers returns as their seller, or as the platform.

    Args:
        site: serves the page.
        path: of the page.
    """

    def __init__(self, site: Site, path: str) -> None:
        super().__init__(site)
        self._path = path

    def routes(self) -> list[Route]:
        """Return the routes."""
        return [
            self._site.page(self._path, self._show, self._answer),
            self._site.page(f"{self._path}/{{order_id}}", self._show_order),
        ]

    async def _show_order(self, visit: Visit) -> Response:
        """Show the returned goods as the buyer has ordered them."""
        return await show_snapshots(self._site, visit, back=self._path)

    async def _show(self, visit: Visit) -> Response:
        """List the returns, oldest first."""
        returns = await work.to_answer(self._services, visit.user.role)
        queries = [order_pb2.GetOrderRequest(order_id=each.order_id) for each in returns]
        answers = await asyncio.gather(*map(self._services.order.GetOrder, queries))
        jobs = [
            (each, shop, _refund_cents(each, shop))
            for each, answer in zip(returns, answers, strict=True)
            for shop in answer.order.shops
            if shop.order_id == each.shop_order_id
        ]
        return await self._site.render(
            visit, "office_returns.html", listed_shops=[shop for _, shop, _ in jobs], jobs=jobs
        )

    async def _answer(self, visit: Visit) -> Response:
        if visit.text("answer") not in _ANSWERS:
            raise Rejected("The form is not valid. Load the page again.")
        return_id, (step, done) = visit.number("return_id"), _ANSWERS[visit.text("answer")]
        request = return_pb2.ChangeReturnRequest(
            return_id=return_id,
            step=step,
            remark=visit.text("remark"),
            is_unsellable="unsellable" in visit.form and step != return_pb2.RETURN_STEP_REJECT,
            expected_state=return_pb2.ReturnState.ValueType(visit.count("state")),
        )
        changed = (await self._services.returns.ChangeReturn(request)).return_request
        if changed.state == return_pb2.RETURN_STATE_IN_REVIEW:
            visit.link_to_platform("/platform/returns")
        else:
            visit.link_to_buyer(changed)
        notice = f"Return {return_id} {done}.{_FOLLOWING.get(changed.state, '')}"
        return visit.redirect(self._path, notice)


def _refund_cents(returned: return_pb2.Return, shop: order_pb2.ShopOrder) -> int:
    """Return the amount that the buyer gets for a return. It contains no shipping fee."""
    pieces, cents = {item.order_id: item.quantity for item in returned.items}, 0
    for item in shop.items:
        left = item.quantity - item.refunded_quantity
        # The order is read after the return, which may have been refunded in between.
        if count := min(pieces.get(item.order_id, 0), left):
            line = RefundableLine(shop.shop_id, left, item.cost_cents - item.refunded_cents)
            cents += line.cents_of(count)
    return cents

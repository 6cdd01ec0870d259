"""The submission of an order: it is created, and its goods and means of payment are reserved.

`Submit` is not a `Flow`, because an order has only one such transaction: if it is cancelled, the
order has failed, and no further attempt is started.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from trypact import Branch, Client, message, notice, tcc

from trypact_shop.contracts import balance, checkout, coupon, dispatch, notification, order, topics
from trypact_shop.contracts.business import GOODS, STOCK, GoodsRequest, Sale
from trypact_shop.contracts.inventory import Line
from trypact_shop.flows.flow import IDS_IN_LABEL_MAX, TIMEOUT_S, labels
from trypact_shop.flows.pay import points

NAME = "order.submit"


def xid_of(order_id: int) -> str:
    """Return the id of the transaction that creates an order."""
    return f"order-{order_id}"


@dataclass(frozen=True, slots=True)
class Submit:
    """Create an order that has its number and its prices."""

    create: order.CreateRequest
    lines: list[Line]
    # Whether the confirmed order's items leave the buyer's cart.
    from_cart: bool
    shop_order_ids: Sequence[int]

    def branches(self) -> list[Branch]:
        create = self.create
        order_id, buyer = create.order_id, create.buyer_user_id
        branches: list[Branch] = [tcc(order.CREATE, create, id="order")]
        branches += (
            tcc(coupon.USE, use, id=f"coupon-{use.coupon_id}") for use in self._coupon_uses()
        )
        if create.money_paid_cents:
            money = balance.FreezeRequest(order_id, buyer, create.money_paid_cents)
            branches.append(tcc(balance.FREEZE, money, id="money"))
        if create.coins_paid:
            coins = balance.FreezeRequest(order_id, buyer, create.coins_paid)
            branches.append(tcc(balance.FREEZE_COINS, coins, id="coins"))
        goods = GoodsRequest(order_id, buyer, self.lines, create.extra, paid=create.is_paid)
        sale = Sale(goods, create.business or STOCK)
        branches += sale.submit(others=[branch.id for branch in branches])

        if create.is_paid:
            earned = points(order_id, buyer, create.price_cents)
            branches.append(message(topic=topics.ORDER_PAID, payload=earned, id="paid"))
        else:
            if sale.business.reserve:
                lock = dispatch.DispatchRequest(order_id)
                branches.append(message(topic=topics.ORDER_CREATED, payload=lock, id="created"))
            expire = order.ExpireRequest(order_id)
            branches.append(message(order.EXPIRE, expire, id="timer", delay=create.pay_within_s))
        if self.from_cart:
            clear = checkout.ClearCartRequest(order_id, buyer, self.lines)
            branches.append(message(checkout.CLEAR_CART, clear, id="cart"))
        text = notification.SendRequest(order_id, buyer, NAME)
        return [*branches, notice(notification.SEND, text, id="sms", on="any")]

    async def execute(self, client: Client) -> None:
        """Send all branches in one request. Raises the errors of `Client.execute`."""
        xid = xid_of(self.create.order_id)
        await client.execute(
            NAME, self.branches(), xid=xid, timeout=TIMEOUT_S, labels=self._labels()
        )

    def _labels(self) -> dict[str, str]:
        """Add the numbers of the shops' orders, so that the console finds the order by each."""
        found = labels(self.create.order_id, self.create.buyer_user_id)
        for first in range(0, len(self.shop_order_ids), IDS_IN_LABEL_MAX):
            key = f"shop_orders_from_{first + 1}" if first else "shop_orders"
            found[key] = ",".join(map(str, self.shop_order_ids[first : first + IDS_IN_LABEL_MAX]))
        return found

    async def execute_interactively(
        self,
        client: Client,
        with_coupons: Callable[[Sequence[order.Coupon]], order.CreateRequest],
    ) -> None:
        """Try the branches one by one, so that the coupons' results determine the later amounts.

        It sells only goods from the stock, because a pivot needs all branches at once. Raises the
        errors of `Client.transaction`.

        Args:
            client: of the coordinator.
            with_coupons: returns the order with other discounts.
        """
        order_id, buyer = self.create.order_id, self.create.buyer_user_id
        async with client.transaction(
            NAME, xid=xid_of(order_id), timeout=TIMEOUT_S, labels=self._labels()
        ) as tx:
            cents = {}
            for use in self._coupon_uses():
                used = await tx.try_(coupon.USE, use, id=f"coupon-{use.coupon_id}")
                cents[use.coupon_id] = used.coupon_price_cents
            coupons = [replace(c, discount_cents=cents[c.coupon_id]) for c in self.create.coupons]
            create = with_coupons(coupons)

            await tx.try_(order.CREATE, create, id="order")
            if create.money_paid_cents:
                money = balance.FreezeRequest(order_id, buyer, create.money_paid_cents)
                await tx.try_(balance.FREEZE, money, id="money")
            if create.coins_paid:
                coins = balance.FreezeRequest(order_id, buyer, create.coins_paid)
                await tx.try_(balance.FREEZE_COINS, coins, id="coins")
            goods = GoodsRequest(order_id, buyer, self.lines, create.extra, paid=create.is_paid)
            await tx.try_(STOCK.reserve, goods, id=GOODS)

            if create.is_paid:
                earned = points(order_id, buyer, create.price_cents)
                await tx.message(topic=topics.ORDER_PAID, payload=earned, id="paid")
            else:
                lock = dispatch.DispatchRequest(order_id)
                await tx.message(topic=topics.ORDER_CREATED, payload=lock, id="created")
                expire = order.ExpireRequest(order_id)
                await tx.message(order.EXPIRE, expire, id="timer", delay=create.pay_within_s)
            if self.from_cart:
                clear = checkout.ClearCartRequest(order_id, buyer, self.lines)
                await tx.message(checkout.CLEAR_CART, clear, id="cart")
            text = notification.SendRequest(order_id, buyer, NAME)
            await tx.notice(notification.SEND, text, id="sms", on="any")

    def _coupon_uses(self) -> list[coupon.UseRequest]:
        create = self.create
        return [
            coupon.UseRequest(create.order_id, create.buyer_user_id, each.coupon_id, price)
            for each, price in order.apply_coupons(create.items, create.coupons)
        ]

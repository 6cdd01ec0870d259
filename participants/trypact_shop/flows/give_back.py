"""The branches that give back what an order was paid with before the payment at the gateway."""

from collections.abc import Sequence

from trypact import Branch, tcc

from trypact_shop.contracts.balance import RefundRequest
from trypact_shop.contracts.coupon import GiveBackRequest


def give_back(
    order_id: int,
    coupon_ids: Sequence[int],
    money_paid_cents: int,
    coins_paid: int,
    after: Sequence[str],
) -> list[Branch]:
    """Return the branches for an order's coupons, balance and coins; they run after others."""
    branches = [
        tcc("coupon.give_back", GiveBackRequest(order_id, each), id=f"coupon-{each}", after=after)
        for each in coupon_ids
    ]
    if money_paid_cents:
        money = RefundRequest(order_id, money_paid_cents)
        branches.append(tcc("balance.refund", money, id="money", after=after))
    if coins_paid:
        coins = RefundRequest(order_id, coins_paid)
        branches.append(tcc("balance.refund_coins", coins, id="coins", after=after))
    return branches

"""The branches that give back what an order was paid with before the payment at the gateway."""

from collections.abc import Sequence

from trypact import Branch, tcc

from trypact_shop.contracts import balance, coupon


def give_back(
    order_id: int,
    coupon_ids: Sequence[int],
    money_paid_cents: int,
    coins_paid: int,
    after: Sequence[str],
) -> list[Branch]:
    """Return the branches for an order's coupons, balance and coins; they run after others."""
    branches = []
    for coupon_id in coupon_ids:
        request = coupon.GiveBackRequest(order_id, coupon_id)
        branches.append(tcc(coupon.GIVE_BACK, request, id=f"coupon-{coupon_id}", after=after))
    if money_paid_cents:
        money = balance.RefundRequest(order_id, money_paid_cents)
        branches.append(tcc(balance.REFUND, money, id="money", after=after))
    if coins_paid:
        coins = balance.RefundRequest(order_id, coins_paid)
        branches.append(tcc(balance.REFUND_COINS, coins, id="coins", after=after))
    return branches

"""The checkout participant's action: remove ordered items from the cart."""

from redis.client import Pipeline
from trypact import Call, Participant
from trypact.fence import Fence

from trypact_shop.contracts.checkout import CLEAR_CART, ClearCartRequest
from trypact_shop.participants.checkout.cart import cart_key, read_cart, without
from trypact_shop.runtime.process.failpoint import failpoint

NAME = "checkout"


def participant(fence: Fence) -> Participant:
    """Return the participant with its action."""
    checkout = Participant(NAME, fence=fence, observer=failpoint())
    checkout.message(CLEAR_CART, handler=clear_cart)
    return checkout


def clear_cart(call: Call[ClearCartRequest], redis: Pipeline) -> None:
    """Subtract the ordered quantities; later additions to the cart stay in it."""
    key = cart_key(call.request.buyer_user_id)
    redis.watch(key)  # type: ignore[no-untyped-call]
    items = read_cart(redis.hgetall(key))
    ordered = {line.sku_id: line.quantity for line in call.request.lines}
    redis.multi()
    for sku_id, entry in without(items, ordered).items():
        if entry:
            redis.hset(key, str(sku_id), str(entry))
        else:
            redis.hdel(key, str(sku_id))

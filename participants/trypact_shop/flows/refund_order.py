"""A refund of items of a paid order, before the shipment or at the end of a return.

Stock, coupons, coins, balance and points go back first. The refund at the gateway cannot be undone,
so it is the pivot. If the gateway refuses it, the order stays as it was.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from zlib import crc32

from trypact import Branch, message, notice, saga, tcc

from trypact_shop.contracts.business import GOODS, STOCK, GoodsRequest
from trypact_shop.contracts.inventory import Line
from trypact_shop.contracts.notification import SendRequest
from trypact_shop.contracts.order import RefundRequest
from trypact_shop.contracts.payment import RecordSettlementRequest, RefundOrderRequest
from trypact_shop.flows.give_back import give_back
from trypact_shop.flows.pay import points_of

# The name of the transaction.
REFUND = "order.refund"


class GoodsAfterRefund(StrEnum):
    """The refunded pieces: in the stock again, missing, or kept by the buyer."""

    RETURNED = "returned"
    WRITTEN_OFF = "written_off"
    KEPT = "kept"


def return_key(return_id: int, version: int) -> str:
    """Return the key of the refund for a return; it does not depend on the order's version."""
    return f"return-{return_id}-{version}"


def refund_key(
    order_id: int, version: int, pieces: Mapping[int, int], goods: GoodsAfterRefund
) -> str:
    """Return the key of a refund before the shipment.

    Concurrent refunds of different pieces are different transactions. The order accepts one.

    Args:
        order_id: the payment order.
        version: of the order that is refunded.
        pieces: by the order of the sku.
        goods: distinguishes a shortage from the buyer's refund of the same pieces.
    """
    text = ",".join([goods, *(f"{item}:{pieces[item]}" for item in sorted(pieces))])
    return f"{order_id}-{version}-{crc32(text.encode()):08x}"


@dataclass(frozen=True, slots=True)
class Refunded:
    """The message to all subscribers of refunds."""

    order_id: int
    # The version of the order that was refunded; it identifies the refund.
    version: int
    # The points that the refunded goods had earned.
    points: int
    # The refunded goods that the buyer does not keep.
    lines: list[Line]


@dataclass(frozen=True, slots=True)
class RefundOrder:
    """Refund items of a payment order."""

    request: RefundRequest
    buyer_user_id: int
    # The refunded goods.
    lines: list[Line]
    goods: GoodsAfterRefund
    coupon_ids: list[int]
    # The cost of the goods that are not refunded, before and after this refund.
    kept_cents: tuple[int, int]
    # The version of the return, if there is one.
    return_version: int = 0
    # The action that takes delivered goods back; empty if there is none.
    take_back: str = STOCK.take_back
    # The shipping fees that the sellers of returned goods keep.
    settlements: list[RecordSettlementRequest] = field(default_factory=list)

    @property
    def name(self) -> str:
        """See `Flow`."""
        return REFUND

    @property
    def key(self) -> str:
        """See `Flow`."""
        if self.request.return_id:
            return return_key(self.request.return_id, self.return_version)
        pieces = {item.order_id: item.quantity for item in self.request.items}
        return refund_key(self.order_id, self.request.version, pieces, self.goods)

    @property
    def order_id(self) -> int:
        """See `Flow`."""
        return self.request.order_id

    def branches(self) -> list[Branch]:
        """See `Flow`."""
        order_id, request, first = self.order_id, self.request, ["order"]
        branches = [tcc("order.refund", request, id="order")]
        if self.goods is not GoodsAfterRefund.KEPT and self.take_back:
            is_missing = self.goods is GoodsAfterRefund.WRITTEN_OFF
            is_stock = self.take_back == STOCK.take_back
            action = "inventory.write_off" if is_missing and is_stock else self.take_back
            goods = GoodsRequest(order_id, self.buyer_user_id, self.lines)
            branches.append(tcc(action, goods, id=GOODS, after=first))
        branches += give_back(
            order_id, self.coupon_ids, request.money_cents, request.coins, after=first
        )
        if request.pay_amount_cents:
            others = [branch.id for branch in branches]
            payment = RefundOrderRequest(order_id, request.pay_amount_cents, request.reason)
            branches.append(
                saga("payment.refund_order", payment, id="payment", after=others, pivot=True)
            )
        before, after = map(points_of, self.kept_cents)
        lines = [] if self.goods is GoodsAfterRefund.KEPT else self.lines
        refunded = Refunded(order_id, request.version, before - after, lines)
        branches.append(message(topic="order.refunded", payload=refunded, id="refunded"))
        branches += (
            message("payment.record_settlement", each, id=f"ledger-{each.shop_order_id}")
            for each in self.settlements
        )
        text = SendRequest(order_id, self.buyer_user_id, flow=self.name)
        return [*branches, notice("notification.send", text, id="sms")]

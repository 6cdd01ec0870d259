"""The shipment of a shop's order."""

from dataclasses import dataclass

from trypact import Branch, message, tcc

from trypact_shop.contracts import dispatch, order, warehouse
from trypact_shop.flows.flow import Flow

# The time in seconds after which a shipped order counts as received.
RECEIVED_AFTER_S = 864_000.0


@dataclass(frozen=True, slots=True)
class Ship(Flow):
    """Record the parcel of a paid shop order, or accept a booking."""

    name = "order.ship"

    request: order.ShipRequest
    # The version of the payment order that the caller has read.
    version: int
    # Whether the parcels leave a warehouse. Otherwise a message closes them there.
    from_warehouse: bool = False

    @property
    def key(self) -> str:
        return f"{self.request.shop_order_id}-{self.version}"

    def branches(self) -> list[Branch]:
        request, ids = self.request, (self.order_id, self.request.shop_order_id)
        branches = [tcc(order.SHIP, request, id="order")]
        if self.from_warehouse:
            outbound = warehouse.OutboundRequest(*ids, request.pieces, request.parcel_number)
            branches.append(tcc(warehouse.OUTBOUND, outbound, id="parcels", after=["order"]))
        else:
            branches.append(message(dispatch.SHIP, dispatch.ShippedRequest(*ids), id="parcels"))
        if request.has_parcel:
            receive, delay = order.ReceiveRequest(*ids), request.expires_after_s
            branches.append(message(order.RECEIVE_DUE, receive, id="timer", delay=delay))
        return [*branches, self.sms()]

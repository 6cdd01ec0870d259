"""The shipment of a shop's order."""

from dataclasses import dataclass

from trypact import Branch, message, notice, tcc

from trypact_shop.contracts.dispatch import ShippedRequest
from trypact_shop.contracts.notification import SendRequest
from trypact_shop.contracts.order import ReceiveRequest, ShipRequest
from trypact_shop.contracts.warehouse import OutboundRequest

# The time in seconds after which a shipped order counts as received.
RECEIVED_AFTER_S = 864_000.0


@dataclass(frozen=True, slots=True)
class Ship:
    """Record the parcel of a paid shop order, or accept a booking."""

    request: ShipRequest
    buyer_user_id: int
    # The version of the payment order that the caller has read.
    version: int
    received_after_s: float = RECEIVED_AFTER_S
    # Whether the parcels leave a warehouse. Otherwise a message closes them there.
    from_warehouse: bool = False

    @property
    def name(self) -> str:
        """See `Flow`."""
        return "order.ship"

    @property
    def key(self) -> str:
        """See `Flow`."""
        return f"{self.request.shop_order_id}-{self.version}"

    @property
    def order_id(self) -> int:
        """See `Flow`."""
        return self.request.order_id

    def branches(self) -> list[Branch]:
        """See `Flow`."""
        ids = self.order_id, self.request.shop_order_id
        receive = ReceiveRequest(*ids)
        text = SendRequest(self.order_id, self.buyer_user_id, flow=self.name)
        outbound = OutboundRequest(*ids, self.request.pieces, self.request.parcel_number)
        return [
            tcc("order.ship", self.request, id="order"),
            tcc("warehouse.outbound", outbound, id="parcels", after=["order"])
            if self.from_warehouse
            else message("dispatch.ship", ShippedRequest(*ids), id="parcels"),
            *(
                [message("order.receive_due", receive, id="timer", delay=self.received_after_s)]
                if self.request.has_parcel
                else []
            ),
            notice("notification.send", text, id="sms"),
        ]

"""Packs parcels, with numbers from the carrier."""

import logging
from collections.abc import Sequence
from typing import Any

from sqlalchemy import ColumnElement, Connection, Engine, Row, select

from trypact_shop.contracts.errors import NotAnswering, PreconditionFailed
from trypact_shop.participants.warehouse import shipments
from trypact_shop.participants.warehouse.tables import State, shipment
from trypact_shop.runtime.persistence.database import in_thread
from trypact_shop.runtime.web.providers import ParcelNumber, ParcelNumberRequest, Provider

logger = logging.getLogger(__name__)

# The delay before `pack_due` retries a parcel after an error, in seconds.
RETRY_AFTER_S = 60


class Packer:
    """Packs parcels. No row is locked during a request to the carrier.

    Args:
        engine: of the warehouse's database.
        express: issues parcel numbers; without it, the warehouse generates them.
    """

    def __init__(self, engine: Engine, express: Provider | None) -> None:
        self._engine = engine
        self._express = express
        # Parcels that failed, and the value of `deducted_until_s` at which each is retried.
        self._retry_at_s: dict[int, float] = {}

    async def pack(self, shipment_id: int, company: str = "", number: str = "") -> None:
        """Pack a parcel; see `shipments.pack`. Also raises the errors of `Provider.call`."""
        number = number or await self._request_number(shipment_id, company)
        await in_thread(self._engine, shipments.pack, shipment_id, company, number)

    async def pack_due(self, deducted_until_s: float) -> None:
        """Pack the parcels whose pieces were deducted until then, in seconds since 1970."""
        self._retry_at_s = {k: at for k, at in self._retry_at_s.items() if at > deducted_until_s}
        due = shipment.c.deduct_time <= int(deducted_until_s)
        for parcel in await in_thread(self._engine, _open_parcels, due):
            if parcel.shipment_id in self._retry_at_s:
                continue
            try:
                await self.pack(parcel.shipment_id)
            except (NotAnswering, PreconditionFailed) as error:
                # The carrier failed, or the parcel was shipped or put back since the query.
                logger.warning("parcel %d is not packed: %s", parcel.shipment_id, error)
                self._retry_at_s[parcel.shipment_id] = deducted_until_s + RETRY_AFTER_S

    async def _request_number(self, shipment_id: int, company: str) -> str:
        """Return the carrier's number for an open parcel; "" if it needs none."""
        if self._express is None:
            return ""
        found = await in_thread(self._engine, _open_parcels, shipment.c.shipment_id == shipment_id)
        if not found:
            return ""
        (parcel,) = found
        company = company or parcel.express_company
        if parcel.parcel_number and company == parcel.express_company:
            # It is packed again after a partial refund.
            return ""
        request = ParcelNumberRequest(f"{parcel.shop_order_id}-{shipment_id}/{company}", company)
        return (await self._express.call(request, ParcelNumber)).parcel_number


def _open_parcels(connection: Connection, these: ColumnElement[bool]) -> Sequence[Row[Any]]:
    query = select(shipment).where(shipment.c.state == State.OPEN, these)
    return connection.execute(query.order_by(shipment.c.shipment_id)).all()

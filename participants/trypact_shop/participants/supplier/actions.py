"""The supplier participant's action: a recharge, which cannot be taken back."""

import re

from sqlalchemy import Connection, insert
from trypact import Call, Participant, Refuse, payload
from trypact.fence import Fence

from trypact_shop.contracts.business import GoodsRequest
from trypact_shop.contracts.supplier import RECHARGE
from trypact_shop.participants.supplier.tables import recharge
from trypact_shop.runtime.process.failpoint import failpoint

NAME = "supplier"
_PHONE_NUMBER = re.compile(r"[0-9]{5,15}")
# Numbers with this end do not exist, so that a refused delivery can be tried.
UNKNOWN_END = "0000"


def participant(fence: Fence) -> Participant:
    """Return the participant with its action."""
    supplier = Participant(NAME, fence=fence, observer=failpoint())
    supplier.saga(RECHARGE, handler=Recharge)
    return supplier


class Recharge:
    """Tops up credit, data or game coins for the phone number in `extra`, as its order's pivot."""

    def try_(self, call: Call[GoodsRequest], connection: Connection) -> None:
        """Top up the credit; refuse an unknown number."""
        number = re.sub(r"[ +-]", "", call.request.extra)
        if not _PHONE_NUMBER.fullmatch(number) or number.endswith(UNKNOWN_END):
            raise Refuse("unknown_number", f"{call.request.extra!r} is no phone number")
        connection.execute(
            insert(recharge).values(
                order_id=call.request.order_id,
                phone_number=number,
                lines=payload.encode(call.request.lines).decode(),
            )
        )

    def cancel(self, call: Call[GoodsRequest], connection: Connection) -> None:
        """Change nothing: a refused recharge has no effect, and another one is never cancelled."""

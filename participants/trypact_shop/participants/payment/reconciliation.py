"""Compares the recorded movements of money with the gateways' bills."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from sqlalchemy import Connection, Engine, select

from trypact_shop.contracts.errors import NotAnswering
from trypact_shop.participants.payment import payments
from trypact_shop.participants.payment.gateways import BillRow, Gateway, Gateways, Receipt
from trypact_shop.participants.payment.tables import pay_flow, pay_order
from trypact_shop.runtime.persistence.database import in_thread

# A movement: the trade's number, and the refund's number or an empty text.
Key = tuple[str, str]


@dataclass(frozen=True, slots=True)
class Difference:
    """A movement whose recorded amount is not that of the bill; None if it is missing."""

    out_trade_no: str
    out_request_no: str
    recorded_cents: int | None
    billed_cents: int | None
    # Whether a payment without a callback was recorded now. Its flow starts as after a callback.
    repaired: bool = False


def compare(recorded: Mapping[Key, int], bill: Iterable[BillRow]) -> list[Difference]:
    """Return all differences, sorted by trade."""
    billed = {(row.out_trade_no, row.out_request_no): row.amount_cents for row in bill}
    return [
        Difference(*key, recorded.get(key), billed.get(key))
        for key in sorted({*recorded, *billed})
        if recorded.get(key) != billed.get(key)
    ]


async def reconcile(engine: Engine, gateways: Gateways) -> list[Difference]:
    """Return the differences at all gateways, and record payments that only a bill has.

    Raises NotAnswering.
    """
    found: list[Difference] = []
    for name in await in_thread(engine, _used_gateways):
        found += await _reconcile(engine, name, gateways[name])
    return found


async def _reconcile(engine: Engine, name: str, gateway: Gateway) -> list[Difference]:
    # The bill is read first, so that a movement of this moment is not missing in the records.
    bill = await gateway.bill()
    numbers = {row.out_trade_no: row.trade_no for row in bill}
    found = []
    for difference in compare(await in_thread(engine, _recorded, name), bill):
        number, paid_cents = difference.out_trade_no, difference.billed_cents
        is_payment, repaired = not difference.out_request_no, False
        if is_payment and difference.recorded_cents is None and paid_cents is not None:
            receipt = Receipt(name, number, numbers[number], paid_cents)
            # The query only adds the discount of a third party, which the bill lacks.
            with suppress(NotAnswering):
                receipt = await gateway.query(number) or receipt
            repaired = await in_thread(engine, payments.receive, receipt)
        found.append(replace(difference, repaired=repaired))
    return found


def _used_gateways(connection: Connection) -> Sequence[str]:
    query = select(pay_order.c.gateway).distinct().order_by(pay_order.c.gateway)
    return connection.scalars(query).all()


def _recorded(connection: Connection, gateway: str) -> dict[Key, int]:
    query = select(pay_order.c.out_trade_no, pay_flow.c.out_request_no, pay_flow.c.amount_cents)
    rows = connection.execute(query.join(pay_flow).where(pay_order.c.gateway == gateway))
    return {(row.out_trade_no, row.out_request_no): row.amount_cents for row in rows}

"""Finds payments whose callback was lost, by querying their trades at the gateways."""

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from typing import Any

from sqlalchemy import Connection, Engine, select

from trypact_shop.contracts.errors import NotAnswering
from trypact_shop.participants.payment import payments
from trypact_shop.participants.payment.gateways import EXPIRES_AFTER_S, Gateways
from trypact_shop.participants.payment.tables import Status, pay_order
from trypact_shop.runtime.persistence.database import in_thread
from trypact_shop.runtime.process.jobs import logging_errors

logger = logging.getLogger(__name__)

# The pause after requested queries. It limits the calls to the gateways while pages reload.
REQUEST_PAUSE_S = 3.0
# The number of orders that can wait for a requested query. The periodic query covers further ones.
REQUESTED_MAX = 1_000


class TradeQueries:
    """Queries the trades without a callback, and records their payments.

    Args:
        engine: of the payment participant's database.
        gateways: receive the queries.
        now: returns seconds since 1970.
    """

    def __init__(self, engine: Engine, gateways: Gateways, now: Callable[[], int]) -> None:
        self._engine = engine
        self._gateways = gateways
        self._now = now
        self._requested: set[int] = set()
        self._has_requests = asyncio.Event()

    def request(self, order_ids: Collection[int]) -> None:
        """Schedule a query of the trades of some orders; see `run_on_request`."""
        for order_id in order_ids:
            if len(self._requested) < REQUESTED_MAX:
                self._requested.add(order_id)
                self._has_requests.set()

    async def run_on_request(self) -> None:
        """Query the trades of requested orders, until cancelled."""
        while True:
            await self._has_requests.wait()
            self._has_requests.clear()
            order_ids, self._requested = self._requested, set()
            await self.query(order_ids)
            await asyncio.sleep(REQUEST_PAUSE_S)

    async def run_periodically(self, interval_s: float) -> None:
        """Query all trades at an interval, until cancelled."""
        while True:
            await asyncio.sleep(interval_s)
            await self.query()

    async def query(self, order_ids: Collection[int] | None = None) -> None:
        """Query the trades of some orders, or of all. Errors are logged."""
        with logging_errors("the query for lost callbacks"):
            for number, gateway in await in_thread(self._engine, _unpaid, self._now(), order_ids):
                await self._query_trade(number, gateway)

    async def _query_trade(self, number: str, gateway: str) -> None:
        try:
            receipt = await self._gateways[gateway].query(number)
        except NotAnswering as error:
            logger.warning("the query for trade %s will be retried: %s", number, error)
            return
        if receipt is not None:
            # The callback may still be in flight, because an order's page requests a query at once.
            logger.info("trade %s is paid; a query found this, and its callback may follow", number)
            await in_thread(self._engine, payments.receive, receipt)


def _unpaid(connection: Connection, now: int, order_ids: Collection[int] | None) -> Sequence[Any]:
    """Return the trades that the buyer can still have paid, the closed ones included."""
    # The gateway accepts a payment until the trade expires, and its callback takes some time.
    since = now - EXPIRES_AFTER_S
    query = select(pay_order.c.out_trade_no, pay_order.c.gateway).where(
        pay_order.c.status.in_((Status.OPEN, Status.CLOSED)), pay_order.c.expire_time > since
    )
    if order_ids is not None:
        query = query.where(pay_order.c.order_id.in_(order_ids))
    return connection.execute(query.order_by(pay_order.c.pay_id)).all()

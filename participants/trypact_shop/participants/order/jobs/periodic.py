"""The background jobs: end pending orders, and delete old rows of the log of orders."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from functools import partial

import trypact
from sqlalchemy import Connection, Engine, delete

from trypact_shop.clock import now_us
from trypact_shop.participants.order.api import submit
from trypact_shop.participants.order.storage import queries
from trypact_shop.participants.order.storage.tables import order_operate_log
from trypact_shop.runtime.persistence.database import in_thread, reading
from trypact_shop.runtime.process.jobs import logging_errors

logger = logging.getLogger(__name__)

LOG_KEPT = timedelta(days=90)
_INTERVAL_S = 86_400.0
# The minimum time in which a buyer can retry a request whose transaction has not started.
RETRY_WITHIN_S = 60.0


async def end_pending_orders(engine: Engine, client: trypact.Client) -> None:
    """End the orders whose request has failed and is not retried.

    The first round only records the outcomes of transactions from before a restart. Each later one
    ends the submissions that existed in the round before, so they are at least RETRY_WITHIN_S old.
    """
    reader = reading(engine)
    pending: list[int] = []
    # The ids of the last submission that was read, and of the last one that is old enough.
    checked, due = 0, None
    while True:
        with logging_errors("the resolution of pending orders"):
            newest = await in_thread(reader, queries.last_submission)
            if due is None:
                in_flight = await in_thread(reader, queries.unsettled, 1, newest)
                await _try_each(partial(submit.record_outcome, client, engine), in_flight)
            else:
                pending += await in_thread(reader, queries.unsettled, checked + 1, due)
                checked = due
                pending = await _try_each(partial(submit.end_pending, client, engine), pending)
            due = newest
        await asyncio.sleep(RETRY_WITHIN_S)


async def _try_each(end: Callable[[int], Awaitable[None]], order_ids: list[int]) -> list[int]:
    """Call a function for each order; return the orders whose outcome is still unknown."""
    unknown = []
    for order_id in order_ids:
        try:
            await end(order_id)
        except trypact.TrypactError as error:
            logger.warning("order %d is still pending: %s", order_id, error)
            unknown.append(order_id)
    return unknown


async def delete_old_logs(engine: Engine) -> None:
    """Delete the rows that are older than LOG_KEPT, once a day."""
    while True:
        until = datetime.fromtimestamp(now_us() / 1e6, UTC) - LOG_KEPT
        with logging_errors("the deletion of old logs"):
            await in_thread(engine, delete_logs, until)
        await asyncio.sleep(_INTERVAL_S)


def delete_logs(connection: Connection, until: datetime) -> None:
    """Delete the rows that were written before a time."""
    old = order_operate_log.c.create_time < until
    connection.execute(delete(order_operate_log).where(old))

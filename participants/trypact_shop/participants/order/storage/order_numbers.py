"""Order numbers: the day (YYMMDD), seven digits of a counter, and the buyer's last three digits.

All orders of one purchase have the buyer's digits, so `number % 1000 % shards` gives one shard for
all of them. A number is below 2**53, which JSON numbers hold exactly.

The counter is in Redis, within blocks of numbers that are reserved in the order participant's
database. So no number is given twice, even if Redis loses its data. While Redis does not answer,
each process uses blocks of its own.
"""

import logging
import threading
from collections.abc import Iterator
from datetime import date

from redis.exceptions import RedisError
from sqlalchemy import Engine, select, update

from trypact_shop.contracts.errors import NotAnswering
from trypact_shop.participants.order.storage.redis_counter import RedisCounter
from trypact_shop.participants.order.storage.tables import order_number
from trypact_shop.runtime.persistence.bulk_insert import insert_all

logger = logging.getLogger(__name__)

# The size of the blocks that are reserved in the database.
BLOCK = 1_000
# A process takes at least as many numbers from Redis at once, for about 30 purchases.
RANGE = 100
NUMBERS_A_DAY_MAX = 9_999_999
_BUYERS = 1_000


def suborder_ids(order_id: int) -> Iterator[int]:
    """Return the numbers that follow a payment order's number, for the orders below it."""
    while True:
        order_id += _BUYERS
        yield order_id


class OrderNumbers:
    """Assigns order numbers. It is thread-safe.

    Args:
        engine: of the order participant's database.
        redis_url: of the server with the counter; "" for none.
    """

    def __init__(self, engine: Engine, redis_url: str = "") -> None:
        self._engine = engine
        self._redis = RedisCounter(redis_url, self._reserve_block) if redis_url else None
        self._lock = threading.Lock()
        self._day = ""
        # The numbers that this process has taken: the next and the last one.
        self._next, self._last = 1, 0

    def take(self, day: date, buyer_user_id: int, count: int) -> int:
        """Reserve `count` numbers, at most 1,000, and return the first one.

        Raises NotAnswering if the numbers of the day are used up.
        """
        with self._lock:
            text = f"{day:%y%m%d}"
            if text != self._day or self._next + count - 1 > self._last:
                self._next, self._last = self._take_range(text, max(count, RANGE))
                self._day = text
            first = self._next
            self._next += count
        return int(f"{text}{first:07}{buyer_user_id % _BUYERS:03}")

    def _take_range(self, day: str, count: int) -> tuple[int, int]:
        """Return the first and the last of at least `count` unused numbers."""
        if self._redis is not None:
            try:
                first = self._redis.take(day, count)
            except RedisError as error:
                logger.warning("%d order numbers are taken without Redis: %s", BLOCK, error)
            else:
                return first, first + count - 1
        return self._reserve_block(day)

    def _reserve_block(self, day: str) -> tuple[int, int]:
        """Reserve a block, and return its first and last number."""
        reserve = (
            update(order_number)
            .where(order_number.c.day == day, order_number.c.reserved <= NUMBERS_A_DAY_MAX - BLOCK)
            .values(reserved=order_number.c.reserved + BLOCK)
        )
        with self._engine.begin() as connection:
            insert_all(connection, order_number, [{"day": day, "reserved": 0}], skip_existing=True)
            # The update locks the row until the end of the transaction.
            if connection.execute(reserve).rowcount == 0:
                raise NotAnswering(f"the order numbers of {day} are used up")
            last = select(order_number.c.reserved).where(order_number.c.day == day)
            end = int(connection.execute(last).scalar_one())
        return end - BLOCK + 1, end

"""The guide's lock that ends before the commit fails conformance, and its repairs lose nothing."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from typing import Any

import pytest
import sqlalchemy as sa
import trypact
from redis import Redis
from sqlalchemy.orm import Session, sessionmaker
from trypact import Call
from trypact.fence import SqlAlchemyFence, after_transaction
from trypact.testing._conformance import RestartableParticipant
from trypact_coordinator.testing.conformance.target import LocalTarget

from tests.support.language_services import connect, execute
from tests.support.locks import ACCOUNT, Wallet
from tests.support.pages import sections
from tests.support.servers.redis import RedisServer

pytestmark = pytest.mark.redis

DRIVERS = {"postgres": "postgresql+psycopg", "mariadb": "mysql+pymysql", "mysql": "mysql+pymysql"}


@dataclass
class Payment:
    account: str
    cents: int


Pay = Callable[[Call[Payment], Session], None]


def shown_handlers(redis: Redis) -> tuple[Pay, Pay, Pay]:
    """Return the guide's mistake, and the handlers of its two repairs."""
    page, heading = "docs/how-to/fences.md", "Locks and caches"
    blocks = sections(page)[heading]
    early_unlock, row_lock, late_unlock = (block.text for block in blocks[:3])
    unlocked = row_lock.replace(" FOR UPDATE", "")

    def define(*fragments: str) -> dict[str, Any]:
        names = {**globals(), "redis": redis, "after_transaction": after_transaction}
        names["text"] = sa.text
        exec("\n".join(fragments), names)
        return names

    debit = define(row_lock)["debit"]
    return (
        define(unlocked, early_unlock)["pay"],
        lambda call, session: debit(session, call.request),
        define(unlocked, late_unlock)["pay"],
    )


@asynccontextmanager
async def wallet_with(pay: Pay, server: str, url: str) -> AsyncIterator[Wallet]:
    class Debit:
        def try_(self, call: Call[Payment], session: Session) -> None:
            pay(call, session)

        def cancel(self, call: Call[Payment], session: Session) -> None:
            pay(replace(call, request=Payment(call.request.account, -call.request.cents)), session)

    engine = sa.create_engine(sa.make_url(url).set(drivername=DRIVERS[server]))
    fence = SqlAlchemyFence(sessionmaker(engine))
    fence.create_tables()
    participant = trypact.Participant("wallet", fence=fence)
    participant.saga("debit", handler=Debit)
    target = LocalTarget(RestartableParticipant(lambda: participant))
    try:
        with connect(url) as query:
            yield Wallet(target, query)
    finally:
        await target.close()
        engine.dispose()


@pytest.mark.parametrize("server", DRIVERS)
async def test_early_unlock_fails_conformance_and_both_repairs_book_every_debit(
    server: str, redis_server: RedisServer, request: pytest.FixtureRequest
) -> None:
    url: str = request.getfixturevalue(f"{server}_url")
    execute(url, ACCOUNT)
    with Redis.from_url(redis_server.url) as redis:
        early_unlock, *repairs = shown_handlers(redis)
        for pay in repairs:
            async with wallet_with(pay, server, url) as repaired:
                await repaired.check_books_every_debit()
                await repaired.check_passes_conformance()
        async with wallet_with(early_unlock, server, url) as mistaken:
            await mistaken.check_fails_conformance()

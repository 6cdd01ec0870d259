"""A row that another session has locked delays only the calls that need it."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
import trypact
from sqlalchemy.ext.asyncio import create_async_engine
from trypact.fence import AsyncSqlAlchemyFence, SqlAlchemyFence

from tests.support.http_participant import Deployment, deployed, serving
from tests.support.waiting import SECONDS_MAX, until

pytestmark = pytest.mark.long

LOCKED, FREE = 0, 1
DRIVERS = {"postgresql": ("psycopg", "asyncpg"), "mysql": ("pymysql", "asyncmy")}


@dataclass
class Move:
    """The account that the Try changes, and the account that the Confirm changes."""

    source: int
    target: int


def handler(form: str, sql: str) -> Any:
    def plain(call: Any, connection: Any) -> None:
        try:
            connection.execute(sa.text(sql), vars(call.request))
        except sa.exc.DBAPIError as error:
            raise RuntimeError("the repository has failed") from error

    async def asynchronous(call: Any, connection: Any) -> None:
        await connection.execute(sa.text(sql), vars(call.request))

    @trypact.batch_handler
    def batch(calls: Any, connection: Any) -> None:
        connection.execute(sa.text(sql), [vars(call.request) for call in calls])

    functions: dict[str, Any] = {"plain": plain, "async": asynchronous, "batch": batch}
    return staticmethod(functions[form]) if form in functions else trypact.statement(sql)


class LockableAccounts:
    """A participant with 200 empty accounts, and the default workers and pool."""

    site: Deployment

    def __init__(self, url: str, form: str, call_timeout: float) -> None:
        blocking, awaited = (url.replace(":", f"+{d}:", 1) for d in DRIVERS[url.split(":")[0]])
        # Statements share commits only at this level.
        level: Any = "READ COMMITTED" if form == "statement" else None
        self.engine = sa.create_engine(blocking, isolation_level=level)
        self.async_engine = create_async_engine(awaited)
        with self.engine.begin() as connection:
            connection.exec_driver_sql("CREATE TABLE account (id int PRIMARY KEY, cents int)")
            rows = ", ".join(f"({number}, 0)" for number in range(200))
            connection.exec_driver_sql(f"INSERT INTO account VALUES {rows}")
        fence: Any = SqlAlchemyFence(self.engine)
        fence.create_tables()
        if "async" in form:
            fence = AsyncSqlAlchemyFence(self.async_engine)
        self.participant = trypact.Participant("bank", fence=fence)

        @self.participant.tcc("move", request=Move, call_timeout=call_timeout)
        class Moves:
            try_ = handler(form, "UPDATE account SET cents = cents - 1 WHERE id = :source")
            confirm = handler(form, "UPDATE account SET cents = cents + 1 WHERE id = :target")
            cancel = handler(form, "UPDATE account SET cents = cents + 1 WHERE id = :source")

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        with self.engine.begin() as other:
            other.exec_driver_sql(f"SELECT 1 FROM account WHERE id = {LOCKED} FOR UPDATE")
            yield

    def cents(self) -> dict[int, int]:
        with self.engine.connect() as connection:
            rows = connection.exec_driver_sql("SELECT id, cents FROM account WHERE cents <> 0")
            return {row.id: row.cents for row in rows}

    async def move(self, xid: str, source: int, target: int) -> None:
        branch = trypact.tcc("bank.move", Move(source, target))
        with contextlib.suppress(trypact.errors.OutcomeUnknown):
            await self.site.client.execute("pay", [branch], xid=xid, timeout=10 * SECONDS_MAX)

    async def is_waiting(self, xid: str) -> bool:
        with contextlib.suppress(AssertionError):
            return "needs a lock" in str(await self.site.json(f"tx show {xid}"))
        return False

    @contextlib.asynccontextmanager
    async def served(self, folder: Path, front: str) -> AsyncIterator[None]:
        coordinator = deployed(folder, heartbeat_timeout_ms="60s", backoff_cap_ms="1s")
        try:
            async with coordinator as self.site, serving(self.site, self.participant, front):
                yield
        finally:
            self.engine.dispose()
            await self.async_engine.dispose()


@pytest.mark.soak
@pytest.mark.parametrize(
    ("form", "front"),
    [
        ("statement", "grpc"),
        ("plain", "http"),
        ("batch", "http"),
        ("async", "grpc"),
    ],
)
@pytest.mark.parametrize("server", ["postgres", "mariadb", "mysql"])
async def test_participant_serves_other_rows_while_calls_wait_for_a_locked_row(
    server: str, form: str, front: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    bank = LockableAccounts(
        request.getfixturevalue(f"{server}_url"), form, call_timeout=4 * SECONDS_MAX
    )
    # Ten Tries and six Confirms, which are more than the workers and the pool's connections.
    moves = {f"w{n}": (LOCKED, 2) if n < 10 else (3, LOCKED) for n in range(16)}

    async with bank.served(tmp_path, front):
        with bank.locked():
            waiters = asyncio.gather(*(bank.move(xid, *move) for xid, move in moves.items()))
            for xid in moves:
                await until(partial(bank.is_waiting, xid), period_s=0.2)
            await asyncio.gather(*(bank.move(f"free{n}", FREE, 4) for n in range(10)))
            await until(lambda: bank.cents() == {FREE: -10, 3: -6, 4: 10})
        await waiters
        moved = {LOCKED: -4, FREE: -10, 2: 10, 3: -6, 4: 10}
        await until(lambda: bank.cents() == moved, seconds_max=3 * SECONDS_MAX)

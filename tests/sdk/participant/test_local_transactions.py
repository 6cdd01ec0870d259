"""What handlers share and what they see, with a coordinator, two instances and concurrent calls."""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
import trypact
from trypact import Call, Participant, Refuse, Reserved, saga, statement, tcc
from trypact.fence import (
    AsyncSqlAlchemyFence,
    SqlAlchemyFence,
    async_sqlite_engine,
    postgresql_engine,
    sqlite_engine,
)
from trypact.testing import Environment

from tests.support.world import World


def sql(engine: sa.Engine, *statements: str) -> list[Any]:
    with engine.begin() as connection:
        for text in statements:
            result = connection.execute(sa.text(text))
        return list(map(tuple, result)) if result.returns_rows else []


def participant(engine: sa.Engine) -> Participant:
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    return Participant("ledger", fence=fence)


async def execute_all(
    world: World, instances: Sequence[Participant], branches: Sequence[list[trypact.Branch]]
) -> None:
    """Serve the instances, and run one transaction for each list of branches, all at once."""
    async with AsyncExitStack() as stack:
        for instance in instances:
            served = await stack.enter_async_context(instance.serve(coordinator=world.endpoint))
            await served.wait_registered()
        client = await stack.enter_async_context(trypact.Client(world.endpoint))
        await asyncio.gather(*(client.execute("test", each) for each in branches))


@pytest.fixture
def postgres(postgres_url: str) -> Iterator[sa.Engine]:
    engine = postgresql_engine(postgres_url)
    yield engine
    engine.dispose()


@pytest.fixture
def engine(request: pytest.FixtureRequest, database: str) -> Iterator[sa.Engine]:
    url = sa.make_url(request.getfixturevalue(f"{database}_url"))
    is_postgres = database == "postgres"
    mysql_url = url.set(drivername="mysql+pymysql")
    engine = postgresql_engine(url) if is_postgres else sa.create_engine(mysql_url)
    yield engine
    engine.dispose()


@pytest.mark.parametrize("batch", [False, True])
async def test_concurrent_calls_share_a_transaction_only_in_a_batch_handler(
    world: World, postgres: sa.Engine, batch: bool
) -> None:
    sql(postgres, "CREATE TABLE seen (transaction bigint)")
    bank = participant(postgres)

    def see(call: Call[Any], connection: sa.Connection) -> None:
        connection.execute(sa.text("INSERT INTO seen VALUES (txid_current())"))

    @trypact.batch_handler
    def see_all(calls: Sequence[Call[Any]], connection: sa.Connection) -> None:
        for call in calls:
            see(call, connection)

    bank.saga("see", compensation=False)(see_all if batch else see)
    # The Tries of one transaction arrive in one message.
    await execute_all(world, [bank], [[saga("ledger.see", id=str(n)) for n in range(20)]])

    ((calls, transactions),) = sql(
        postgres, "SELECT count(*), count(DISTINCT transaction) FROM seen"
    )
    assert calls == 20
    assert (transactions < calls) is batch


@pytest.mark.parametrize("database", ["postgres", "mariadb", "mysql"])
@pytest.mark.parametrize("form", ["plain", "batch handler", "statement"])
async def test_two_instances_apply_each_call_once_to_the_same_rows(
    world: World, engine: sa.Engine, form: str
) -> None:
    engine = engine.execution_options(isolation_level="READ COMMITTED")
    sql(engine, "CREATE TABLE account (id int PRIMARY KEY, moves int)")
    sql(engine, "INSERT INTO account VALUES (0, 0), (1, 0), (2, 0), (3, 0), (4, 0)")
    move = statement("UPDATE account SET moves = moves + 1 WHERE id = :id")

    @dataclass
    class Account:
        id: int

    @trypact.batch_handler
    def move_all(calls: Sequence[Call[Account]], connection: sa.Connection) -> None:
        for call in calls:
            move(call, connection)

    handlers = {"statement": move, "batch handler": move_all}
    handler = handlers.get(form, lambda call, connection: move(call, connection))
    instances = [participant(engine) for _ in range(2)]
    for bank in instances:
        moves = type(
            "Move", (), dict.fromkeys(("try_", "confirm", "cancel"), staticmethod(handler))
        )
        bank.tcc("move", request=Account)(moves)

    await execute_all(world, instances, [[tcc("ledger.move", {"id": n**3 % 5})] for n in range(40)])

    assert sql(engine, "SELECT moves FROM account") == [(16,)] * 5


@dataclass
class Held:
    price: int


async def test_confirm_and_cancel_read_the_result_of_their_try(tmp_path: Path) -> None:
    bank, seen = participant(sqlite_engine(tmp_path / "bank.db")), []

    @bank.tcc("hold")
    class Hold:
        def try_(self, call: Call[int], connection: Any) -> Any:
            if not call.request:
                raise Refuse("no")
            return Reserved(Held(call.request), expires_in=60)

        def confirm(self, call: Call[int], connection: Any) -> None:
            seen.append(call.try_result(Held))

        @trypact.batch_handler
        def cancel(self, calls: Sequence[Call[int]], connection: Any) -> None:
            seen.extend(call.try_result() for call in calls)

    async with Environment([bank]) as env:
        await env.execute("test", [tcc("ledger.hold", 1, id="a"), tcc("ledger.hold", 1, id="b")])
        held = [tcc("ledger.hold", 2, id=name) for name in "ab"]
        with pytest.raises(trypact.TransactionCancelled):
            await env.execute("test", [*held, tcc("ledger.hold", 0, after=["a", "b"])])
        await env.run_until_idle()

    assert seen == [Held(1), Held(1), {"price": 2}, {"price": 2}]


@pytest.mark.parametrize("is_async", [False, True])
async def test_saga_step_without_compensation_stays_when_transaction_is_cancelled(
    tmp_path: Path, is_async: bool
) -> None:
    engine, async_engine = sqlite_engine(tmp_path / "db"), async_sqlite_engine(tmp_path / "db")
    sql(engine, "CREATE TABLE log (xid TEXT)")
    bank = participant(engine)
    if is_async:
        bank = Participant("ledger", fence=AsyncSqlAlchemyFence(async_engine))
    bank.saga("log", compensation=False)(statement("INSERT INTO log VALUES (:xid)"))

    @bank.saga("check", compensation=False)
    class Check:
        try_ = statement("DELETE FROM log WHERE xid IS NULL", refuse="no")

    async with Environment([bank]) as env:
        with pytest.raises(trypact.TransactionCancelled, match="no"):
            await env.execute("test", [saga("ledger.log"), saga("ledger.check")], xid="x")
        await env.run_until_idle()
    await async_engine.dispose()

    assert sql(engine, "SELECT xid FROM log") == [("x",)]
    assert sql(engine, "SELECT status FROM trypact_fence WHERE xid <> '' ORDER BY 1") == [
        ("CANCELLED",),
        ("REFUSED",),
    ]


def test_saga_without_compensation_rejects_a_cancel(tmp_path: Path) -> None:
    bank = participant(sqlite_engine(tmp_path / "bank.db"))

    class Log:
        try_ = cancel = statement("INSERT INTO log VALUES (:xid)")

    with pytest.raises(TypeError, match="has a cancel that would never be called"):
        bank.saga("log", compensation=False)(Log)

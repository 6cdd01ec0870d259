"""Test a participant in one process with faults, a crash and virtual time.

No coordinator is needed:

    $ python testing_a_participant.py
    a lost reply: confirmed, 9 free, 0 held
    a crash after the decision: confirmed, 8 free, 0 held
    refused elsewhere: cancelled, 8 free, 0 held
    half an hour later: 1 reminder
    warehouse.reserve: 23 passed, 3 not applicable, 3 not checked (lost-updates)
    To find lost updates and overselling, use production's kind of database, not SQLite.
"""

import asyncio
from dataclasses import asdict, dataclass

import trypact
from sqlalchemy import Connection, text
from trypact import Call, message, statement, tcc
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact.testing import Environment, assert_atomic, conformance

engine = sqlite_engine("testing.db")
fence = SqlAlchemyFence(engine)
reminders: list[str] = []


def make_warehouse() -> trypact.Participant:
    warehouse = trypact.Participant("warehouse", fence=fence)
    warehouse.tcc("reserve", handler=Reserve)
    warehouse.message("remind", handler=lambda call, connection: reminders.append(call.xid))
    return warehouse


@dataclass
class Order:
    pieces: int


class Reserve:
    def try_(self, call: Call[Order], connection: Connection) -> None:
        if call.request.pieces <= 0:
            raise trypact.Refuse("invalid_amount")
        sql = "UPDATE shelf SET free = free - :pieces, held = held + :pieces WHERE free >= :pieces"
        if connection.execute(text(sql), asdict(call.request)).rowcount == 0:
            raise trypact.Refuse("out_of_stock")

    confirm = statement("UPDATE shelf SET held = held - :pieces, sold = sold + :pieces")
    cancel = statement("UPDATE shelf SET free = free + :pieces, held = held - :pieces")


def shelf() -> tuple[int, int, int]:
    with engine.begin() as connection:
        free, held, sold = connection.execute(text("SELECT * FROM shelf")).one()
    return free, held, sold


def conserved() -> bool:
    return sum(shelf()) == 10


def show(what: str, outcome: str) -> None:
    print(f"{what}: {outcome}, {shelf()[0]} free, {shelf()[1]} held")


def create_tables() -> None:
    with engine.begin() as connection:
        # The fence of an earlier run would treat the calls of this run as duplicates.
        fence.table.drop(connection, checkfirst=True)
        connection.execute(text("DROP TABLE IF EXISTS shelf"))
        connection.execute(text("CREATE TABLE shelf (free INT, held INT, sold INT)"))
        connection.execute(text("INSERT INTO shelf VALUES (10, 0, 0)"))
    fence.create_tables()


async def main() -> None:
    create_tables()
    reserve = tcc("warehouse.reserve", {"pieces": 1})

    async with Environment([make_warehouse()]) as env:
        env.faults("warehouse.reserve").lose_reply()
        outcome = await env.execute("order.submit", [reserve])
        show("a lost reply", outcome.state)

        env.crash_at("after-decision")
        try:
            await env.execute("order.submit", [reserve], xid="order-2")
        except trypact.OutcomeUnknown:
            await env.restart()
        outcome = await env.wait("order-2")
        show("a crash after the decision", outcome.state)

        try:
            await env.execute("order.submit", [reserve, tcc("warehouse.reserve", {"pieces": 99})])
        except trypact.TransactionCancelled as error:
            outcome = await env.wait(error.outcome.xid)
            show("refused elsewhere", outcome.state)

        await env.execute("order.remind", [message("warehouse.remind", delay=1800)])
        await env.advance(minutes=30)
        print(f"half an hour later: {len(reminders)} reminder")
        await assert_atomic(env, conserved)

    with engine.begin() as connection:
        connection.execute(text("UPDATE shelf SET free = 100"))
    report = await conformance(
        make_warehouse,
        "warehouse.reserve",
        {"pieces": 1},
        refused_payload={"pieces": 999},
        probe=shelf,
        # SQLite runs one writer at a time. Use production's kind of database to find lost updates
        # and overselling.
        waive=["lost-updates"],
    )
    print(report.summary)


if __name__ == "__main__":
    asyncio.run(main())

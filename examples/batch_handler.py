"""Handle many concurrent calls with a few statements and one commit: batch handlers.

A batch handler may simply raise a refusal, after which each call runs alone. Here many calls are
refused, so the Try returns a result for each call instead. trypact then rolls that run back, and
reruns the accepted calls as one batch.

The Try locks the rows of all calls in a fixed order, so that two instances cannot deadlock. It then
decides each call in memory, counting the seats that earlier calls have taken, and writes the sums.
Batches need a fence in a SQL database.

With `trypact dev` in another terminal, request 100 seats of which 60 are free:

    $ python batch_handler.py
    60 booked, 40 refused
"""

import asyncio
import os
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

import sqlalchemy as sa
import trypact
from sqlalchemy import Connection
from trypact import Call, Refuse, tcc
from trypact.fence import SqlAlchemyFence, fence_table, sqlite_engine

COORDINATOR = os.environ.get("TRYPACT_SERVER", "127.0.0.1:7000")

engine = sqlite_engine("batch_handler.db")
metadata = sa.MetaData()
hall = sa.Table(
    "hall",
    metadata,
    sa.Column("show", sa.String(32), primary_key=True),
    sa.Column("free", sa.Integer, sa.CheckConstraint("free >= 0"), nullable=False),
    sa.Column("held", sa.Integer, sa.CheckConstraint("held >= 0"), nullable=False),
    sa.Column("sold", sa.Integer, nullable=False),
)
fence = SqlAlchemyFence(engine, table=fence_table(metadata))
seats = trypact.Participant("seats", fence=fence)


@dataclass
class Booking:
    show: str


def moving(source: str, target: str) -> sa.Update:
    pieces = sa.bindparam("pieces", type_=sa.Integer)
    change = {source: hall.c[source] - pieces, target: hall.c[target] + pieces}
    return sa.update(hall).where(hall.c.show == sa.bindparam("at")).values(change)


# SQLAlchemy needs more CPU to build a statement than to execute it, so these are built once.
HOLD, SELL, RELEASE = moving("free", "held"), moving("held", "sold"), moving("held", "free")
LOCK = (
    sa.select(hall.c.show, hall.c.free)
    .where(hall.c.show.in_(sa.bindparam("shows", expanding=True)))
    .order_by(hall.c.show)
    .with_for_update()
)


def move(connection: Connection, statement: sa.Update, count: Counter[str]) -> None:
    rows = [{"at": show, "pieces": count[show]} for show in sorted(count)]
    if rows:
        connection.execute(statement, rows)


@seats.tcc("book", request=Booking)
class Book:
    @trypact.batch_handler
    def try_(self, calls: Sequence[Call[Booking]], connection: Connection) -> list[Refuse | None]:
        shows = sorted({call.request.show for call in calls})
        free = {row.show: row.free for row in connection.execute(LOCK, {"shows": shows})}
        booked: Counter[str] = Counter()
        answers: list[Refuse | None] = []
        for call in calls:
            show = call.request.show
            if free.get(show, 0) > booked[show]:
                booked[show] += 1
                answers.append(None)
            else:
                answers.append(Refuse("sold_out"))
        move(connection, HOLD, booked)
        return answers

    @trypact.batch_handler
    def confirm(self, calls: Sequence[Call[Booking]], connection: Connection) -> None:
        move(connection, SELL, Counter(call.request.show for call in calls))

    @trypact.batch_handler
    def cancel(self, calls: Sequence[Call[Booking]], connection: Connection) -> None:
        move(connection, RELEASE, Counter(call.request.show for call in calls))


async def book(client: trypact.Client) -> bool:
    try:
        await client.execute("seat.book", [tcc("seats.book", Booking("Hamlet"))])
    except trypact.TransactionCancelled:
        return False
    return True


async def main() -> None:
    metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(sa.delete(hall))
        connection.execute(sa.insert(hall).values(show="Hamlet", free=60, held=0, sold=0))
    async with (
        seats.serve(coordinator=COORDINATOR) as server,
        trypact.Client(COORDINATOR) as client,
    ):
        await server.wait_registered()
        booked = await asyncio.gather(*(book(client) for _ in range(100)))
    print(f"{booked.count(True)} booked, {booked.count(False)} refused")


asyncio.run(main())

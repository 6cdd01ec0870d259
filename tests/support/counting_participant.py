"""A participant with one account that records each effect and can kill itself once.

`python -m tests.support.counting_participant FILE COORDINATOR LISTEN [NAME]` runs it.

A request chooses where the process kills itself: inside a handler, before its local transaction
commits, or right after the commit, before the reply.
"""

import logging
import os
import signal
import sys
import threading
from dataclasses import dataclass
from pathlib import Path

import trypact
from sqlalchemy import (
    Column,
    Connection,
    Engine,
    Integer,
    MetaData,
    String,
    Table,
    event,
    func,
    insert,
    select,
    update,
)
from trypact.fence import SqlAlchemyFence, fence_table, sqlite_engine

from tests.support.waiting import SECONDS_MAX

TOTAL = 1_000

metadata = MetaData()
balances = Table(
    "balances",
    metadata,
    Column("free", Integer, nullable=False),
    Column("held", Integer, nullable=False),
    Column("spent", Integer, nullable=False),
)
effects = Table(
    "effects",
    metadata,
    Column("number", Integer, primary_key=True),
    Column("xid", String, nullable=False),
    Column("branch_id", String, nullable=False),
    Column("operation", String, nullable=False),
)
fence_table(metadata)


@dataclass
class Move:
    """The amount, and where the process kills itself the first time: "try", "after try" ..."""

    amount: int = 1
    crash_at: str = ""


class Account:
    """The account in its database file, and the effects on it.

    Args:
        path: the file.
        total: the balance of a new account.
    """

    def __init__(self, path: Path, total: int = TOTAL) -> None:
        self.engine: Engine = sqlite_engine(path)
        metadata.create_all(self.engine)
        with self.engine.begin() as connection:
            if connection.execute(select(func.count()).select_from(balances)).scalar_one() == 0:
                connection.execute(insert(balances).values(free=total, held=0, spent=0))
        # Exists once a process of this database has killed itself.
        self._crash_marker = path.with_suffix(".crashed")
        # Whether this thread kills the process once its local transaction has ended.
        self._after_commit = threading.local()
        self._changed = threading.Condition()
        event.listen(self.engine, "checkin", self._checked_in)

    def move(self, call: trypact.Call[Move], connection: Connection, **change: int) -> None:
        """Change the balance, record the effect, and crash if the request says so."""
        if change:
            columns = {name: balances.c[name] + amount for name, amount in change.items()}
            enough = balances.c.free + change.get("free", 0) >= 0
            if connection.execute(update(balances).values(**columns).where(enough)).rowcount == 0:
                raise trypact.Refuse("insufficient_balance")
        operation = str(call.operation)
        connection.execute(
            insert(effects).values(xid=call.xid, branch_id=call.branch_id, operation=operation)
        )
        if call.request.crash_at == operation:
            self.crash_once()
        if call.request.crash_at == f"after {operation}":
            # The commit may also contain other calls of the batch.
            self._after_commit.crash = True

    def _checked_in(self, *_: object) -> None:
        # The connection returns to the pool when the local transaction has ended.
        if getattr(self._after_commit, "crash", False):
            self.crash_once()
        with self._changed:
            self._changed.notify_all()

    def crash_once(self) -> None:
        self._after_commit.crash = False
        if not self._crash_marker.exists():
            self._crash_marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    # ------------------------------------------------------------ assertions

    def balance(self) -> tuple[int, int, int]:
        """Return (free, held, spent)."""
        with self.engine.connect() as connection:
            free, held, spent = connection.execute(select(balances)).one()
            return free, held, spent

    def effects_of(self, xid: str) -> list[tuple[str, str]]:
        """Return the (branch id, operation) of each effect, sorted."""
        query = select(effects.c.branch_id, effects.c.operation).where(effects.c.xid == xid)
        with self.engine.connect() as connection:
            return sorted((row[0], row[1]) for row in connection.execute(query))

    def wait_for(self, xid: str, branch_id: str, operation: str) -> None:
        """Wait until this process has committed an operation."""
        effect = (branch_id, operation)
        with self._changed:
            if not self._changed.wait_for(lambda: effect in self.effects_of(xid), SECONDS_MAX):
                raise AssertionError(f"{effect} is missing in {self.effects_of(xid)}")


def participant_of(account: Account, name: str = "account") -> trypact.Participant:
    """Return a participant with an action of each kind."""
    served = trypact.Participant(name, fence=SqlAlchemyFence(account.engine))

    @served.tcc("take", request=Move)
    class Take:
        def try_(self, call: trypact.Call[Move], connection: Connection) -> None:
            account.move(call, connection, free=-call.request.amount, held=call.request.amount)

        def confirm(self, call: trypact.Call[Move], connection: Connection) -> None:
            account.move(call, connection, held=-call.request.amount, spent=call.request.amount)

        def cancel(self, call: trypact.Call[Move], connection: Connection) -> None:
            account.move(call, connection, held=-call.request.amount, free=call.request.amount)

    @served.saga("ship", request=Move)
    class Ship:
        def try_(self, call: trypact.Call[Move], connection: Connection) -> None:
            account.move(call, connection, free=-call.request.amount, spent=call.request.amount)

        def cancel(self, call: trypact.Call[Move], connection: Connection) -> None:
            account.move(call, connection, spent=-call.request.amount, free=call.request.amount)

    @served.message("notify", request=Move)
    @served.notice("hint", request=Move)
    def notify(call: trypact.Call[Move], connection: Connection) -> None:
        account.move(call, connection)

    @served.subscribe("account.moved", "account.kept", request=Move)
    def note(call: trypact.Call[Move], connection: Connection) -> None:
        account.move(call, connection)

    return served


def main(database: str, coordinator: str, listen: str, name: str = "account") -> None:
    """Serve until the process is stopped."""
    logging.basicConfig(level=logging.INFO)
    account = Account(Path(database))
    participant_of(account, name).run(listen, coordinator=coordinator, instance=f"{name}-1")


if __name__ == "__main__":
    main(*sys.argv[1:])

"""A bank on two shards, and each way in which trypact commits a row together with its debit."""

import asyncio
import itertools
import json
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pymysql
import trypact
from django.db import connections, transaction
from sqlalchemy import Engine, MetaData, NullPool, create_engine, make_url
from sqlalchemy.ext.asyncio import create_async_engine
from trypact._call import PENDING, IncomingCall, Ok
from trypact._enums import Kind, Operation
from trypact.fence import AsyncSqlAlchemyFence, DjangoFence, SqlAlchemyFence, fence_table
from trypact.inbox import Consumer, Delivery, Inbox, inbox_table
from trypact.outbox import Message, Outbox, outbox_table

from tests.support.calls import (
    BatchCall,
    BatchHandler,
    answer_one,
    on_worker,
    run_batch,
    run_call,
    run_effect,
)
from tests.support.databases import execute
from tests.support.django_stock import add_database
from tests.support.servers.vitess import (
    ONE_SHARD,
    TWO_SHARDS,
    Shard,
    VitessCluster,
    sharded_by_hash,
)
from tests.support.waiting import SECONDS_MAX, wait_until
from tests.support.world import World

DRIVERS = ("pymysql", "asyncmy", "django")
# The keyspace of the accounts and the fence, and the unsharded one of the outbox and the inbox.
SHARDED, EVENTS = "bank", "events"
_ACCOUNTS = "CREATE TABLE {} (id CHAR(32) KEY, number CHAR(32) UNIQUE, cents INT, payer CHAR(32))"
_NUMBERS = "CREATE TABLE numbers (number CHAR(32) PRIMARY KEY, keyspace_id VARBINARY(8))"
_LOOKUP = {"table": f"{EVENTS}.numbers", "from": "number", "to": "keyspace_id"}
SINGLE_MODE = {"init_command": "SET transaction_mode = 'single'"}
_numbers = itertools.count(1)

# Writes the application's rows on a sync connection of SQLAlchemy or Django.
type Write = Callable[[Any], object]


@dataclass
class Bill:
    id: str
    payer: str


class Account(NamedTuple):
    """A row with 500 cents, which a debit finds by `column`."""

    table: str
    id: str
    shard: Shard
    column: str = "id"

    def debit(self, connection: Any) -> None:
        where = f"{self.column} = '{self.id}'"
        execute(connection, f"UPDATE {self.table} SET cents = cents - 500 WHERE {where}")


def vschema(**columns: str) -> dict[str, Any]:
    """Return the bank's VSchema, in which cards are also found through a lookup vindex."""
    tables = {"accounts": "id", "cards": "id", "trypact_fence": "shard_by_id", "by_xid": "xid"}
    schema = sharded_by_hash(**tables | columns)
    schema["vindexes"]["numbers"] = {"type": "lookup_unique", "params": _LOOKUP, "owner": "cards"}
    schema["tables"]["cards"]["column_vindexes"].append({"column": "number", "name": "numbers"})
    return schema


class Bank:
    """A cluster with an unsharded keyspace, to which `add_shards` adds one with two shards."""

    def __init__(self, cluster: VitessCluster) -> None:
        self.cluster = cluster
        self.url = make_url(cluster.url(SHARDED))
        (self.unsharded,) = cluster.add_shards(EVENTS, ONE_SHARD, semi_sync=False)
        self.shards: list[Shard] = []
        cluster.wait_for(self.unsharded)
        cluster.execute(EVENTS, _ACCOUNTS.format("accounts"), _NUMBERS)
        with self.engine(EVENTS).begin() as connection:
            Outbox().create_tables(connection)
            Inbox("bank").create_tables(connection)

    def add_shards(self, *, semi_sync: bool) -> None:
        self.shards = self.cluster.add_shards(SHARDED, TWO_SHARDS, semi_sync=semi_sync)
        self.cluster.set_vschema(SHARDED, vschema())
        self.cluster.wait_for(*self.shards)
        self.cluster.execute(SHARDED, *map(_ACCOUNTS.format, ("accounts", "cards")))
        sharded_fence(self.engine()).create_tables()
        wait_until(partial(self.name_on, self.shards[0]), ignoring=(pymysql.Error,))

    def engine(self, keyspace: str = SHARDED, **options: str) -> Engine:
        url = self.url.set(drivername="mysql+pymysql", database=keyspace, query=options)
        return create_engine(url, poolclass=NullPool)

    def sql(self, statement: str) -> list[tuple[Any, ...]]:
        return self.cluster.execute(SHARDED, statement)

    def name_on(self, shard: Shard) -> str:
        """Return a new name that belongs to a shard, as an account or an xid."""
        while True:
            name = f"name-{next(_numbers)}"
            ((found,),) = self.sql(f"SELECT shard FROM xxhash WHERE id = '{name}'")
            if found == shard.name.encode() or shard is self.unsharded:
                return name

    def open_account(self, shard: Shard, table: str = "accounts") -> Account:
        name, column = self.name_on(shard), "number" if table == "cards" else "id"
        table = f"{shard.keyspace}.{table}"
        self.sql(f"INSERT INTO {table} (id, number, cents) VALUES ('{name}', '{name}', 500)")
        return Account(table, name, shard, column)

    def cents(self, account: Account) -> int:
        return self.sql(f"SELECT cents FROM {account.table} WHERE id = '{account.id}'")[0][0]


def sharded_fence(engine: Engine) -> SqlAlchemyFence:
    return SqlAlchemyFence(engine, table=fence_table(MetaData(), shard_by="id"))


class Service:
    """The bank's service with one driver. Each method commits the row `name` and runs `write`.

    Args:
        key: the shard key of its calls.
        options: those of its connections.
    """

    def __init__(
        self, bank: Bank, driver: str, key: str, options: dict[str, str] = SINGLE_MODE
    ) -> None:
        self.driver, self.key = driver, key
        self.outbox = Outbox(table=outbox_table(MetaData(schema=EVENTS)))
        self.inbox = Inbox("bank", table=inbox_table(MetaData(schema=EVENTS)), attempts_max=2)
        url = bank.url.set(drivername=f"mysql+{driver}", query=options)
        if driver == "django":
            self.alias = add_database(bank.url)
            connections.databases[self.alias].setdefault("OPTIONS", {}).update(options)
            self.fence = DjangoFence(self.alias, shard_by="id")
        elif driver == "pymysql":
            self.engine = create_engine(url)
            self.fence = sharded_fence(self.engine)
        else:
            # A connection belongs to one event loop.
            self.engine = create_async_engine(url, poolclass=NullPool)
            table = fence_table(MetaData(), shard_by="id")
            self.fence = AsyncSqlAlchemyFence(self.engine, table=table)

    def call_of(
        self, xid: str, operation: Operation = Operation.TRY, branch_id: str = "b"
    ) -> IncomingCall:
        payload = json.dumps({"id": self.key}).encode()
        return IncomingCall(
            xid, branch_id, "bank.pay", Kind.SAGA, operation, timeout_ms=60_000, payload=payload
        )

    def close(self) -> None:
        if self.driver == "django":
            connections[self.alias].close()
            del connections.databases[self.alias]
        elif self.driver == "pymysql":
            self.engine.dispose()

    # ------------------------------------------------------------ trypact's transactions

    def call(self, name: str, write: Write) -> None:
        run_call(self.fence, self.call_of(name), lambda connection, _: write(connection) or b"")

    def batch(self, name: str, write: Write) -> None:
        calls = [
            BatchCall(self.call_of(name, branch_id=branch_id), None) for branch_id in ("a", "b")
        ]
        results = self.run_batch(calls, lambda _, connection: write(connection) or [b""] * 2)
        if not all(isinstance(each, Ok) for each in results):
            raise RuntimeError(f"the batch has failed: {results}")

    def run_batch(self, calls: list[BatchCall], handler: BatchHandler) -> list[Any]:
        return on_worker(self.fence, run_batch, self.fence, calls, handler)

    def store(self, name: str, write: Write) -> None:
        async def write_async(tx: Any, connection: Any) -> None:
            await connection.run_sync(write)

        async def place(client: trypact.Client) -> None:
            function = write_async if self.fence.is_async else lambda tx, db: write(db)
            await client.execute("order", [], xid=name, store=function, metadata={"id": self.key})

        async def run(folder: Path) -> None:
            world, participant = World(folder), trypact.Participant("shop", fence=self.fence)
            await world.start()
            options = {"participant": participant, "request_timeout": SECONDS_MAX}
            try:
                async with (
                    trypact.Client(world.endpoint, **options) as client,
                    participant.serve(coordinator=world.endpoint, grace=0.1) as server,
                ):
                    await server.wait_registered()
                    await place(client)
            finally:
                await world.stop()
                world.bank.engine.dispose()

        with tempfile.TemporaryDirectory() as folder:
            asyncio.run(run(Path(folder)))

    def completer(self, name: str, write: Write) -> None:
        run_call(self.fence, self.call_of(name), lambda *_: PENDING)
        on_worker(self.fence, run_effect, self.fence, name, "b", "try", lambda db: write(db) or b"")

    def consumer(self, name: str, write: Write) -> None:
        async def write_async(message: Message, connection: Any) -> None:
            await connection.run_sync(write)

        async def acknowledge() -> None:
            pass

        handler = write_async if self.fence.is_async else lambda message, db: write(db)
        delivery = Delivery(Message("paid", id=name), redelivered=False, on_ack=acknowledge)
        if not asyncio.run(Consumer(self.engine, self.inbox, handler).handle(delivery)):
            raise RuntimeError("the consumer has failed")

    # ------------------------------------------------------------ the application's transactions

    def complete(self, name: str, write: Write) -> None:
        run_call(self.fence, self.call_of(name), lambda *_: PENDING)
        complete = partial(SqlAlchemyFence.complete, self.fence)
        self.in_transaction(lambda db: complete(db, name, "b", "try"), write)

    def take(self, name: str, write: Write) -> None:
        self.in_transaction(lambda db: self.inbox.take(db, Message("paid", id=name)), write)

    def add(self, name: str, write: Write) -> None:
        self.in_transaction(lambda db: self.outbox.add(db, Message("paid", key=name)), write)

    def publish(self, name: str, write: Write) -> None:
        self.in_transaction(lambda db: self.outbox.publish(db, "paid", name), write)

    def in_transaction(self, *steps: Write) -> None:
        """Run steps in a transaction that the application begins and commits."""

        def run(connection: Any) -> None:
            for step in steps:
                step(connection)

        async def run_async() -> None:
            async with self.engine.begin() as connection:
                await connection.run_sync(run)

        if self.driver == "django":
            with transaction.atomic(using=self.alias):
                run(connections[self.alias])
        elif self.driver == "pymysql":
            with self.engine.begin() as connection:
                run(connection)
        else:
            asyncio.run(run_async())

    def statement(self, name: str, account: Account) -> Any:
        """Commit the row `name` with a statement handler that debits an account."""
        participant = trypact.Participant("bank", fence=self.fence)
        table = account.table.removeprefix(f"{SHARDED}.")
        update = f"UPDATE {table} SET cents = {{}}, payer = :payer WHERE {account.column} = :payer"
        take = trypact.statement(update.format(0), refuse="unknown")
        give = trypact.statement(update.format(500))
        participant.saga("pay", request=Bill)(type("Pay", (), {"try_": take, "cancel": give}))
        on_worker(self.fence, participant.runner.check_database)
        payload = json.dumps({"id": self.key, "payer": account.id}).encode()
        return answer_one(participant, self.call_of(name)._replace(payload=payload))


class Way(NamedTuple):
    """A method of `Service`, and the query that finds its committed row."""

    method: Callable[[Service, str, Write], None]
    query: str

    def is_stored(self, bank: Bank, name: str) -> bool:
        return bool(bank.sql(f"{self.query} = '{name}'"))

    def shard_in(self, bank: Bank) -> Shard:
        """Return the shard of its row, if the shard key belongs to the first one."""
        return bank.shards[0] if self.query == _IN_FENCE else bank.unsharded


_IN_FENCE = "SELECT 1 FROM trypact_fence WHERE status IN ('TRIED', 'CONFIRMED') AND xid"
_IN_INBOX = f"SELECT 1 FROM {EVENTS}.trypact_inbox WHERE state = 'DONE' AND message_id"
_IN_OUTBOX = f"SELECT 1 FROM {EVENTS}.trypact_outbox WHERE message_key"
WAYS = {
    "call": Way(Service.call, _IN_FENCE),
    "batch": Way(Service.batch, _IN_FENCE),
    "store": Way(Service.store, _IN_FENCE),
    "completer": Way(Service.completer, _IN_FENCE),
    "complete": Way(Service.complete, _IN_FENCE),
    "consumer": Way(Service.consumer, _IN_INBOX),
    "take": Way(Service.take, _IN_INBOX),
    "add": Way(Service.add, _IN_OUTBOX),
    "publish": Way(Service.publish, _IN_OUTBOX),
}

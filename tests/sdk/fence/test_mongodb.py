"""The particulars of the fences in MongoDB. The rules of all fences are in the other modules."""

import asyncio
import contextlib
import itertools
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trypact
from pymongo import AsyncMongoClient, InsertOne, MongoClient, WriteConcern
from pymongo.errors import DuplicateKeyError, ExecutionTimeout, OperationFailure, PyMongoError
from trypact._call import PENDING, IncomingCall, Ok, Refused
from trypact._database import retries
from trypact._database.errors import is_lock_timeout
from trypact._enums import Kind, Operation
from trypact.errors import FenceUnavailable, InvalidRequest, ParticipantError, Refuse, RetryLater
from trypact.fence import AsyncMongoFence, ExternalFence, MongoFence, allow_other_connections
from trypact.testing import conformance

from tests.sdk.fence.old_rows import on, pending
from tests.sdk.fence.stock import MONGODB, Gate, Shop, refused_by
from tests.support.calls import run_call, run_effect
from tests.support.cli import run_process
from tests.support.mongodb_stock import finish
from tests.support.servers.mongodb import MongoServer, ReplicaSet
from tests.support.servers.process import start_coordinator
from tests.support.waiting import SECONDS_MAX, wait_until

pytestmark = pytest.mark.long

everywhere = on(*MONGODB)
UNCHANGED = ((10, 0, 0), None)
# MongoDB's code for a collection that a migration has locked.
LOCK_TIMEOUT = 24


def database_of(shop: Shop) -> Any:
    """Return the database through a client that an async fence does not use."""
    return shop.store.database  # type: ignore[attr-defined]


@contextlib.contextmanager
def locked_stock(shop: Shop) -> Iterator[None]:
    """Keep the stock locked by another transaction, which then changes nothing."""
    database = database_of(shop)
    with database.client.start_session() as session:
        session.start_transaction()
        database.stock.update_one({"_id": "a"}, {"$inc": {"sold": 1}}, session=session)
        yield


# ---------------------------------------------------------------- the handler's transaction


@everywhere
def test_refusal_rolls_back_each_kind_of_write_without_a_session(shop: Shop) -> None:
    def write(session: Any) -> bytes:
        stock = session.client.stock.stock
        finish(stock.insert_one({"_id": 1, "sellable": 0, "frozen": 0}))
        finish(stock.bulk_write([InsertOne({"_id": 2, "sellable": 0, "frozen": 0})]))
        unacknowledged = stock.with_options(write_concern=WriteConcern(w=0))
        finish(unacknowledged.insert_many([{"_id": 3, "sellable": 0, "frozen": 0}]))
        finish(stock.find_one_and_update({"_id": "a"}, {"$inc": {"sold": 1}}))
        assert len(finish(stock.find().to_list())) == 4
        finish(stock.delete_many({}))
        raise Refuse("no")

    assert shop.run("try", write) == Refused("no")
    assert (shop.stock, database_of(shop).stock.count_documents({})) == ((10, 0, 0), 1)


@everywhere
def test_fence_rejects_writes_with_another_session_or_client(shop: Shop) -> None:
    def with_own_session(session: Any) -> None:
        own, stock = session.client.start_session(), session.client.stock.stock
        assert finish(stock.find_one("a", session=own))["sold"] == 0
        finish(stock.update_one({"_id": "a"}, {"$inc": {"sold": 1}}, session=own))

    def with_own_client(session: Any) -> None:
        with MongoClient[Any](shop.store.url) as client, client.start_session() as own:  # type: ignore[attr-defined]
            client.stock.stock.update_one({"_id": "a"}, {"$inc": {"sold": 1}}, session=own)

    for number, write in enumerate((with_own_session, with_own_client)):

        def hiding(session: Any, write: Any = write) -> bytes:
            with contextlib.suppress(ParticipantError):
                write(session)
            return b""

        def allowed(session: Any, write: Any = write) -> bytes:
            with allow_other_connections():
                write(session)
            raise Refuse("no")

        with pytest.raises(ParticipantError, match=r"wrote to stock\.stock with another client or"):
            shop.run("try", hiding)
        assert shop.stock == (10, 0, 0)
        assert shop.run("try", allowed, xid=f"allowed-{number}") == Refused("no")
        assert shop.stock == (10, 0, 1)
        database_of(shop).stock.update_one({"_id": "a"}, {"$set": {"sold": 0}})


@everywhere
def test_fence_commits_nothing_when_the_handler_ends_its_transaction(shop: Shop) -> None:
    for way in (
        lambda session: session.commit_transaction(),
        lambda session: session.abort_transaction(),
        lambda session: session.with_transaction(shop.move_try),
        lambda session: session.end_session(),
    ):

        def end(session: Any, way: Any = way) -> bytes:
            shop.move_try(session)
            with contextlib.suppress(ParticipantError):
                finish(way(session))
                shop.move_try(session)
            return b""

        with pytest.raises(ParticipantError, match="tried to end its local transaction"):
            shop.run("try", end)
        assert (shop.stock, shop.status) == UNCHANGED


@everywhere
def test_handler_can_succeed_after_timeout_of_query_in_another_session(shop: Shop) -> None:
    def estimate(session: Any) -> bytes:
        own = session.client.start_session()
        slow = {"$where": f"sleep({SECONDS_MAX * 1_000})"}
        with pytest.raises(ExecutionTimeout):
            finish(session.client.stock.stock.find_one(slow, max_time_ms=20, session=own))
        finish(own.end_session())
        return shop.move_try(session)

    assert (shop.run("try", estimate), shop.stock) == (Ok(b"result of run 1"), (8, 2, 0))


@everywhere
def test_handler_can_refuse_but_not_succeed_after_a_database_error(shop: Shop) -> None:
    def insert_twice(session: Any) -> None:
        finish(session.client.stock.stock.insert_one({"_id": "a", "sellable": 0, "frozen": 0}))

    def hide(session: Any) -> bytes:
        with contextlib.suppress(DuplicateKeyError):
            insert_twice(session)
        return b""

    def refuse(session: Any) -> bytes:
        try:
            insert_twice(session)
        except DuplicateKeyError:
            raise Refuse("exists") from None
        return b""

    for handler in (hide, lambda session: hide(session) + shop.move_try(session)):
        with pytest.raises(ParticipantError, match="hid a database error"):
            shop.run("try", handler)
        assert (shop.stock, shop.status) == UNCHANGED
    assert shop.run("try", refuse) == Refused("exists")

    def refuse_later(session: Any) -> bytes:
        hide(session)
        # The server labels this error as transient, although the duplicate key has caused it.
        with contextlib.suppress(PyMongoError):
            shop.move_try(session)
        raise Refuse("exists")

    assert shop.run("try", refuse_later, xid="y") == Refused("exists")


@on("mongodb", "mongodb, async")
def test_handler_runs_again_when_the_server_has_ended_its_transaction(shop: Shop) -> None:
    def reserve(session: Any) -> bytes:
        result = shop.move_try(session)
        if len(shop.ran) == 1:
            kill = partial(database_of(shop).command, "killSessions", [session.session_id])
            # Another thread does not inherit the bound session.
            shop._threads.submit(kill).result(SECONDS_MAX)
        return result

    assert (shop.run("try", reserve), shop.stock) == (Ok(b"result of run 2"), (8, 2, 0))


@on("mongodb", "mongodb, async")
def test_write_that_must_survive_a_rollback_needs_its_own_session(shop: Shop) -> None:
    with pytest.raises(ParticipantError, match="must pass another `session=`"):
        shop.run("try", allow_other_connections()(shop.move_try))


@on("mongodb, async")
def test_fence_commits_nothing_when_a_write_is_not_awaited(shop: Shop) -> None:
    def forget(session: Any) -> bytes:
        session.client.stock.stock.update_one({"_id": "a"}, {"$inc": {"sold": 1}})
        return shop.move_try(session)

    with pytest.raises(ParticipantError, match=r"AsyncCollection\.update_one that was never aw"):
        shop.run("try", forget)
    assert (shop.stock, shop.status) == UNCHANGED


@on("mongodb")
def test_completion_needs_an_open_transaction(shop: Shop) -> None:
    client = database_of(shop).client
    with pytest.raises(TypeError, match="expected pymongo's ClientSession"):
        shop.fence.complete(client, "x", "b", "try")
    with (
        client.start_session() as session,
        pytest.raises(InvalidRequest, match="begin a transaction first"),
    ):
        shop.fence.complete(session, "x", "b", "try")


@on("mongodb")
@pytest.mark.parametrize("concern", [WriteConcern(w=1), WriteConcern("majority", j=False)])
def test_completion_rejects_a_write_concern_that_a_failover_can_lose(
    shop: Shop, concern: WriteConcern
) -> None:
    with database_of(shop).client.start_session() as session:
        session.start_transaction(write_concern=concern)
        with pytest.raises(ValueError, match=r"session has the write concern .* w=majority"):
            shop.fence.complete(session, "x", "b", "try")


# ---------------------------------------------------------------- write conflicts


@everywhere
@pytest.mark.parametrize("way", ["call", "completer"])
@pytest.mark.parametrize("error", [None, Refuse, RuntimeError])
def test_fence_retries_conflicts_even_if_the_handler_replaces_their_error(
    shop: Shop, way: str, error: type[Exception] | None
) -> None:
    def reserve(session: Any) -> bytes:
        try:
            return shop.move_try(session)
        except PyMongoError:
            if error:
                raise error("the stock has not changed") from None
            raise

    if way == "completer":
        shop.run("try", pending, no_cancel=True)
    with locked_stock(shop):
        tried = (
            shop.start("try", reserve, timeout_ms=60_000)
            if way == "call"
            else shop._threads.submit(run_effect, shop.fence, "x", "b", "try", reserve)
        )
        # The other fences give up after five attempts.
        wait_until(lambda: len(shop.ran) > 5 or tried.done())

    assert isinstance(tried.result(SECONDS_MAX), Ok)
    assert shop.stock == (8, 2, 0)


@contextlib.contextmanager
def next_update_fails(shop: Shop, **failure: object) -> Iterator[None]:
    """Let the server fail the next update of the stock, which is not the fence's collection."""
    configure = partial(database_of(shop).client.admin.command, "configureFailPoint", "failCommand")
    data = {"failCommands": ["update"], "namespace": "stock.stock", **failure}
    configure(mode={"times": 1}, data=data)
    yield
    configure(mode="off")


@on("mongodb", "mongodb, async")
@pytest.mark.parametrize("way", ["call", "completer"])
def test_fence_repeats_a_handler_that_has_caught_a_transient_error(shop: Shop, way: str) -> None:
    def take(session: Any) -> bool:
        try:
            return bool(shop.move_try(session))
        except PyMongoError:
            return False

    def reserve(otherwise: Any, after_error: Callable[[], object], session: Any) -> Any:
        if take(session):
            return b"reserved"
        after_error()
        if isinstance(otherwise, Exception):
            raise otherwise
        return otherwise

    def run(otherwise: object, after_error: Callable[[], object] = lambda: None) -> None:
        xid, handler = next(xids), partial(reserve, otherwise, after_error)
        if way == "call":
            answer = shop.run("try", handler, xid=xid)
        else:
            shop.run("try", pending, xid=xid, no_cancel=True)
            answer = run_effect(shop.fence, xid, "b", "try", handler)
        assert (answer, shop.stock) == (Ok(b"reserved"), (8, 2, 0)), otherwise
        database_of(shop).stock.update_one({"_id": "a"}, {"$set": {"sellable": 10, "frozen": 0}})

    xids = map(str, itertools.count())
    for otherwise in (Refuse("out_of_stock"), b"none", PENDING, RetryLater(60), RuntimeError()):
        with contextlib.ExitStack() as lock:
            lock.enter_context(locked_stock(shop))
            # Another thread does not inherit the bound session.
            run(otherwise, lambda lock=lock: shop._threads.submit(lock.close).result(SECONDS_MAX))
    with next_update_fails(shop, errorCode=LOCK_TIMEOUT):
        run(Refuse("out_of_stock"))


@on("mongodb", "mongodb, async")
def test_refusal_after_a_caught_disconnect_is_not_stored(shop: Shop) -> None:
    def reserve(session: Any) -> bytes:
        with contextlib.suppress(PyMongoError):
            return shop.move_try(session)
        raise Refuse("out_of_stock")

    with next_update_fails(shop, closeConnection=True), pytest.raises(FenceUnavailable):
        shop.run("try", reserve)
    assert (shop.stock, shop.status) == UNCHANGED


@everywhere
@pytest.mark.parametrize(
    "limit", [{"timeout_ms": 50}, *({"timeout_ms": 10**6, "lock_wait_ms": ms} for ms in (100, 150))]
)
def test_conflicts_end_as_one_lock_timeout(shop: Shop, limit: dict[str, int]) -> None:
    waits: list[object] = []
    with locked_stock(shop), pytest.raises(FenceUnavailable, match="conflict") as raised:
        shop.run("try", work={"on_lock_wait": waits.append}, **limit)

    assert (is_lock_timeout(raised.value), len(waits)) == (True, 1)
    assert (shop.stock, shop.status) == UNCHANGED


@everywhere
@pytest.mark.parametrize(
    ("first", "second", "answer", "stock"),
    [
        ("try", "try", Ok(b"result of run 1"), (8, 2, 0)),
        ("try", "cancel", Ok(), (10, 0, 0)),
        ("cancel", "cancel", Ok(), (10, 0, 0)),
        ("confirm", "cancel", "ALREADY_CONFIRMED", (8, 0, 2)),
    ],
)
def test_call_waits_for_the_running_call_of_its_branch(
    shop: Shop, gate: Gate, first: str, second: str, answer: object, stock: object
) -> None:
    if first != "try":
        shop.run("try")
    running = shop.start(first, gate.hold(getattr(shop, f"move_{first}")))
    assert gate.inside.wait(SECONDS_MAX)
    with pytest.raises(FenceUnavailable, match="Please retry"):
        shop.run(second, timeout_ms=1)
    waiting = shop.start(second)
    gate.open()

    assert isinstance(running.result(SECONDS_MAX), Ok)
    found = waiting.result(SECONDS_MAX)
    assert (refused_by(found) if isinstance(found, Refused) else found) == answer
    assert shop.stock == stock


@pytest.fixture
def pauses(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The pauses between the attempts of local transactions, which are recorded and skipped."""
    recorded: list[float] = []
    monkeypatch.setattr(retries, "sleep", lambda seconds, is_async: recorded.append(seconds))
    return recorded


@on("mongodb")
@pytest.mark.parametrize("way", ["external step", "repeated completion"])
def test_claim_without_a_handler_waits_for_the_running_call_of_its_branch(
    shop: Shop, gate: Gate, pauses: list[float], way: str
) -> None:
    running = shop.start("try", gate.hold(shop.move_try))
    assert gate.inside.wait(SECONDS_MAX)
    if way == "external step":
        call = IncomingCall("x", "b", "inventory.reserve", Kind.TCC, Operation.TRY)
        claim = partial(run_call, ExternalFence(shop.fence), call, shop.for_fence(pending))
    else:
        claim = partial(shop.fence.completed_answer, ("x", "b"), Operation.TRY)
    waiting = shop._threads.submit(claim)
    wait_until(lambda: len(pauses) > retries.ATTEMPTS_MAX or waiting.done())
    gate.open()

    assert waiting.result(SECONDS_MAX) == running.result(SECONDS_MAX)


@on("mongodb")
@pytest.mark.usefixtures("pauses")
def test_conflict_resets_the_count_of_other_aborts(shop: Shop) -> None:
    def transient(name: str) -> OperationFailure:
        details = {"codeName": name, "errorLabels": ["TransientTransactionError"]}
        return OperationFailure(name, details=details)

    aborts = ["SnapshotUnavailable"] * (retries.ATTEMPTS_MAX - 1)
    names = [*aborts, "WriteConflict", *aborts]

    def reserve(session: Any) -> bytes:
        if names:
            raise transient(names.pop())
        return shop.move_try(session)

    assert isinstance(shop.run("try", reserve), Ok)
    assert (shop.stock, names) == ((8, 2, 0), [])


# ---------------------------------------------------------------- participants


def stock_participant(database: Any) -> trypact.Participant:
    """Return a participant whose handlers change one document; async with an async client."""
    is_async = isinstance(database.client, AsyncMongoClient)

    def moving(**by: int) -> Any:
        def move(call: trypact.Call[Any], session: Any) -> None:
            database.stock.update_one({"_id": "hot"}, {"$inc": by})

        async def move_async(call: trypact.Call[Any], session: Any) -> None:
            await database.stock.update_one({"_id": "hot"}, {"$inc": by})

        return staticmethod(move_async if is_async else move)

    class Reserve:
        try_ = moving(free=-1, held=1)
        confirm = moving(held=-1)
        cancel = moving(free=1, held=-1)

    fence = (AsyncMongoFence if is_async else MongoFence)(database)
    stock = trypact.Participant("stock", fence=fence)
    stock.tcc("reserve", handler=Reserve)
    return stock


@pytest.fixture
def coordinator(tmp_path: Path, processes: None) -> Iterator[str]:
    process, address = start_coordinator(f"sqlite:///{tmp_path}/journal.db")
    yield address
    process.kill()


@pytest.mark.parametrize("client_type", [MongoClient, AsyncMongoClient])
@pytest.mark.soak
async def test_participant_confirms_64_orders_of_one_item_and_passes_conformance(
    mongodb_server: ReplicaSet, coordinator: str, client_type: Any
) -> None:
    url = mongodb_server.url(client_type.__name__)
    observer = MongoClient[Any](url).get_default_database()
    observer.stock.insert_one({"_id": "hot", "free": 1_000, "held": 0})
    mongo = client_type(url)
    stock = stock_participant(mongo.get_default_database())
    async with (
        stock.serve(coordinator=coordinator) as server,
        trypact.Client(coordinator, request_timeout=2 * SECONDS_MAX) as client,
    ):
        await server.wait_registered()
        orders = [client.execute("order", [trypact.tcc("stock.reserve")]) for _ in range(64)]
        await asyncio.gather(*orders)
    assert observer.stock.find_one() == {"_id": "hot", "free": 936, "held": 0}

    await conformance(lambda: stock, probe=observer.stock.find_one, waive=["refused-payload"])
    await (mongo.close() or asyncio.sleep(0))
    observer.client.close()


@pytest.mark.soak
async def test_reconcile_replays_the_order_that_a_restore_has_removed(
    mongodb_server: ReplicaSet, coordinator: str
) -> None:
    with MongoClient[Any](mongodb_server.url("restored")) as mongo:
        database, order = mongo.restored, [trypact.tcc("stock.reserve")]
        database.stock.insert_one({"_id": "hot", "free": 10, "held": 0})
        async with (
            stock_participant(database).serve(coordinator=coordinator) as server,
            trypact.Client(coordinator) as client,
        ):
            await server.wait_registered()
            await client.execute("order", order)
            backup = {name: database[name].find().to_list() for name in ("stock", "trypact_fence")}
            lost = await client.execute("order", order)
            for name, documents in backup.items():
                database[name].delete_many({})
                database[name].insert_many(documents)

            reconcile = partial(run_process, "reconcile", "--since", "1h", server=coordinator)
            found = await reconcile()
            assert (found.code != 0, lost.xid in found.out) == (True, True)
            repair = "--apply", "--action", "stock.reserve", "--reason", "restored"
            assert (await reconcile(*repair)).code == 0

        assert database.stock.find_one() == {"_id": "hot", "free": 8, "held": 0}


@pytest.mark.parametrize("client_type", [MongoClient, AsyncMongoClient])
async def test_participant_warns_once_of_a_long_lifetime_if_it_may_read_it(
    mongodb_server: ReplicaSet, client_type: Any, caplog: pytest.LogCaptureFixture
) -> None:
    async def warnings_at_start() -> int:
        caplog.clear()
        mongo = client_type(mongodb_server.url("lifetime"))
        async with stock_participant(mongo.lifetime).serve(coordinator="127.0.0.1:1"):
            pass
        await (mongo.close() or asyncio.sleep(0))
        return caplog.text.count("setParameter: 1, transactionLifetimeLimitSeconds: 10")

    command = mongodb_server.primary().command
    before = command("setParameter", transactionLifetimeLimitSeconds=10)["was"]
    try:
        assert await warnings_at_start() == 0
        command("setParameter", transactionLifetimeLimitSeconds=60)
        assert await warnings_at_start() == 1
        unauthorized = {"failCommands": ["getParameter"], "errorCode": 13}
        command("configureFailPoint", "failCommand", mode={"times": 1}, data=unauthorized)
        assert await warnings_at_start() == 0
    finally:
        command("setParameter", transactionLifetimeLimitSeconds=before)


# ---------------------------------------------------------------- rejected databases


@pytest.mark.mongodb
async def test_standalone_server_is_rejected_at_the_start() -> None:
    server = MongoServer()
    try:
        async with AsyncMongoClient[Any](server.address) as other:
            with MongoClient[Any](server.address) as client:
                with pytest.raises(ValueError, match=r"standalone.*--replSet"):
                    MongoFence(client.shop).create_tables()
                for database in (client.shop, other.shop):
                    with pytest.raises(ValueError, match="standalone"):
                        await stock_participant(database).serve(coordinator="127.0.0.1:1").start()
    finally:
        server.remove()


@pytest.mark.parametrize("option", ["w=0", "w=1", "w=2", "w=majority&journal=false"])
def test_write_concern_that_a_failover_can_lose_is_rejected(option: str) -> None:
    for fence, client in ((MongoFence, MongoClient), (AsyncMongoFence, AsyncMongoClient)):
        with pytest.raises(ValueError, match=r"a failover can lose .*use w=majority"):
            fence(client(f"mongodb://127.0.0.1/?{option}", connect=False).shop)


def test_fence_rejects_a_client_and_a_database_of_the_other_form() -> None:
    client: Any = MongoClient(connect=False)
    with pytest.raises(TypeError, match=r"must be pymongo's Database, .* got a MongoClient"):
        MongoFence(client)
    with pytest.raises(TypeError, match=r"must be pymongo's AsyncDatabase, .* got a Database"):
        AsyncMongoFence(client.shop)

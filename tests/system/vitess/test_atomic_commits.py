"""On a sharded Vitess, a row of trypact is committed with the application's rows or not at all."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial

import pymysql
import pytest
from django.db import connections, transaction
from sqlalchemy import NullPool, create_engine, make_url, text
from trypact._call import Ok, Refused
from trypact._statements import catalog
from trypact.errors import Refuse
from trypact.fence import _routines as routines
from trypact.fence._rules import RUN_INDIVIDUALLY
from trypact.outbox import Outbox

from tests.support.calls import BatchCall, run_call
from tests.support.routines import Session, body
from tests.support.servers.vitess import ONE_SHARD, TWO_SHARDS, VitessCluster
from tests.support.waiting import SECONDS_MAX, wait_until
from tests.system.vitess.bank import DRIVERS, EVENTS, WAYS, Bank, Service, debit, try_of

pytestmark = [pytest.mark.mysql, pytest.mark.vitess, pytest.mark.soak, pytest.mark.timeout(900)]

# The consumer is not tested with Django, which has none.
CASES = [
    (way, driver) for way in WAYS for driver in DRIVERS if (way, driver) != ("consumer", "django")
]
each_case = pytest.mark.parametrize(("way", "driver"), CASES)
each_driver = pytest.mark.parametrize("driver", DRIVERS)
_WAITING = (
    "SELECT 1 FROM information_schema.processlist"
    " WHERE state LIKE 'Waiting for%lock' AND info NOT LIKE '%heartbeat%'"
)


@pytest.fixture(scope="module")
def cluster() -> Iterator[VitessCluster]:
    # The version does not reveal Vitess.
    cluster = VitessCluster(["--mysql-server-version=8.4.0"])
    try:
        cluster.wait_for(*cluster.add_shards(EVENTS, ONE_SHARD, semi_sync=True))
        url = make_url(cluster.url(EVENTS)).set(drivername="mysql+pymysql")
        with create_engine(url, poolclass=NullPool).begin() as connection:
            Outbox().create_tables(connection)
        yield cluster
    finally:
        cluster.remove()


@pytest.fixture(scope="module")
def replicated(cluster: VitessCluster) -> Bank:
    """A bank whose shards can prepare a transaction."""
    return Bank(cluster, cluster.add_shards("replicated", TWO_SHARDS, semi_sync=True))


@pytest.fixture(scope="module")
def unreplicated(cluster: VitessCluster) -> Bank:
    """A bank whose shards cannot prepare a transaction."""
    return Bank(cluster, cluster.add_shards("unreplicated", TWO_SHARDS, semi_sync=False))


@each_case
def test_commit_across_shards_stores_both_rows(replicated: Bank, way: str, driver: str) -> None:
    first, second = replicated.shards
    name, account = replicated.name_on(first), replicated.open_account(second)

    with closing(Service(replicated, driver)) as service:
        WAYS[way].method(service, name, partial(debit, account))

    assert WAYS[way].is_stored(replicated, name)
    assert replicated.is_debited(account)


@each_case
def test_commit_across_shards_stores_nothing_when_they_cannot_prepare_it(
    unreplicated: Bank, way: str, driver: str
) -> None:
    first, second = unreplicated.shards
    name, account = unreplicated.name_on(first), unreplicated.open_account(second)
    debited = []

    with closing(Service(unreplicated, driver)) as service, pytest.raises(Exception):  # noqa: B017, PT011
        WAYS[way].method(service, name, lambda db: debited.append(debit(account, db)))

    assert debited
    assert not WAYS[way].is_stored(unreplicated, name)
    assert not unreplicated.is_debited(account)


@pytest.mark.parametrize(("way", "driver"), [c for c in CASES if c[0] not in ("add", "publish")])
def test_commit_on_one_shard_needs_no_replica(unreplicated: Bank, way: str, driver: str) -> None:
    # Vitess sends a statement without a table to a random shard.
    shard = unreplicated.shards[1]
    name, account = unreplicated.name_on(shard), unreplicated.open_account(shard)

    with closing(Service(unreplicated, driver)) as service:
        WAYS[way].method(service, name, partial(debit, account))

    assert WAYS[way].is_stored(unreplicated, name)
    assert unreplicated.is_debited(account)


@each_driver
def test_statement_handler_needs_replicas_only_across_shards(
    unreplicated: Bank, driver: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Otherwise each call would read the catalog from a random shard.
    monkeypatch.setattr(catalog, "AGE_MAX_S", 0)
    first, second = unreplicated.shards
    account = unreplicated.open_account(second)

    with closing(Service(unreplicated, driver)) as service:
        with pytest.raises(Exception, match="semi-sync"):
            service.statement(unreplicated.name_on(first), account)
        assert not unreplicated.is_debited(account)

        service.statement(unreplicated.name_on(second), account)
        assert unreplicated.is_debited(account)


@each_driver
def test_unfit_value_on_one_shard_needs_no_replica(unreplicated: Bank, driver: str) -> None:
    """Other databases read the catalog again before such a failure, which would add a shard."""
    with closing(Service(unreplicated, driver)) as service:
        # The call is repeated, because a read would choose the other shard only by chance.
        for _ in range(5):
            answer = service.statement(unreplicated.name_on(unreplicated.shards[1]), "x" * 33)
            assert "does not fit" in answer.reason


@each_driver
def test_refusals_on_one_shard_need_no_replica(unreplicated: Bank, driver: str) -> None:
    """The fence would read the session's character sets and counters from another shard."""
    shard = unreplicated.shards[1]
    calls = [BatchCall(try_of(unreplicated.name_on(shard)), None) for _ in range(4)]

    def refuse(*_):
        raise Refuse("余额不足")

    with closing(Service(unreplicated, driver)) as service:
        answer = run_call(service.fence, try_of(unreplicated.name_on(shard)), refuse)
        refused = service.run_batch(calls[:2], lambda new, _: [Refuse("no")] * len(new))
        accepted = service.run_batch(calls[2:], lambda new, _: [b""] * len(new))

    assert answer == Refused("余额不足")
    assert refused == [RUN_INDIVIDUALLY] * 2
    assert accepted == [Ok(), Ok()]


@pytest.mark.parametrize("driver", ["pymysql", "django"])
@pytest.mark.parametrize("way", ["call", "complete", "take"])
def test_other_transactions_of_a_connection_keep_their_mode(
    unreplicated: Bank, way: str, driver: str
) -> None:
    accounts = [unreplicated.open_account(shard) for shard in unreplicated.shards]

    with closing(Service(unreplicated, driver)) as service:
        if driver == "django":
            connections[service.alias].settings_dict["CONN_MAX_AGE"] = None
        WAYS[way].method(service, unreplicated.name_on(unreplicated.shards[0]), lambda db: None)
        service.in_transaction(*(partial(debit, account) for account in accounts))

    assert all(map(unreplicated.is_debited, accounts))


@pytest.mark.parametrize("is_nested", [False, True])
def test_connection_of_django_gets_its_mode_back_after_a_rollback(
    unreplicated: Bank, is_nested: bool
) -> None:
    accounts = [unreplicated.open_account(shard) for shard in unreplicated.shards]

    def publish_and_roll_back(db) -> None:
        with transaction.atomic(using=db.alias):
            service.outbox.publish(db, "paid", "first")
            service.outbox.publish(db, "paid", "second")
            transaction.set_rollback(True, using=db.alias)

    with closing(Service(unreplicated, "django")) as service:
        if is_nested:
            service.in_transaction(publish_and_roll_back)
        else:
            publish_and_roll_back(connections[service.alias])
        service.in_transaction(*(partial(debit, account) for account in accounts))

    assert all(map(unreplicated.is_debited, accounts))


def test_publish_overrides_the_mode_that_the_application_has_set(unreplicated: Bank) -> None:
    account = unreplicated.open_account(unreplicated.shards[1])

    with closing(Service(unreplicated, "pymysql")) as service, service.engine.connect() as db:
        service.outbox.publish(db, "paid", "first")
        db.commit()
        db.execute(text("SET transaction_mode = 'multi'"))
        service.outbox.publish(db, "paid", "second")
        debit(account, db)
        with pytest.raises(Exception, match="semi-sync"):
            db.commit()

    assert not unreplicated.is_debited(account)


@pytest.mark.parametrize(
    ("way", "driver"), [("call", "pymysql"), ("take", "asyncmy"), ("publish", "django")]
)
def test_commit_is_not_torn_when_a_shard_is_killed(replicated: Bank, way: str, driver: str) -> None:
    first, second = replicated.shards
    name, account = replicated.name_on(first), replicated.open_account(second)
    server = second.primary.mysql

    def debit_and_block_commit(connection) -> None:
        debit(account, connection)
        blocker.query("FLUSH TABLES WITH READ LOCK")

    def commit() -> None:
        with closing(Service(replicated, driver)) as service:
            WAYS[way].method(service, name, debit_and_block_commit)

    with ThreadPoolExecutor(1) as thread, server.connect() as blocker:
        committing = thread.submit(commit)
        wait_until(lambda: server.execute(_WAITING))
        server.kill()
        replicated.cluster.restart(second)
        assert committing.exception(4 * SECONDS_MAX)

    assert not replicated.is_debited(account)
    assert not WAYS[way].is_stored(replicated, name)


@each_driver
def test_commit_is_atomic_when_its_connection_opened_during_an_outage(
    unreplicated: Bank, driver: str
) -> None:
    first, second = unreplicated.shards
    name, account = unreplicated.name_on(first), unreplicated.open_account(second)

    with closing(Service(unreplicated, driver)) as service:
        service.call(unreplicated.name_on(first), lambda db: None)
        if driver == "pymysql":
            service.engine.dispose()
        first.primary.mysql.kill()
        with suppress(Exception):
            service.call(name, partial(debit, account))
        unreplicated.cluster.restart(first)

        with pytest.raises(Exception, match="semi-sync"):
            service.call(name, partial(debit, account))

    assert not unreplicated.is_debited(account)


def test_routines_fail_on_vitess(unreplicated: Bank) -> None:
    """So the libraries for Go, Java and TypeScript commit nothing there, in any keyspace."""
    script, cluster = routines.script("mysql", "plain"), unreplicated.cluster
    with closing(Session(cluster.url("unreplicated"))) as session, pytest.raises(pymysql.Error):
        session.execute(script[script.index("DROP PROCEDURE") :])
    shard = unreplicated.shards[0]
    port = shard.primary.mysql.port
    with closing(Session(f"mysql://vitess@127.0.0.1:{port}/vt_unreplicated")) as session:
        session.install()

    for keyspace, message in (("unreplicated", "CALL is not supported"), (shard.target, "results")):
        for routine in (("require", "1"), ("enter", body("try")), ("publish", "paid", "1", "{}")):
            with (
                closing(Session(cluster.url(keyspace))) as session,
                pytest.raises(pymysql.Error, match=message),
            ):
                session.call(*routine)

"""On a sharded Vitess, a row of trypact is committed with the application's rows or not at all."""

from collections.abc import Iterator
from contextlib import closing, suppress

import pymysql
import pytest
from django.db import connections, transaction
from sqlalchemy import MetaData
from trypact._call import Ok, Refused
from trypact._statements import catalog
from trypact.errors import ParticipantError, Refuse
from trypact.fence import SqlAlchemyFence, fence_table
from trypact.fence import _routines as routines
from trypact.fence._rules import RUN_INDIVIDUALLY
from trypact.outbox import Outbox

from tests.support.calls import BatchCall, run_call
from tests.support.cleanup import CLOSED, clean_up
from tests.support.databases import execute
from tests.support.routines import Session, body
from tests.support.servers.vitess import Shard, VitessCluster
from tests.system.vitess.bank import (
    DRIVERS,
    EVENTS,
    SHARDED,
    WAYS,
    Account,
    Bank,
    Service,
)
from tests.system.vitess.keyspaces import on_server

pytestmark = [pytest.mark.mysql, pytest.mark.vitess, pytest.mark.soak, pytest.mark.timeout(900)]

# Django has no consumer, and no second connection on which `complete` could find the shard key.
CASES = [
    (way, driver)
    for way in WAYS
    for driver in DRIVERS
    if driver != "django" or way not in ("consumer", "complete")
]
each_case = pytest.mark.parametrize(("way", "driver"), CASES)
each_driver = pytest.mark.parametrize("driver", DRIVERS)
SEVERAL_SHARDS = "several shards of Vitess"
_WRITING = (
    "SELECT DISTINCT processlist_id FROM performance_schema.data_locks"
    " JOIN performance_schema.threads USING (thread_id) WHERE object_schema = database()"
)


@pytest.fixture(scope="module")
def bank() -> Iterator[Bank]:
    """A bank whose shards have the replicas with which Vitess allows its two-phase commit."""
    # The version does not reveal Vitess.
    cluster = VitessCluster(["--mysql-server-version=8.4.0"])
    try:
        bank = Bank(cluster)
        # While the cluster has only one shard, a connection may have any mode.
        with bank.engine(EVENTS).begin() as connection:
            Outbox().publish(connection, "opened", "bank")
        bank.add_shards(semi_sync=True)
        yield bank
    finally:
        cluster.remove()


def kill_before_commit(shard: Shard, monkeypatch: pytest.MonkeyPatch) -> None:
    """End a shard's writing sessions before PyMySQL's next COMMIT, as pt-kill could."""
    commit = pymysql.Connection.commit

    def kill_and_commit(connection: pymysql.Connection) -> None:
        monkeypatch.setattr(pymysql.Connection, "commit", commit)
        on_server(shard, *(f"KILL {session}" for (session,) in on_server(shard, _WRITING)))
        commit(connection)

    monkeypatch.setattr(pymysql.Connection, "commit", kill_and_commit)


@each_case
def test_commit_on_one_shard_stores_both_rows(bank: Bank, way: str, driver: str) -> None:
    name, key = bank.name_on(bank.shards[1]), bank.name_on(bank.shards[0])
    account = bank.open_account(WAYS[way].shard_in(bank))

    with closing(Service(bank, driver, key)) as service:
        WAYS[way].method(service, name, account.debit)

    assert WAYS[way].is_stored(bank, name)
    assert bank.cents(account) == 0


@each_case
@pytest.mark.parametrize("table", ["accounts", "cards"])
def test_write_on_a_second_shard_stores_nothing(
    bank: Bank, way: str, driver: str, table: str
) -> None:
    """Vitess itself lets the debit of a card pass, because a lookup precedes it."""
    name, account = bank.name_on(bank.shards[0]), bank.open_account(bank.shards[1], table)
    debited = []

    def debit(connection) -> None:
        debited.append(account)
        account.debit(connection)

    with closing(Service(bank, driver, name)) as service, pytest.raises(Exception):  # noqa: B017, PT011
        WAYS[way].method(service, name, debit)

    assert debited
    assert not WAYS[way].is_stored(bank, name)
    assert bank.cents(account) == 500


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("is_apart", [False, True])
def test_commit_is_not_torn_when_the_session_of_the_debit_is_killed(
    bank: Bank, way: str, is_apart: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With the two-phase commit, trypact's row would be stored without the debit."""
    name = bank.name_on(bank.shards[0])
    account = bank.open_account(bank.shards[1] if is_apart else WAYS[way].shard_in(bank))

    def debit_and_kill(connection) -> None:
        account.debit(connection)
        kill_before_commit(account.shard, monkeypatch)

    with closing(Service(bank, "pymysql", name)) as service, suppress(Exception):
        WAYS[way].method(service, name, debit_and_kill)

    assert not WAYS[way].is_stored(bank, name)
    assert bank.cents(account) == 500
    assert not on_server(account.shard, "SELECT * FROM _vt.redo_statement")


@each_driver
@pytest.mark.parametrize("reaction", ["raise", "ignore", "refuse"])
def test_handler_on_a_second_shard_fails_with_advice(
    bank: Bank, driver: str, reaction: str
) -> None:
    """It needs no option of the connection. A temporary error would be retried forever."""
    own, other = map(bank.open_account, bank.shards)

    def debit_both(connection) -> None:
        try:
            other.debit(connection)
        except Exception as error:
            if reaction != "ignore":
                raise error if reaction == "raise" else Refuse("no") from None
        own.debit(connection)

    with (
        closing(Service(bank, driver, own.id, {})) as service,
        pytest.raises(ParticipantError, match=SEVERAL_SHARDS),
    ):
        service.call(own.id, debit_both)

    assert not WAYS["call"].is_stored(bank, own.id)
    assert bank.cents(own) == bank.cents(other) == 500


@each_driver
@pytest.mark.parametrize("table", ["accounts", "cards"])
def test_statement_handler_runs_only_on_the_shard_of_its_key(
    bank: Bank, driver: str, table: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Otherwise each call would read the catalog from a random shard.
    monkeypatch.setattr(catalog, "AGE_MAX_S", 0)
    own, other = bank.open_account(bank.shards[0]), bank.open_account(bank.shards[1], table)

    with closing(Service(bank, driver, own.id)) as service:
        with pytest.raises(ParticipantError, match=SEVERAL_SHARDS):
            service.statement(own.id, other)
        service.statement(own.id, own)

    assert (bank.cents(own), bank.cents(other)) == (0, 500)


@each_driver
def test_unfit_value_needs_no_second_shard(bank: Bank, driver: str) -> None:
    """Other databases read the catalog again before such a failure, which would add a shard."""
    shard = bank.shards[1]
    with closing(Service(bank, driver, bank.name_on(shard))) as service:
        # The call is repeated, because a read would choose the other shard only by chance.
        for _ in range(5):
            answer = service.statement(bank.name_on(shard), Account("accounts", "x" * 33, shard))
            assert "does not fit" in answer.reason


@each_driver
def test_refusals_need_no_second_shard(bank: Bank, driver: str) -> None:
    """The fence would read the session's character sets and counters from another shard."""

    def refuse(*_):
        raise Refuse("余额不足")

    with closing(Service(bank, driver, bank.name_on(bank.shards[1]))) as service:
        first, *others = (service.call_of(bank.name_on(bank.shards[0])) for _ in range(5))
        calls = [BatchCall(call, None) for call in others]
        answer = run_call(service.fence, first, refuse)
        refused = service.run_batch(calls[:2], lambda new, _: [Refuse("no")] * len(new))
        accepted = service.run_batch(calls[2:], lambda new, _: [b""] * len(new))

    assert answer == Refused("余额不足")
    assert refused == [RUN_INDIVIDUALLY] * 2
    assert accepted == [Ok(), Ok()]


@pytest.mark.parametrize(
    ("way", "driver"), [c for c in CASES if c[0] in ("complete", "take", "publish")]
)
def test_transaction_of_the_application_needs_the_single_mode(
    bank: Bank, way: str, driver: str
) -> None:
    name = bank.name_on(bank.shards[0])

    with (
        closing(Service(bank, driver, name, {})) as service,
        pytest.raises(ValueError, match="SET transaction_mode = 'single'"),
    ):
        WAYS[way].method(service, name, lambda db: None)


@pytest.mark.parametrize(("way", "driver"), [("call", "django"), ("consumer", "pymysql")])
def test_other_transactions_of_a_connection_keep_their_mode(
    bank: Bank, way: str, driver: str
) -> None:
    accounts = list(map(bank.open_account, bank.shards))

    with closing(Service(bank, driver, accounts[0].id, {})) as service:
        if driver == "django":
            connections[service.alias].settings_dict["CONN_MAX_AGE"] = None
        WAYS[way].method(service, accounts[0].id, lambda db: None)
        service.in_transaction(*(account.debit for account in accounts))

    assert list(map(bank.cents, accounts)) == [0, 0]


def test_transaction_of_django_may_read_all_shards_after_a_rollback(bank: Bank) -> None:
    def publish_and_roll_back(db) -> None:
        service.outbox.publish(db, "paid", "first")
        service.outbox.publish(db, "paid", "second")
        transaction.set_rollback(True, using=db.alias)

    account = bank.open_account(bank.shards[0])
    with closing(Service(bank, "django", "")) as service:
        service.in_transaction(publish_and_roll_back)
        service.in_transaction(account.debit, lambda db: execute(db, "SELECT id FROM accounts"))

    assert bank.cents(account) == 0


def test_cleanup_deletes_no_row_when_its_marker_is_lost(
    bank: Bank, monkeypatch: pytest.MonkeyPatch
) -> None:
    fence = SqlAlchemyFence(bank.engine(), table=fence_table(MetaData(), "by_xid"))
    fence.create_tables()
    fence.identity()
    marker = "SELECT 1 FROM by_xid WHERE xid = ''"
    with_rows, with_marker = sorted(bank.shards, key=lambda shard: on_server(shard, marker))
    xid = bank.name_on(with_rows)
    with closing(Service(bank, "pymysql", "")) as service:
        run_call(fence, service.call_of(xid), lambda *_: b"")
    bank.sql(f"UPDATE by_xid SET updated_at = 1, not_after = 1 WHERE xid = '{xid}'")

    kill_before_commit(with_marker, monkeypatch)
    with pytest.raises(Exception, match="may or may not have been committed"):
        clean_up(fence, {xid: CLOSED}, participant="bank")

    assert bank.sql(f"SELECT 1 FROM by_xid WHERE xid = '{xid}'")


@each_driver
def test_commit_is_atomic_when_its_connection_opened_during_an_outage(
    bank: Bank, driver: str
) -> None:
    first, second = bank.shards
    name, account = bank.name_on(first), bank.open_account(second)

    with closing(Service(bank, driver, name, {})) as service:
        service.call(bank.name_on(first), lambda db: None)
        if driver == "pymysql":
            service.engine.dispose()
        first.primary.mysql.kill()
        with suppress(Exception):
            service.call(name, account.debit)
        bank.cluster.restart(first)

        with pytest.raises(ParticipantError, match=SEVERAL_SHARDS):
            service.call(name, account.debit)

    assert bank.cents(account) == 500


def test_routines_fail_on_vitess(bank: Bank) -> None:
    """So the libraries for Go, Java and TypeScript commit nothing there, in any keyspace."""
    script, cluster = routines.script("mysql", "plain"), bank.cluster
    with closing(Session(cluster.url(SHARDED))) as session, pytest.raises(pymysql.Error):
        session.execute(script[script.index("DROP PROCEDURE") :])
    shard = bank.shards[0]
    port = shard.primary.mysql.port
    with closing(Session(f"mysql://vitess@127.0.0.1:{port}/vt_{SHARDED}")) as session:
        session.install()

    for keyspace, message in ((SHARDED, "CALL is not supported"), (shard.target, "results")):
        for routine in (("require", "1"), ("enter", body("try")), ("publish", "paid", "1", "{}")):
            with (
                closing(Session(cluster.url(keyspace))) as session,
                pytest.raises(pymysql.Error, match=message),
            ):
                session.call(*routine)

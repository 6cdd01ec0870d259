"""A handler loses no update of an entity, and a correct handler keeps its result, with each ORM."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from decimal import Decimal
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
import trypact
from django.db import connections
from django.db.models import FETCH_PEERS
from sqlalchemy.orm import Session
from trypact._call import Ok
from trypact._database import stale_rows
from trypact._database.retries import RUNS_MAX
from trypact._database.row_reader import RowReader
from trypact._database.running_handler import running_transaction
from trypact._database.sql_text import locks_result
from trypact._enums import Operation
from trypact._participant.completion import _Pending
from trypact.fence._rules import RUN_INDIVIDUALLY
from trypact.inbox import Consumer, Inbox
from trypact.outbox import Message
from trypact.outbox._subscription import Delivery

from tests.sdk.fence.orms import ALL, STORES, Account, Bank, DjangoOrm, Opaque, Orm, SqlAlchemyOrm
from tests.sdk.fence.stock import open_store
from tests.support.calls import answer_many, answer_one, on_worker
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.long

SQLALCHEMY = [each for each in ALL if each[0] != "Django"]
POSTGRESQL = [(orm, stores[0]) for orm, stores in STORES.items()]
OWN_UPDATE = "UPDATE account SET cents = cents + 5 WHERE id = {}"

on = partial(pytest.mark.parametrize, ("orm_name", "name"))


@pytest.fixture
def bank(
    orm_name: str, name: str, request: pytest.FixtureRequest, tmp_path: Path
) -> Iterator[Bank]:
    store = open_store(name, request, tmp_path)
    yield Bank(store)
    store.close()


@pytest.fixture
def comparisons(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """The rows that trypact has locked itself."""
    rows: list[object] = []
    read = RowReader.read

    def record(reader: RowReader, locked: Any, *arguments: Any) -> Any:
        rows.extend(locked)
        return read(reader, locked, *arguments)

    monkeypatch.setattr(RowReader, "read", record)
    return rows


def debit(orm: Orm, account: Any) -> None:
    account.cents -= 1
    orm.save(account)


def unlocked(bank: Bank, orm: Orm) -> None:
    account = orm.get()
    bank.interfere()
    debit(orm, account)


# ---------------------------------------------------------------- concurrent changes


def locked_too_late(bank: Bank, orm: Orm) -> None:
    account = orm.get()
    bank.interfere()
    orm.get(lock=True)
    debit(orm, account)


def loaded_on_access(bank: Bank, orm: Orm) -> None:
    account = orm.get(only="rate")
    account.cents -= 1
    bank.interfere()
    orm.save(account)


def after_an_own_update(bank: Bank, orm: Orm) -> None:
    account = orm.get()
    bank.interfere()
    orm.sql(OWN_UPDATE.format(1))
    debit(orm, account)


def catching_everything(bank: Bank, orm: Orm) -> None:
    with suppress(Exception):
        unlocked(bank, orm)


def refusing_afterwards(bank: Bank, orm: Orm) -> None:
    account = orm.get()
    bank.interfere()
    debit(orm, account)
    if account.cents == 99:
        raise trypact.Refuse("stale")


def through_a_repository(bank: Bank, orm: Orm) -> None:
    cents = orm.get().cents
    bank.interfere()
    orm.save_values(1, cents=cents - 1)


def in_bulk(bank: Bank, orm: Orm) -> None:
    accounts = [orm.get(1), orm.get(2)]
    bank.interfere()
    for account in accounts:
        account.cents -= 1
    orm.save_all(accounts, "cents")


def with_a_second_load(bank: Bank, orm: Orm) -> None:
    cents = orm.get().cents
    bank.interfere()
    account = orm.get()
    account.cents = cents - 1
    orm.save(account)


@on(ALL)
def test_handler_runs_again_when_its_row_has_changed(bank: Bank) -> None:
    handlers = (
        *(unlocked, locked_too_late, loaded_on_access, after_an_own_update),
        *(catching_everything, refusing_afterwards, through_a_repository, in_bulk),
        with_a_second_load,
    )
    results = {}
    for handler in handlers:
        bank.commit("UPDATE account SET cents = 100")
        results[handler.__name__] = bank.run(partial(handler, bank)), bank.value(), bank.runs

    assert results == dict.fromkeys(results, (Ok(), 89, 2))


def upsert_in_bulk(orm: DjangoOrm, account: Any) -> None:
    is_mysql = connections[orm.alias].vendor == "mysql"
    options = {"update_fields": iter(["cents"]), "unique_fields": None if is_mysql else ["id"]}
    orm.accounts.bulk_create([account], update_conflicts=True, **options)


def values_of(account: Any) -> list[dict[str, int]]:
    return [{"id": 1, "cents": account.cents}]


DJANGO_SAVES = (
    lambda orm, account: orm.accounts.update_or_create(id=1, defaults={"cents": account.cents}),
    lambda orm, account: orm.save_all([orm.Account(id=1, cents=account.cents)], "cents"),
    upsert_in_bulk,
)
SQLALCHEMY_SAVES = (
    lambda orm, account: orm.session.bulk_save_objects(iter([account])),
    lambda orm, account: orm.session.bulk_update_mappings(Account, iter(values_of(account))),
    lambda orm, account: orm.session.execute(sa.update(Account), values_of(account)),
)


@on(ALL)
def test_upserts_and_bulk_saves_lose_no_update(bank: Bank, orm_name: str) -> None:
    def handler(save: Callable[[Any, Any], object], change: str, orm: Orm) -> None:
        account = orm.get()
        bank.interfere(change)
        if isinstance(orm, SqlAlchemyOrm):
            # Otherwise a flush would compare the row.
            orm.session.expunge(account)
        account.cents -= 1
        save(orm, account)

    results = []
    for save in DJANGO_SAVES if orm_name == "Django" else SQLALCHEMY_SAVES:
        for change in ("UPDATE account SET cents = 90", "SELECT 1"):
            bank.commit("UPDATE account SET cents = 100")
            results.append((bank.run(partial(handler, save, change)), bank.value(), bank.runs))

    assert results == [(Ok(), 89, 2), (Ok(), 99, 1)] * 3


@on(SQLALCHEMY[:1])
def test_update_of_a_table_with_several_parameters_is_left_alone(bank: Bank) -> None:
    def handler(orm: SqlAlchemyOrm) -> None:
        table = Account.__table__
        statement = sa.update(table).where(table.c.id == sa.bindparam("key"))
        orm.session.execute(statement, [{"key": key, "cents": 7} for key in (1, 2)])

    assert (bank.run(handler), bank.value()) == (Ok(), 7)


@on(ALL)
def test_changes_of_documents_and_inherited_tables_are_not_lost(bank: Bank) -> None:
    def tag(orm: Orm) -> None:
        account = orm.get()
        account.extra["tags"].append("own")
        bank.interfere("""UPDATE account SET extra = '{"tags": ["other"]}'""")
        orm.save(account, "extra")

    def reward(orm: Orm) -> None:
        savings = orm.get(2, orm.Savings)
        bank.interfere("UPDATE savings SET bonus = bonus + 10")
        savings.bonus += 1
        orm.save(savings)

    assert bank.run(tag) == bank.run(reward) == Ok()
    assert '"other", "own"' in str(bank.value("SELECT CONCAT(extra, '') FROM account WHERE id = 1"))
    assert bank.value("SELECT bonus FROM savings") == 111


@on(ALL)
@pytest.mark.filterwarnings("ignore:DELETE statement on table")
@pytest.mark.parametrize(
    ("other", "paid"), [("UPDATE account SET cents = 90", [90]), ("DELETE FROM account", [])]
)
def test_deleted_entity_is_paid_out_once(bank: Bank, other: str, paid: list[int]) -> None:
    payouts = []

    def close(orm: Orm) -> None:
        payouts.clear()
        if account := orm.get():
            bank.interfere(f"{other} WHERE id = 1")
            payouts.append(account.cents)
            orm.delete(account)

    assert (bank.run(close), payouts, bank.value()) == (Ok(), paid, None)


@on([each for each in POSTGRESQL if each[1] != "asyncpg"])
def test_repository_that_has_the_key_as_a_text_loses_no_update(bank: Bank) -> None:
    def handler(orm: Orm) -> None:
        cents = orm.get().cents
        bank.interfere()
        orm.save_values("1", cents=cents - 1)

    assert (bank.run(handler), bank.value()) == (Ok(), 89)


@on(POSTGRESQL)
def test_repository_loses_no_update_after_a_scan_of_another_table(
    bank: Bank, monkeypatch: pytest.MonkeyPatch
) -> None:
    def handler(orm: Orm) -> None:
        orm.get(2, orm.Savings)
        through_a_repository(bank, orm)

    monkeypatch.setattr(stale_rows, "_REMEMBERED_MAX", 1)

    assert (bank.run(handler), bank.value()) == (Ok(), 89)


@on(POSTGRESQL)
def test_second_load_is_stale_although_the_row_has_its_first_values_again(bank: Bank) -> None:
    def handler(orm: Orm) -> None:
        orm.get()
        bank.interfere()
        account = orm.get()
        bank.interfere("UPDATE account SET cents = 100")
        debit(orm, account)

    assert (bank.run(handler), bank.value()) == (Ok(), 99)


@on(POSTGRESQL)
def test_lock_of_a_rolled_back_savepoint_is_not_trusted(bank: Bank) -> None:
    def handler(orm: Orm) -> None:
        with suppress(KeyError), orm.savepoint():
            account = orm.get(lock=True)
            raise KeyError
        bank.interfere()
        debit(orm, account)

    assert (bank.run(handler), bank.value()) == (Ok(), 89)


@on(ALL)
def test_handler_loses_no_update_after_an_earlier_read(bank: Bank) -> None:
    """On MySQL, the earlier read begins the snapshot, which a later lock does not refresh."""

    def handler(orm: Orm) -> None:
        orm.get(2)
        if bank.runs <= 2:
            bank.commit("UPDATE account SET cents = cents - 10 WHERE id = 1")
        orm.get(lock=True, only="rate")
        debit(orm, orm.get())

    assert bank.run(handler) == Ok()
    assert bank.value() == 99 - 10 * min(bank.runs, 2)


@on([each for each in ALL if each not in SQLALCHEMY])
def test_field_that_django_fetches_for_all_peers_is_compared(bank: Bank) -> None:
    def handler(orm: DjangoOrm) -> None:
        account, _peer = orm.accounts.fetch_mode(FETCH_PEERS).only("rate").order_by("id")[:2]
        account.cents -= 1
        bank.interfere()
        orm.save(account)

    assert (bank.run(handler), bank.value()) == (Ok(), 89)


@on(ALL)
def test_result_that_is_read_late_is_not_taken_for_locked(bank: Bank) -> None:
    def handler(orm: Orm) -> None:
        if isinstance(orm, DjangoOrm):
            accounts = orm.accounts.order_by("-id").iterator()
            next(accounts)
        else:
            accounts = iter(orm.session.scalars(sa.select(Account).where(Account.id == 1)))
        bank.interfere()
        orm.get(2, lock=True)
        debit(orm, next(accounts))

    assert (bank.run(handler), bank.value()) == (Ok(), 89)


@pytest.mark.one_case
@on(ALL)
@pytest.mark.parametrize("lock", ["no lock", "early unlock", "another row after the load"])
def test_hot_row_needs_at_most_two_runs_for_each_call(bank: Bank, lock: str) -> None:
    mutex, runs = threading.Lock(), []

    def handler(call: Any, orm: Orm) -> None:
        runs.append(call.xid)
        with mutex if lock == "early unlock" else nullcontext():
            account = orm.get()
            if lock == "another row after the load":
                orm.sql(OWN_UPDATE.format(2))
            debit(orm, account)

    participant = bank.participant(bank.handler(handler))
    with ThreadPoolExecutor(8) as threads:
        calls = [bank.new_call() for _ in range(24)]
        answers = list(threads.map(partial(answer_one, participant), calls, timeout=SECONDS_MAX))

    assert (answers, bank.value()) == ([Ok()] * 24, 76)
    assert max(map(runs.count, runs)) <= 2


@on(ALL)
def test_call_is_postponed_when_each_run_finds_another_stale_row(bank: Bank) -> None:
    def handler(orm: Orm) -> None:
        account = orm.get(10 + bank.runs)
        bank.commit(OWN_UPDATE.format(account.id))
        debit(orm, account)

    for run in range(1, RUNS_MAX + 1):
        bank.commit(f"INSERT INTO account (id, cents) VALUES ({10 + run}, 0)")

    with pytest.raises(trypact.RetryLater):
        bank.run(handler)
    assert bank.value("SELECT SUM(cents) FROM account WHERE id > 10") == 5 * RUNS_MAX


# ---------------------------------------------------------------- other kinds of handlers


@on(ALL)
def test_calls_of_a_stale_batch_run_individually(bank: Bank) -> None:
    def handler(calls: Any, orm: Orm) -> None:
        account = orm.get()
        bank.interfere()
        account.cents -= len(calls)
        orm.save(account)

    participant = bank.participant(trypact.batch_handler(bank.handler(handler)))
    calls = [bank.new_call(), bank.new_call()]

    assert answer_many(participant, calls) == [RUN_INDIVIDUALLY] * 2
    assert [answer_one(participant, call) for call in calls] == [Ok()] * 2
    assert bank.value() == 88


@on(ALL)
def test_effect_of_a_completer_runs_again(bank: Bank) -> None:
    handler = bank.handler(lambda call, orm: unlocked(bank, orm))
    effect: Any = partial(handler, None)
    assert bank.run(lambda orm: trypact.PENDING) != Ok()
    bank.runs = 0

    pending = _Pending("x0", "b", Operation.DELIVER, run_number=None)
    on_worker(bank.fence, pending.commit, bank.fence, effect, None)

    assert (bank.value(), bank.runs) == (89, 2)


@on(POSTGRESQL[:1])
def test_entity_that_a_stale_run_has_inserted_is_not_dropped_silently(bank: Bank) -> None:
    created_by_the_caller = Account(id=3, cents=0)

    def effect(connection: sa.Connection) -> None:
        bank.runs += 1
        with Session(connection) as session:
            session.add(created_by_the_caller)
            unlocked(bank, SqlAlchemyOrm(session))
            session.commit()

    bank.run(lambda orm: trypact.PENDING)
    bank.runs = 0
    pending = _Pending("x0", "b", Operation.DELIVER, run_number=None)

    with pytest.raises(trypact.errors.ParticipantError, match="earlier write was rolled back"):
        pending.commit(bank.fence, effect, None)
    assert bank.value() == 90


@on(SQLALCHEMY)
def test_handler_of_a_consumer_runs_again(bank: Bank) -> None:
    inbox = Inbox("bank")
    with bank.store.observer.begin() as connection:
        inbox.create_tables(connection)
    engine = getattr(bank.store, "async_engine", bank.store.observer)
    consumer = Consumer(engine, inbox, bank.handler(lambda message, orm: unlocked(bank, orm)))

    assert asyncio.run(consumer.handle(Delivery(Message("paid"), redelivered=False, on_ack=None)))
    assert (bank.value(), bank.runs) == (89, 2)


# ---------------------------------------------------------------- correct handlers


def locked(orm: Orm) -> None:
    debit(orm, orm.get(lock=True))


def refreshed_with_a_lock(orm: Orm) -> None:
    account = orm.get()
    orm.refresh(account, lock=True)
    debit(orm, account)


def computed(orm: Orm) -> None:
    account = orm.get()
    account.cents = orm.column("cents") - 1
    orm.save(account, "cents")


def loaded_after_the_lock(orm: Orm) -> None:
    orm.get(lock=True)
    debit(orm, orm.get())


@on(ALL)
def test_locked_or_computed_values_are_not_compared(bank: Bank, comparisons: list[object]) -> None:
    handlers: list[Callable[[Orm], None]] = [locked, refreshed_with_a_lock, computed]
    if bank.store.observer.dialect.name == "postgresql":
        handlers.append(loaded_after_the_lock)

    assert [bank.run(handler) for handler in handlers] == [Ok()] * len(handlers)
    assert (bank.value(), comparisons) == (100 - len(handlers), [])


@on(ALL)
def test_repository_that_saves_a_row_twice_causes_no_second_run(bank: Bank) -> None:
    def handler(orm: Orm) -> None:
        for _ in range(2):
            orm.save_values(1, cents=orm.get().cents - 1)

    assert (bank.run(handler), bank.runs, bank.value()) == (Ok(), 1, 98)


@on(ALL)
def test_values_that_the_database_rounds_cause_no_second_run(bank: Bank) -> None:
    def handler(orm: Orm) -> None:
        for account in (orm.get(), orm.create(10 + bank.value(), cents=5)):
            for number in range(3):
                account.rate, account.score = Decimal("1.005") + number, 1 / (3 + number)
                account.extra = {"z": number, "a": (0.1, None)}
                debit(orm, account)
                if number:
                    orm.refresh(account)

    assert [(bank.run(handler), bank.runs) for _ in range(2)] == [(Ok(), 1)] * 2
    assert bank.value() == 94


@on(POSTGRESQL)
def test_nan_causes_no_second_run(bank: Bank) -> None:
    bank.commit("UPDATE account SET score = 'NaN'")

    assert (bank.run(lambda orm: debit(orm, orm.get())), bank.runs) == (Ok(), 1)


@on(ALL)
def test_value_that_cannot_be_copied_is_compared_as_its_column(bank: Bank) -> None:
    def handler(orm: Orm) -> None:
        account = orm.get(1, orm.OpaqueAccount)
        bank.interfere("UPDATE account SET score = 7")
        account.score = Opaque(account.score.number + 1)
        orm.save(account)

    bank.commit("UPDATE account SET score = 0")
    assert (bank.run(handler), bank.runs) == (Ok(), 2)
    assert bank.value("SELECT score FROM account WHERE id = 1") == 8
    assert (bank.run(lambda orm: debit(orm, orm.get(1, orm.OpaqueAccount))), bank.runs) == (Ok(), 1)


@on(ALL)
def test_value_that_differs_in_each_read_does_not_repeat_a_handler_for_ever(
    bank: Bank, monkeypatch: pytest.MonkeyPatch
) -> None:
    def handler(orm: Orm) -> None:
        orm.sql(f"INSERT INTO account (id, cents, score) VALUES ({10 + bank.runs}, 50, 0)")
        debit(orm, orm.get(10 + bank.runs, orm.OpaqueAccount))

    reads = count()
    monkeypatch.setattr(Opaque, "stored", lambda _: next(reads))

    assert (bank.run(handler), bank.runs) == (Ok(), 2)
    assert bank.value("SELECT SUM(cents) FROM account WHERE id >= 10") == 49


@on(ALL)
def test_own_change_of_a_loaded_row_costs_one_more_run(bank: Bank) -> None:
    keys = count(10)

    def update_and_save(orm: Orm, key: int = 1) -> None:
        account = orm.get(key)
        orm.sql(OWN_UPDATE.format(key))
        debit(orm, account)

    def insert_first(orm: Orm) -> None:
        orm.sql(f"INSERT INTO account (id, cents) VALUES ({(key := next(keys))}, 50)")
        update_and_save(orm, key)

    assert (bank.run(update_and_save), bank.runs, bank.value()) == (Ok(), 2, 99)
    assert (bank.run(insert_first), bank.runs) == (Ok(), 2)
    assert bank.value("SELECT SUM(cents) FROM account WHERE id >= 10") == 49


@on(ALL)
def test_own_change_of_another_row_in_each_run_costs_two_more_runs(bank: Bank) -> None:
    def take_any_account(orm: Orm) -> None:
        account = orm.get(10 + bank.runs)
        orm.sql(OWN_UPDATE.format(account.id))
        account.score = 1
        orm.save(account, "score")

    for run in range(1, RUNS_MAX + 1):
        bank.commit(f"INSERT INTO account (id, cents) VALUES ({10 + run}, 0)")

    assert (bank.run(take_any_account), bank.runs) == (Ok(), 3)
    assert bank.value("SELECT SUM(cents) FROM account WHERE id > 10") == 5


@on(ALL)
def test_change_that_the_guard_does_not_see_costs_at_most_two_more_runs(bank: Bank) -> None:
    def handler(orm: Orm) -> None:
        account = orm.get()
        running_transaction().send(OWN_UPDATE.format(1))
        debit(orm, account)

    assert (bank.run(handler), bank.value()) == (Ok(), 99)
    assert bank.runs <= 3


@on(ALL)
def test_entity_from_a_cache_is_not_compared(bank: Bank) -> None:
    cache = []
    bank.run(lambda orm: cache.append(orm.get()))
    bank.commit("UPDATE account SET cents = 90")

    def handler(orm: Orm) -> None:
        account = cache[0]
        account.score = 2
        orm.save(account, "score")

    assert (bank.run(handler), bank.runs, bank.value()) == (Ok(), 1, 90)


@on(SQLALCHEMY)
def test_update_that_the_session_applies_causes_no_second_run(bank: Bank) -> None:
    def handler(orm: SqlAlchemyOrm) -> None:
        account = orm.get()
        orm.session.execute(sa.update(Account).values(cents=Account.cents - 10))
        debit(orm, account)

    assert (bank.run(handler), bank.runs, bank.value()) == (Ok(), 1, 89)


@on(POSTGRESQL)
def test_view_that_cannot_be_locked_is_compared_without_a_lock(bank: Bank) -> None:
    bank.commit(
        "CREATE VIEW shown AS SELECT id, cents FROM account LEFT JOIN savings USING (id)"
        " GROUP BY id;"
        "CREATE RULE put AS ON UPDATE TO shown DO INSTEAD"
        " UPDATE account SET cents = NEW.cents WHERE id = OLD.id"
    )

    def handler(orm: Orm) -> None:
        shown = orm.get(1, orm.Shown)
        bank.interfere()
        debit(orm, shown)

    assert (bank.run(handler), bank.value()) == (Ok(), 89)


@pytest.mark.parametrize(
    ("query", "is_locked"),
    [
        ("SELECT a.x FROM a WHERE a.id = 1 FOR UPDATE", True),
        ('SELECT "a"."x" FROM "a" LIMIT 21 FOR NO KEY UPDATE SKIP LOCKED', True),
        ("SELECT `a`.`x` FROM `a` LOCK IN SHARE MODE", True),
        ('SELECT "a"."x" FROM "a" JOIN "b" ON ("a"."b" = "b"."id") FOR UPDATE OF "a" NOWAIT', True),
        ("SELECT a.x FROM a", False),
        ("SELECT a.x FROM a FOR KEY SHARE", False),
        ("SELECT ab.x FROM ab FOR UPDATE", False),
        ("SELECT a.x FROM a JOIN b ON a.b = b.id FOR UPDATE OF b", False),
        ("SELECT a_1.x FROM a JOIN a AS a_1 ON a.parent = a_1.id FOR UPDATE OF a", False),
        ("SELECT a.x FROM (SELECT b.id FROM b FOR UPDATE) AS c JOIN a ON a.b = c.id", False),
        ("SELECT c.x FROM (SELECT a.x FROM a) AS c FOR UPDATE", False),
    ],
)
def test_query_locks_its_result(query: str, is_locked: bool) -> None:
    assert locks_result(query, ("a",)) is is_locked

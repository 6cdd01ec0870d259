"""`publish` in Python and in SQL, and `add` with a key, on each database and kind of connection."""

import json
import random
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, suppress
from itertools import count

import pytest
from sqlalchemy import MetaData, event, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.schema import CreateIndex, CreateTable
from trypact._database.queries import Query
from trypact.errors import InvalidRequest, LimitExceeded, PayloadError
from trypact.outbox import Message, Outbox, outbox_table

from tests.sdk.fence.stock import server_of
from tests.sdk.outbox.publishers import OUTBOX, Database
from tests.support.routines import SERVERS, DatabaseError, Session, installed, wait_until_blocked

pytestmark = pytest.mark.long

on_servers = pytest.mark.parametrize("shared", SERVERS, indirect=True)
on_mysql = pytest.mark.parametrize("shared", ["mariadb", "mysql"], indirect=True)


class Rollback(Exception):
    pass


@pytest.fixture(scope="module", params=["sqlite", *SERVERS])
def shared(request, tmp_path_factory):
    if request.param == "sqlite":
        database = Database(f"sqlite:///{tmp_path_factory.mktemp('events')}/shop.db")
        with database.engine.begin() as connection:
            OUTBOX.create_tables(connection)
        yield from with_orders(database)
    else:
        with installed(request.getfixturevalue(f"{server_of(request.param)}_server")) as url:
            yield from with_orders(Database(url))


def with_orders(database):
    database.execute("CREATE TABLE orders (id integer PRIMARY KEY, history text)")
    yield database
    database.engine.dispose()


@pytest.fixture
def database(shared):
    """A database without events, whose three orders have an empty history."""
    for table in ("trypact_outbox", "orders", *["trypact_outbox_keys"] * is_mysql(shared)):
        shared.execute(f"DELETE FROM {table}")
    shared.execute("INSERT INTO orders VALUES (0, ''), (1, ''), (2, '')")
    return shared


def is_mysql(database):
    return database.dialect == "mysql"


def purge(database, older_than):
    with database.engine.begin() as connection:
        OUTBOX.purge(connection, older_than)


def test_event_is_part_of_its_transaction_and_savepoint(database):
    for kind in database.kinds:
        with suppress(Rollback), database.begin(kind) as publisher:
            publisher.publish("order.paid", kind, "rolled back")
            raise Rollback
        with database.begin(kind) as publisher:
            publisher.execute("UPDATE orders SET history = ''")
            publisher.execute("SAVEPOINT before_event")
            publisher.publish("order.paid", kind, "undone")
            publisher.execute("ROLLBACK TO SAVEPOINT before_event")
            id_ = publisher.publish("order.paid", kind, {"cents": 5})
        columns = "id, topic, tag, group_name, state, attempts, claim_id, due_at"
        rows = database.execute(f"SELECT {columns} FROM trypact_outbox ORDER BY seq")

        assert rows[-1] == (id_, "order.paid", "", "", "NEW", 0, "", 0)
        assert id_.startswith("event ")
    assert database.events() == [(kind, {"cents": 5}) for kind in database.kinds]


@on_servers
def test_key_blocks_only_its_own_writers_of_each_kind(database):
    def write(kind, key):
        with database.begin(kind) as publisher:
            publisher.publish("order.paid", key, "second")

    kinds = database.kinds
    with ThreadPoolExecutor() as pool, closing(Session(database.url, autocommit=True)) as observer:
        for first, second in zip(kinds, [*kinds[1:], kinds[0]], strict=True):
            key = f"茶😀 {first}"
            with database.begin(first) as publisher:
                # The rollback releases the lock, so the next event must take it again.
                publisher.execute("SAVEPOINT before_event")
                publisher.publish("order.paid", key, "undone")
                publisher.execute("ROLLBACK TO SAVEPOINT before_event")
                publisher.publish("order.paid", key, "first")
                waiting = pool.submit(write, second, key)
                wait_until_blocked(observer, waiting)
                publisher.publish("order.shipped", key, "first")
            waiting.result()
            with database.begin(first) as publisher:
                publisher.publish("order.paid", key, "third")
                pool.submit(write, second, key.upper()).result()

            payloads = [payload for found, payload in database.events() if found == key]
            assert payloads == ["first", "first", "second", "third"]


def run_writers(database, writes, *, rolls_back, meanwhile):
    """Publish or add a number, and then append it to the history of the key's order."""

    def write(number):
        choice = random.Random(number)
        order = choice.randrange(3)
        append = (
            f"CONCAT(history, ' {number}')" if is_mysql(database) else f"history || ' {number}'"
        )
        with suppress(Rollback), database.begin(choice.choice(database.kinds)) as publisher:
            if publisher.add and number % 3 == 0:
                publisher.add(Message("order.changed", number, key=str(order)))
            else:
                publisher.publish("order.changed", str(order), number)
            publisher.execute(f"UPDATE orders SET history = {append} WHERE id = {order}")
            if rolls_back(number):
                raise Rollback

    with ThreadPoolExecutor(2 if database.dialect == "sqlite" else 12) as pool:
        writers = [pool.submit(write, number) for number in range(writes)]
        while wait(writers, timeout=0.01).not_done:
            meanwhile()
    errors = [error for each in writers if (error := each.exception())]
    events = database.events()
    for order, history in database.execute("SELECT id, history FROM orders"):
        numbers = [number for key, number in events if key == str(order)]
        assert numbers == [int(number) for number in history.split()]
    return errors


@pytest.mark.long
def test_events_and_messages_of_a_key_have_the_order_of_their_commits(database):
    for order in range(3):
        with database.begin("connection") as publisher:
            publisher.publish("order.created", str(order), None)
    database.execute("DELETE FROM trypact_outbox")
    writes = 40 if database.dialect == "sqlite" else 400

    errors = run_writers(
        database, writes, rolls_back=lambda n: n % 5 == 0, meanwhile=lambda: purge(database, 3600)
    )

    assert errors == []
    assert len(database.events()) == writes * 4 // 5


@on_mysql
def test_purge_of_busy_keys_keeps_their_order(database):
    errors = run_writers(
        database, 100, rolls_back=lambda n: False, meanwhile=lambda: purge(database, 0)
    )

    assert errors == []


@on_mysql
def test_rollback_of_a_new_key_aborts_no_writer_that_has_locked_its_row_first(database):
    def write(number):
        with suppress(Rollback), database.begin("connection") as publisher:
            publisher.execute(f"UPDATE orders SET history = '{number}' WHERE id = {number % 3}")
            publisher.publish("order.paid", f"{number % 3}/{number // 24}", number)
            if number % 24 < 12:
                raise Rollback

    with ThreadPoolExecutor(12) as pool:
        list(pool.map(write, range(96)))

    assert len(database.events()) == 48


@on_mysql
def test_purge_deletes_idle_keys_and_skips_locked_ones(database):
    with database.begin("routine") as publisher:
        for key in ("idle", "locked", "used again", "used again in Python"):
            publisher.publish("order.paid", key, None)
    database.execute("UPDATE trypact_outbox_keys SET updated_at = updated_at - 7200000000")
    for kind, key in (("routine", "used again"), ("connection", "used again in Python")):
        with database.begin(kind) as publisher:
            publisher.publish("order.paid", key, None)

    with database.begin("routine") as publisher:
        publisher.publish("order.paid", "locked", None)
        purge(database, 3600)

    keys = database.execute("SELECT message_key FROM trypact_outbox_keys ORDER BY 1")
    assert keys == [("locked",), ("used again",), ("used again in Python",)]


@on_servers
@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"])
def test_writer_with_an_old_snapshot_waits_for_its_key_and_commits(database, level):
    def write(session, kind):
        with session.transaction():
            if kind == "routine":
                session.call("publish", "order.paid", "17", '"second"')
            else:
                OUTBOX.publish(session.connection, "order.paid", "17", "second")

    with ThreadPoolExecutor() as pool, closing(Session(database.url, autocommit=True)) as observer:
        for kind in {"routine", "psycopg"} & set(database.kinds):
            with closing(Session(database.url)) as late:
                with database.begin("routine") as publisher:
                    for execute in (late.execute, publisher.execute):
                        execute(f"SET TRANSACTION ISOLATION LEVEL {level}")
                        execute("SELECT * FROM orders")
                    publisher.publish("order.paid", "17", "first")
                    waiting = pool.submit(write, late, kind)
                    wait_until_blocked(observer, waiting)
                waiting.result()

            assert database.events()[-2:] == [("17", "first"), ("17", "second")]


def rewind_counter(database, first_seq):
    """Renumber the rows from `first_seq`, and leave the counter behind as a replication does."""
    database.execute(f"UPDATE trypact_outbox SET seq = seq + {10**15}")
    ((lowest,),) = database.execute("SELECT min(seq) FROM trypact_outbox")
    database.execute(f"UPDATE trypact_outbox SET seq = seq - {lowest - first_seq}")
    if database.dialect == "postgresql":
        database.execute("SELECT setval('trypact_outbox_seq_seq', 1, false)")
    elif is_mysql(database):
        database.execute("ALTER TABLE trypact_outbox AUTO_INCREMENT = 1")


@pytest.mark.parametrize("first_seq", [1, 10**12])
def test_writers_keep_the_order_when_the_counter_is_behind_the_rows(database, first_seq):
    numbers = count()

    def write(kind, how):
        with database.begin(kind) as publisher:
            if how == "publish" or not publisher.add:
                publisher.publish("order.paid", "17", next(numbers))
            else:
                publisher.add(Message("order.paid", next(numbers), key=how))

    write("connection", "publish")
    for kind in database.kinds:
        for how in ("publish", "17", ""):
            rewind_counter(database, first_seq)
            write(kind, how)
    for key in ("17", ""):
        rewind_counter(database, first_seq)
        with database.engine.begin() as connection:
            OUTBOX.add_many(connection, [Message("a", next(numbers), key=key) for _ in range(2)])

    events = database.events()
    with_key = [number for key, number in events if key]
    assert with_key == sorted(with_key)
    assert sorted(number for _, number in events) == list(range(next(numbers)))


@pytest.fixture
def unshared(postgres_server):
    """A new database. In a shared one, idle sessions change the count of live rows at any time."""
    with installed(postgres_server) as url:
        yield from with_orders(Database(url))


@pytest.mark.parametrize("kind", ["routine", "connection"])
@pytest.mark.parametrize("setting", ["ROLE pg_monitor", "TRANSACTION ISOLATION LEVEL SERIALIZABLE"])
def test_restricted_writer_keeps_the_order_when_the_sequence_is_behind(unshared, kind, setting):
    unshared.execute("GRANT SELECT, INSERT, DELETE ON trypact_outbox TO pg_monitor")
    unshared.execute("GRANT USAGE ON trypact_outbox_seq_seq TO pg_monitor")
    unshared.execute(
        "SELECT trypact_publish('a', '17', n::text), pg_stat_force_next_flush()"
        " FROM generate_series(1, 2) n"
    )
    rewind_counter(unshared, 5_000)

    with unshared.begin(kind) as publisher:
        publisher.execute(f"SET LOCAL {setting}")
        publisher.publish("a", "17", 3)

    assert [number for _, number in unshared.events()] == [1, 2, 3]


def test_add_many_fails_if_it_cannot_advance_the_sequence_past_a_collision(unshared, monkeypatch):
    monkeypatch.setattr(OUTBOX._sequence, "advance", Query(text("SELECT 1"), {}))
    unshared.execute("SELECT trypact_publish('a', '17', '1') FROM generate_series(1, 9)")
    rewind_counter(unshared, 1)

    with pytest.raises(IntegrityError), unshared.engine.begin() as connection:
        OUTBOX.add_many(connection, [Message("a"), Message("a")])


@pytest.mark.parametrize("shared", ["postgresql"], indirect=True)
def test_concurrent_writers_keep_the_order_when_the_sequence_is_behind(database):
    database.execute(
        "SELECT trypact_publish('a', (n %% 3)::text, '-1') FROM generate_series(1, 9) n"
    )
    database.execute("UPDATE orders SET history = '-1 -1 -1'")
    rewind_counter(database, 10**12)

    assert run_writers(database, 40, rolls_back=lambda n: n % 5 == 0, meanwhile=lambda: None) == []


def nested(levels):
    return b"[" * levels + b"]" * levels


VALID = [
    ("a", "k", None),
    ("a_1." * 31 + "last", "茶" * 42 + "ab", b'"' + b"x" * (256 * 1024 - 2) + b'"'),
    ("a", "a \xa0\u200b'\"\\,%s😀¡\u2027", nested(65)),
    ("a", "\u200b", b'["\\ud83d", "\\u0000", 1e999, "\\"[[", "\\\\"]'),
    ("a", "k", b'{"a": [-0.50E+10, 0, true, null, {}], "1. -]": "\\ud83d #@%\\/\xc3\xa9"}'),
    ("a", "k", json.dumps([{"sku": "[" * 70, "n": [1]}] * 2000).encode()),
]
INVALID = {
    "topic": [
        (topic, "k", None)
        for topic in ("", None, "a" * 129, "Order", "a.", "a..b", "a.1", "a-b", "a\n", "ä", "a ")
    ],
    "key": [
        ("a", key, None)
        for key in (
            *("", None, "茶" * 43, "a" * 129, " a", "a ", "\xa0a", "a\u3000", "a\u2003"),
            *("a\nb", "a\x1fb", "a\x7fb", "a\x85b", "a\x9fb", "a\u2028b"),
        )
    ],
    "payload|json": [
        ("a", "k", payload)
        for payload in (
            *(b'"' + b"x" * (256 * 1024 - 1) + b'"', nested(66), b"{", b"NaN", b"a", b"1 2"),
            b"[" + b"[1]," * 40 + b"x]",
            *(
                b"[01]",
                b"[1.]",
                b"[-]",
                b"[1e]",
                b'"C:\\x"',
                b'"\\u12"',
                b"[" * 40 + b"x" + b"]" * 40,
            ),
            *(b'{"a":NaN,"a":1}', b'{"a":' + nested(65) + b',"a":1}'),
        )
    ],
}


@pytest.mark.parametrize("kind", ["connection", "routine"])
def test_event_is_checked_at_each_limit(database, kind):
    kind = kind if kind in database.kinds else "session"
    errors = DatabaseError if kind == "routine" else (InvalidRequest, LimitExceeded, PayloadError)
    for field, events in INVALID.items():
        for invalid in events:
            with pytest.raises(errors, match=field), database.begin(kind) as publisher:
                publisher.publish(*invalid)
    with database.begin(kind) as publisher:
        for valid in VALID:
            publisher.publish(*valid)

    rows = database.execute("SELECT topic, message_key, payload FROM trypact_outbox ORDER BY seq")
    assert [(topic, key, bytes(payload) or None) for topic, key, payload in rows] == VALID


@on_mysql
def test_routine_rejects_bytes_that_the_relay_could_not_read(database):
    for key, payload in ((b"k\xed\xa0\xbd", b"1"), (b"k", b"1\0x")):
        texts = (f"CONVERT(x'{each.hex()}' USING utf8mb4)" for each in (key, payload))
        with pytest.raises(DatabaseError, match="trypact: "), database.begin("routine") as routine:
            routine.execute(f"CALL trypact_publish('a', {', '.join(texts)})")


def test_publish_rejects_autocommit(database):
    with database.engine.connect() as connection, pytest.raises(InvalidRequest, match="begin a"):
        OUTBOX.publish(connection.execution_options(isolation_level="AUTOCOMMIT"), "a", "k")
    if is_mysql(database):
        with (
            closing(Session(database.url, autocommit=True)) as session,
            pytest.raises(DatabaseError, match="no transaction is open"),
        ):
            session.call("publish", "a", "k", None)

    assert database.events() == []


@on_servers
def test_transactions_with_many_keys_do_not_deadlock_in_add_many(database):
    def write(seed):
        keys = random.Random(seed).sample(range(2000), 2000)
        with database.engine.begin() as connection:
            OUTBOX.add_many(connection, [Message("a", seed, key=str(key)) for key in keys])

    with ThreadPoolExecutor() as pool:
        list(pool.map(write, range(3)))

    seeds = [seed for _, seed in database.events()]
    assert seeds == sorted(seeds, key=seeds.index)
    assert len(seeds) == 6000


@pytest.mark.parametrize("shared", ["postgresql"], indirect=True)
def test_serializable_writers_of_different_keys_do_not_conflict(database):
    with closing(Session(database.url, autocommit=True)) as session:
        session.execute("VACUUM ANALYZE trypact_outbox")
    for kind in ("routine", "psycopg", "async connection"):
        with database.begin(kind) as first, database.begin(kind) as second:
            for publisher in (first, second):
                publisher.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
            for key, publisher in enumerate((first, second) * 2):
                publisher.publish("order.paid", str(key), None)
            first.execute("SELECT 1 / current_setting('enable_seqscan')::boolean::integer")

    assert len(database.events()) == 12


@pytest.mark.soak
@pytest.mark.parametrize("shared", ["postgresql"], indirect=True)
def test_transaction_locks_more_keys_than_shared_memory_holds(database):
    database.execute("SELECT trypact_publish('a', n::text, NULL) FROM generate_series(1, 15000) n")

    assert database.execute("SELECT count(*) FROM trypact_outbox") == [(15000,)]


@pytest.mark.parametrize("shared", ["postgresql"], indirect=True)
def test_transaction_locks_a_key_once_in_each_outbox(database):
    database.execute("CREATE SCHEMA tenant")
    deletes = []
    with database.engine.connect() as connection:
        outbox_table(MetaData(schema="tenant")).create(connection)
        event.listen(
            connection, "before_execute", lambda _, sql, *__: deletes.append(sql.is_delete)
        )
        connection.exec_driver_sql("SELECT trypact_publish('a', 'k', NULL)")
        for schema in (None, "tenant", "tenant", None):
            connection.execution_options(schema_translate_map={None: schema})
            Outbox().publish(connection, "a", "k")

    assert sum(deletes) == 1


OLD_WRITER = """
import sys
import sqlalchemy
from trypact.outbox import Message, Outbox
with sqlalchemy.create_engine(sys.argv[1]).begin() as connection:
    Outbox().create_tables(connection)
    Outbox().add(connection, Message("order.paid", "old", key="17"))
"""


@pytest.mark.parametrize("name", SERVERS)
def test_outbox_of_0_9_is_converted_and_fails_its_writers(name, request, release_0_9):
    server = request.getfixturevalue(f"{server_of(name)}_server")
    database = Database(server.create_database())
    url = database.engine.url.render_as_string(hide_password=False)
    old_writer = [sys.executable, "-c", OLD_WRITER, url]

    subprocess.run(old_writer, cwd=release_0_9 / "sdk", check=True)
    with closing(Session(database.url)) as session:
        session.install()
    for kind in ("routine", "connection"):
        with database.begin(kind) as publisher:
            publisher.publish("order.paid", "17", kind)
    late = subprocess.run(old_writer, cwd=release_0_9 / "sdk", capture_output=True, check=False)

    assert b"claim" in late.stderr
    assert [payload for _, payload in database.events()] == ["old", "routine", "connection"]
    database.engine.dispose()
    server.drop_database(database.url)


@pytest.mark.parametrize("name", SERVERS)
def test_script_and_python_create_the_same_tables(name, request):
    server = request.getfixturevalue(f"{server_of(name)}_server")
    with installed(server) as url:
        database = Database(url)
        of_script = definitions(database)
        for table in ("trypact_outbox", "trypact_outbox_keys"):
            database.execute(f"DROP TABLE IF EXISTS {table}")
        with database.engine.begin() as connection:
            OUTBOX.create_tables(connection)

        assert definitions(database) == of_script
        database.engine.dispose()


def definitions(database):
    metadata = MetaData()
    metadata.reflect(database.engine, only=lambda name, _: name.startswith("trypact_outbox"))
    statements = [
        statement
        for table in metadata.tables.values()
        for statement in (CreateTable(table), *map(CreateIndex, table.indexes))
    ]
    return sorted(str(each.compile(database.engine)) for each in statements)

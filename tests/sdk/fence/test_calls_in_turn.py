"""The call of a handler with `shares_commit` ends in a batch as it would alone."""

import random
import threading
from contextlib import closing, suppress
from contextvars import ContextVar
from types import SimpleNamespace
from typing import Any

import flask
import pytest
import sqlalchemy as sa
from django.db import connections
from sqlalchemy.orm import Session, registry
from trypact import PENDING, Call, Refuse, RetryLater
from trypact._call import IncomingCall, Ok, Refused
from trypact.fence import after_transaction
from trypact.fence._rules import RUN_IN_NEXT_BATCH, RUN_INDIVIDUALLY
from trypact.fence._sql.shared_commit import in_turn, pauses
from trypact.outbox import Message, Outbox

from tests.sdk.fence.inventory import SHARING_SQLITE, Inventory, call
from tests.sdk.fence.marked import (
    FORMS,
    ON_MYSQL,
    ON_POSTGRES,
    ON_SQLITE,
    PlainHandler,
    has_commit_hooks,
    in_forms,
    marked,
    on_commit,
    remove_time_limits,
    run_sql,
    savepoint_in,
)
from tests.support.django_stock import add_database
from tests.support.marks import soak_except

SELL = "UPDATE stock SET sold = sold + 1 WHERE sku = 'a'"
ALONE = RUN_INDIVIDUALLY


@pytest.fixture(autouse=True)
def _without_time_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    remove_time_limits(monkeypatch)


def declare(inventory: Inventory, handle: str, verb: str, function: PlainHandler) -> None:
    """Declare a tcc action whose three operations all run a function."""
    one = marked(inventory, handle, function)
    inventory.participant.tcc(verb)(SimpleNamespace(try_=one, confirm=one, cancel=one))


def tries(verb: str, *requests: object) -> list[IncomingCall]:
    return [call("try", f"{verb}{n}", request, verb) for n, request in enumerate(requests)]


def sell(call: Call[Any], handle: Any) -> None:
    run_sql(handle, SELL)


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [one.message for one in caplog.records if one.name.startswith("trypact")]


# ---------------------------------------------------------------- random calls

_TABLES = (
    "CREATE TABLE {bank} (id INT PRIMARY KEY, free INT NOT NULL)",
    "INSERT INTO {bank} VALUES (1, 40), (2, 900), (3, 900)",
    "CREATE TABLE {bank}_seat (id INT PRIMARY KEY, xid VARCHAR(16))",
    "CREATE TABLE {bank}_entry (xid VARCHAR(16), n INT)",
    "CREATE TABLE {bank}_line (seat INT, FOREIGN KEY (seat) REFERENCES {bank}_seat (id){deferred})",
    "CREATE TABLE {bank}_audit (xid VARCHAR(16), entries INT)",
)
# The history allows one change of account 3 in each local transaction. The ledger's trigger needs
# both entries of a call, and records how many entries it has seen.
_TRIGGERS = """
CREATE TABLE {bank}_history (id INT, at timestamptz DEFAULT now(), UNIQUE (id, at));
CREATE FUNCTION {bank}_keep() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN INSERT INTO {bank}_history VALUES (OLD.id); RETURN NULL; END';
CREATE TRIGGER keep AFTER UPDATE ON {bank} FOR EACH ROW WHEN (OLD.id = 3)
    EXECUTE FUNCTION {bank}_keep();
CREATE FUNCTION {bank}_balance() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN
    IF (SELECT sum(n) FROM {bank}_entry) <> 0 THEN RAISE check_violation; END IF;
    INSERT INTO {bank}_audit SELECT NEW.xid, count(*) FROM {bank}_entry;
    RETURN NULL; END';
CREATE CONSTRAINT TRIGGER {bank}_balance AFTER INSERT ON {bank}_entry
    DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION {bank}_balance()"""


class Bank:
    """An action whose request chooses what its handler does after its debit."""

    WAYS = (
        *["succeed", "add_message", "book_entries"] * 3,
        *("refuse", "postpone", "fail", "stay_pending", "fail_in_hook", "take_seat"),
        *("take_seat_if_free", "add_line_before_seat", "add_line", "book_one_entry"),
    )

    def __init__(self, inventory: Inventory, handle: str, name: str, outbox: Outbox) -> None:
        self.name = name
        self.hooks: list[str] = []
        self._outbox = outbox
        is_postgres = inventory.fence.dialect == "postgresql"
        deferred = " DEFERRABLE INITIALLY DEFERRED" * is_postgres
        for text in (*_TABLES, *[_TRIGGERS] * is_postgres):
            inventory.sql(text.format(bank=name, deferred=deferred))
        self._account = type("Account", (), {})
        columns = sa.Column("id", sa.Integer, primary_key=True), sa.Column("free", sa.Integer)
        mappers = registry()
        mappers.map_imperatively(self._account, sa.Table(name, mappers.metadata, *columns))
        # These keep the entities of a session alive, as a cache of the application would.
        self._loaded: list[object] = []
        declare(inventory, handle, name, self.handle)

    def handle(self, call: Call[Any], handle: Any) -> object:
        if call.request["n"] % 6 == 0:
            on_commit(handle, lambda: self.hooks.append(f"{call.xid} {call.operation}"))
        free = self._debit(handle, call.request["id"], call.request["n"])
        if free < 0:
            raise Refuse("no_money")
        return getattr(self, call.request["way"])(call, handle) or free

    def _debit(self, handle: Any, id_: int, n: int) -> int:
        if isinstance(handle, Session):
            account: Any = handle.get(self._account, id_)
            self._loaded.append(account)
            account.free -= n
            handle.flush()
            return int(account.free)
        run_sql(handle, f"UPDATE {self.name} SET free = free - {n} WHERE id = {id_}")
        return int(run_sql(handle, f"SELECT free FROM {self.name} WHERE id = {id_}"))

    def succeed(self, call: Call[Any], handle: Any) -> None:
        pass

    def refuse(self, call: Call[Any], handle: Any) -> None:
        self.add_message(call, handle)
        if isinstance(handle, Session):
            handle.commit()
        raise Refuse("changed_its_mind")

    def postpone(self, call: Call[Any], handle: Any) -> None:
        raise RetryLater(1)

    def fail(self, call: Call[Any], handle: Any) -> None:
        raise KeyError

    def stay_pending(self, call: Call[Any], handle: Any) -> object:
        return PENDING

    def fail_in_hook(self, call: Call[Any], handle: Any) -> None:
        on_commit(handle, lambda: 1 / 0)

    def add_message(self, call: Call[Any], handle: Any) -> None:
        self._outbox.add(handle, Message(f"{self.name}.paid", {}, key=call.xid))

    def take_seat(self, call: Call[Any], handle: Any) -> None:
        run_sql(handle, f"INSERT INTO {self.name}_seat VALUES ({call.request['n']}, '{call.xid}')")

    def take_seat_if_free(self, call: Call[Any], handle: Any) -> object:
        with suppress(Exception), savepoint_in(handle):
            self.add_line_before_seat(call, handle)
            return "seated"
        return "standing"

    def add_line(self, call: Call[Any], handle: Any) -> None:
        run_sql(handle, f"INSERT INTO {self.name}_line VALUES ({call.request['n']})")

    def add_line_before_seat(self, call: Call[Any], handle: Any) -> None:
        self.add_line(call, handle)
        self.take_seat(call, handle)

    def book_one_entry(self, call: Call[Any], handle: Any, n: int = 0) -> None:
        # The entries of two such calls can add up to zero, although neither may commit.
        n = n or (-1) ** call.request["n"]
        run_sql(handle, f"INSERT INTO {self.name}_entry VALUES ('{call.xid}', {n})")

    def book_entries(self, call: Call[Any], handle: Any) -> None:
        self.book_one_entry(call, handle, 5)
        self.book_one_entry(call, handle, -5)


def random_batches(draw: random.Random, count: int) -> list[list[tuple[str, int, Any]]]:
    """Return batches of first, repeated and late calls, each with the number of its branch."""
    batches = []
    ways = [*Bank.WAYS * count]
    draw.shuffle(ways)
    for first in range(0, 8 * count, 8):
        earlier = draw.sample(range(first), min(first, 4))
        batch = []
        for number in draw.sample([*range(first, first + 8), *earlier], 8 + len(earlier)):
            weights = (1, 4, 3) if number < first else (18, 1, 1)
            (operation,) = draw.choices(["try", "confirm", "cancel"], weights)
            request = {"id": draw.randint(1, 3), "n": draw.randint(1, 12), "way": ways.pop()}
            batch.append((operation, number, request))
        batches.append(batch)
    return batches


@pytest.mark.parametrize("seed", soak_except(["seed 1", "seed 2", "seed 3"], "seed 1"))
@in_forms([*ON_SQLITE, *FORMS])
def test_random_calls_get_the_same_answers_rows_and_hooks_in_turn_as_alone(
    inventory: Inventory, handle: str, seed: str
) -> None:
    outbox = Outbox()
    with inventory.store.observer.begin() as connection:
        outbox.create_tables(connection)
    many, sole = (Bank(inventory, handle, name, outbox) for name in ("many", "sole"))

    def at(bank: Bank, operation: str, number: int, request: Any) -> IncomingCall:
        return call(operation, f"{bank.name}{number}", request, bank.name)

    def of(bank: Bank, value: object) -> str:
        return repr(type(value) if isinstance(value, Exception) else value).replace(bank.name, "")

    shared = 0
    for batch in random_batches(random.Random(seed), 5):
        results = inventory.together(*(at(many, *one) for one in batch))
        shared += len(results) - results.count(ALONE)
        # A batch is equal to its calls in their order. The calls that it has left out follow.
        for one, result in sorted(zip(batch, results, strict=True), key=lambda it: it[1] is ALONE):
            answer = inventory.individually(at(many, *one)) if result is ALONE else result
            assert of(many, answer) == of(sole, inventory.individually(at(sole, *one))), one

    for query in (
        *(f"SELECT * FROM {{}}{table}" for table in ("", "_seat", "_entry", "_line", "_audit")),
        "SELECT xid, status, result, reason FROM trypact_fence WHERE xid LIKE '{}%'",
        "SELECT topic, message_key FROM trypact_outbox WHERE topic = '{}.paid'",
    ):
        rows = [of(one, sorted(inventory.sql(query.format(one.name)))) for one in (many, sole)]
        assert rows[0] == rows[1]
    assert of(many, many.hooks) == of(sole, sole.hooks)
    assert bool(many.hooks) == has_commit_hooks(inventory, handle)
    assert shared >= 25


# ---------------------------------------------------------------- the state of a transaction

_SETTERS = """
CREATE FUNCTION enter(who text) RETURNS void LANGUAGE plpgsql
    AS 'BEGIN PERFORM set_config(''app.tenant'', who, true); END';
CREATE FUNCTION log_in() RETURNS void LANGUAGE plpgsql AS 'BEGIN PERFORM enter(''north''); END';
CREATE FUNCTION visit() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN SET LOCAL app.tenant = north; RETURN NULL; END';
CREATE TABLE visits (n INT);
CREATE TABLE arrivals (tenant text DEFAULT set_config('app.tenant', 'north', true));
CREATE TRIGGER visit AFTER INSERT ON visits EXECUTE FUNCTION visit()"""
_POSTGRES_SETTINGS = (
    "SET LOCAL app.tenant = 'north'",
    "/* a comment */ set local app.tenant to north",
    "SELECT pg_catalog.set_config('app.tenant', 'north', true)",
    "DO 'BEGIN SET LOCAL app.tenant = north; END'",
    "SELECT enter('north')",
    "SELECT LOG_IN()",
    "INSERT INTO visits VALUES (1)",
    "INSERT INTO arrivals DEFAULT VALUES",
)
_MYSQL_SETTINGS = (
    "SET @tenant = 'north'",
    "SELECT @tenant := 'north'",
    "SELECT 'north' INTO @tenant",
)


@in_forms(FORMS)
def test_setting_of_a_handler_never_reaches_the_next_call(
    inventory: Inventory, handle: str, caplog: pytest.LogCaptureFixture
) -> None:
    is_postgres = inventory.fence.dialect == "postgresql"
    read = "SELECT current_setting('app.tenant', true)" if is_postgres else "SELECT @tenant"
    if is_postgres:
        inventory.sql(_SETTERS)
    settings = _POSTGRES_SETTINGS if is_postgres else _MYSQL_SETTINGS

    def enter(call: Call[Any], handle: Any) -> object:
        # The handler's answer must not count, even if it catches the rejection.
        with suppress(Exception):
            run_sql(handle, call.request)
        return run_sql(handle, read)

    declare(inventory, handle, "enter", enter)
    declare(inventory, handle, "read", lambda call, handle: run_sql(handle, read) or "none")
    entering = tries("enter", *settings)
    reading = tries("read", *settings)

    results = inventory.together(*(c for pair in zip(entering, reading, strict=True) for c in pair))

    assert results == [ALONE, Ok(b'"none"')] * len(settings)
    assert inventory.participant.runner.batch_key(entering[0]) is None
    assert inventory.participant.runner.batch_key(reading[0]) is not None
    assert {inventory.individually(one) for one in entering} == {Ok(b'"north"')}
    assert warnings(caplog)[0] == (
        "the handler of inventory.enter try has shares_commit, but it uses SET, whose effect may "
        "last until the end of the transaction; whenever that happens, its calls commit "
        "individually for 60 s"
    )


@in_forms([("postgresql", "connection"), ("asyncpg", "session"), ("mariadb", "session")])
@pytest.mark.parametrize("target", ["engine", "each connection"])
def test_call_has_its_own_transaction_once_the_application_listens_to_begin(
    inventory: Inventory, handle: str, target: str, caplog: pytest.LogCaptureFixture
) -> None:
    selected: dict[str, str] = {}

    def select_tenant_once(call: Call[Any], handle: Any) -> str:
        return selected.setdefault("tenant", call.request)

    def listen(target: object) -> None:
        sa.event.listen(target, "begin", lambda connection: selected.clear())

    declare(inventory, handle, "sell", sell)
    declare(inventory, handle, "pay", select_tenant_once)
    assert inventory.together(*tries("sell", 1, 2)) == [Ok(), Ok()]
    if target == "engine":
        listen(inventory.fence.database.engine)
    else:
        sa.event.listen(inventory.fence.database.engine, "engine_connect", listen)
    calls = tries("pay", "north", "south")

    assert inventory.answers(*calls) == [Ok(b'"north"'), Ok(b'"south"')]
    assert inventory.participant.runner.batch_key(calls[0]) is None
    (warning,) = warnings(caplog)
    assert "has shares_commit, but it runs on an engine with a `begin` listener" in warning
    # Statements still share, because no code of the application runs between them.
    assert inventory.together(call("try", "x"), call("try", "y")) == [Ok(), Ok()]


@in_forms(ON_POSTGRES[:1])
def test_paused_handler_shares_commits_again_and_is_logged_once(
    inventory: Inventory,
    handle: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(pauses, "time", clock)
    declare(inventory, handle, "lock", lambda call, handle: run_sql(handle, "LOCK TABLE stock"))
    calls = tries("lock", 1, 2)

    assert inventory.together(*calls) == [ALONE, ALONE]
    assert inventory.participant.runner.batch_key(calls[0]) is None
    clock.monotonic = lambda: pauses.PAUSE_S
    assert inventory.participant.runner.batch_key(calls[0]) is not None
    assert len(warnings(caplog)) == 1


@in_forms(ON_POSTGRES[:1])
def test_refusal_is_decided_alone_when_the_time_of_the_batch_may_cause_it(
    inventory: Inventory, handle: str
) -> None:
    inventory.sql("CREATE TABLE log (at timestamptz DEFAULT now() UNIQUE)")

    def log(call: Call[Any], handle: Any) -> None:
        if not run_sql(handle, "INSERT INTO log DEFAULT VALUES ON CONFLICT DO NOTHING"):
            raise Refuse("taken")

    declare(inventory, handle, "log", log)

    assert inventory.answers(*tries("log", 1, 2, 3)) == [Ok()] * 3


@in_forms([(SHARING_SQLITE, "session"), ("postgresql", "session"), ("mariadb", "session")])
def test_rollback_of_a_session_undoes_only_what_follows_its_last_commit(
    inventory: Inventory, handle: str
) -> None:
    def sell_once(call: Call[Any], session: Session) -> None:
        for end in call.request:
            run_sql(session, SELL if end == "commit" else "SELECT 1")
            getattr(session, end)()

    declare(inventory, handle, "sell", sell_once)
    calls = tries("sell", ["commit", "rollback"], ["rollback", "commit"], ["commit", "close"])

    assert inventory.together(*calls) == [Ok()] * 3
    assert inventory.store.stock()[2] == 3


@in_forms([ON_SQLITE[0], ("postgresql", "connection"), ("asyncpg", "connection")])
@pytest.mark.parametrize("change", ["option", "begin", "commit"])
def test_batch_ends_when_a_handler_reconfigures_its_connection(
    inventory: Inventory, handle: str, change: str
) -> None:
    def reconfigure(call: Call[Any], connection: sa.Connection) -> None:
        if change == "option":
            connection.execution_options(schema_translate_map={None: "north"})
        else:
            sa.event.listen(connection, change, lambda connection: None)

    declare(inventory, handle, "reconfigure", reconfigure)
    declare(inventory, handle, "sell", sell)

    assert inventory.together(*tries("reconfigure", 1), *tries("sell", 1)) == [ALONE, ALONE]
    assert inventory.store.stock() == (10, 0, 0)


@in_forms(
    [
        (SHARING_SQLITE, "session"),
        ("postgresql", "session"),
        ("asyncpg", "session"),
        ("django postgresql", "connection"),
    ]
)
def test_handler_has_its_own_context_variables_and_flask_globals(
    inventory: Inventory, handle: str
) -> None:
    buyer = ContextVar("buyer", default="none")
    application = flask.Flask("shop")
    seen: list[tuple[object, ...]] = []

    def note(when: str) -> None:
        # The driver's connection takes no write lock on SQLite.
        with closing(inventory.store.observer.raw_connection()) as other:
            (sold,) = other.execute("SELECT sold FROM stock WHERE sku = 'a'").fetchone()
        seen.append((when, buyer.get(), flask.g.buyer, sold))

    def remember(call: Call[Any], handle: Any) -> None:
        seen.append(("start", buyer.get(), flask.g.buyer))
        sell(call, handle)
        buyer.set(call.request)
        flask.g.buyer = call.request
        if call.request == "bob":
            raise Refuse("no")

    application.teardown_appcontext(lambda error: note("undone" if error else "committed"))
    declare(inventory, handle, "remember", remember)

    with application.app_context():
        flask.g.buyer = "guest"
        assert inventory.together(*tries("remember", "ann", "bob")) == [Ok(), Refused("no")]
        assert seen == [
            *[("start", "none", "guest")] * 2,
            ("undone", "bob", "bob", 0),
            ("committed", "ann", "ann", 1),
        ]


@in_forms(
    [
        *ON_SQLITE[1:],
        ("postgresql", "session"),
        ("asyncpg", "session"),
        ("django mariadb", "connection"),
    ]
)
def test_commit_hook_runs_alone_with_the_state_that_its_handler_has_left(
    inventory: Inventory, handle: str
) -> None:
    current = SimpleNamespace(tenant="")
    seen: list[str] = []

    def notify(call: Call[Any], handle: Any) -> None:
        current.tenant = call.request
        sell(call, handle)
        if call.request != "silent":
            on_commit(handle, lambda: seen.append(current.tenant))

    declare(inventory, handle, "notify", notify)
    calls = tries("notify", "north", "silent", "south")

    assert inventory.together(*calls) == [ALONE, Ok(), ALONE]
    assert [inventory.individually(one) for one in calls] == [Ok()] * 3
    assert seen == ["north", "south"]
    assert inventory.store.stock()[2] == 3


@in_forms(
    [("postgresql", "session"), ("mariadb", "connection"), ("django postgresql", "connection")]
)
def test_call_runs_alone_when_its_handler_reads_on_another_connection(
    inventory: Inventory, handle: str
) -> None:
    alias = add_database(inventory.store.observer.url) if inventory.store.engine is None else ""

    def sell_one(call: Call[Any], handle: Any) -> None:
        run_sql(handle, "SELECT sold FROM stock WHERE sku = 'a' FOR UPDATE")
        with closing(connections[alias] if alias else inventory.store.engine.connect()) as other:
            if run_sql(other, "SELECT sold FROM stock WHERE sku = 'a'"):
                raise Refuse("sold_out")
        sell(call, handle)

    declare(inventory, handle, "sell", sell_one)
    try:
        assert inventory.answers(*tries("sell", 1, 2)) == [Ok(), Refused("sold_out")]
    finally:
        if alias:
            del connections.databases[alias]


@in_forms(ON_POSTGRES[:1])
@pytest.mark.parametrize(("default", "time"), [("DEFAULT now()", "DEFAULT"), ("", "now()")])
@pytest.mark.parametrize(
    "latest", ['ORDER BY "at" DESC LIMIT 1', "WHERE at = (SELECT max(at) FROM ledger)"]
)
def test_call_runs_alone_when_it_looks_for_the_latest_of_rows_with_the_time_of_the_batch(
    inventory: Inventory, handle: str, default: str, time: str, latest: str
) -> None:
    inventory.sql(f"CREATE TABLE ledger (balance INT, at timestamptz {default})")
    inventory.sql("INSERT INTO ledger VALUES (100, '2000-01-01')")

    def debit(call: Call[Any], handle: Any) -> None:
        balance = run_sql(handle, f"SELECT balance FROM ledger {latest}")
        if balance < 30:
            raise Refuse("no_money")
        run_sql(handle, f"INSERT INTO ledger VALUES ({balance - 30}, {time})")

    declare(inventory, handle, "debit", debit)

    assert inventory.answers(*tries("debit", *range(5))) == [Ok()] * 3 + [Refused("no_money")] * 2


@in_forms(
    [
        ON_SQLITE[0],
        ("postgresql", "connection"),
        ("asyncpg", "session"),
        ("django mariadb", "connection"),
    ]
)
def test_batch_ends_after_a_handler_that_holds_a_lock_until_the_commit(
    inventory: Inventory, handle: str
) -> None:
    lock = threading.Lock()

    def locked(call: Call[Any], handle: Any) -> None:
        assert lock.acquire(blocking=False)
        after_transaction(lock.release)
        sell(call, handle)

    declare(inventory, handle, "locked", locked)
    calls = tries("locked", 1, 2)

    assert inventory.together(*calls) == [ALONE, RUN_IN_NEXT_BATCH]
    assert inventory.store.stock()[2] == 0
    assert not lock.locked()
    assert inventory.participant.runner.batch_key(calls[1]) is None


# ---------------------------------------------------------------- the end of a batch


@in_forms([ON_SQLITE[0], ON_POSTGRES[0], ON_MYSQL[0]])
def test_calls_that_have_not_started_in_time_leave_the_batch_without_a_trace(
    inventory: Inventory, handle: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    declare(inventory, handle, "sell", sell)
    assert inventory.together(*tries("sell", 1, 2)) == [Ok(), Ok()]
    monkeypatch.setattr(in_turn, "BATCH_MAX_S", 0)
    calls = [call(*one, 1, "sell") for one in (("try", "x"), ("try", "y"), ("cancel", "sell0"))]

    assert inventory.together(*calls) == [Ok(), RUN_IN_NEXT_BATCH, RUN_IN_NEXT_BATCH]
    assert inventory.store.stock()[2] == 3
    assert [inventory.individually(one) for one in calls] == [Ok()] * 3
    assert inventory.store.stock()[2] == 5


@in_forms(FORMS)
@pytest.mark.parametrize("end", ["COMMIT", "ROLLBACK"])
def test_neighbours_take_effect_once_when_a_handler_ends_the_transaction_through_its_driver(
    inventory: Inventory, handle: str, end: str
) -> None:
    def end_transaction(call: Call[Any], handle: Any) -> None:
        handle = handle.connection() if isinstance(handle, Session) else handle
        driver = getattr(handle, "connection", handle)
        if hasattr(driver, "pgconn"):
            driver.pgconn.exec_(end.encode())
        else:
            driver.cursor().execute(end)

    def refuse(call: Call[Any], handle: Any) -> None:
        raise Refuse("no")

    declare(inventory, handle, "sell", sell)
    declare(inventory, handle, "refuse", refuse)
    declare(inventory, handle, "end", end_transaction)
    tried, before, after = tries("sell", 1, 2, 3)
    assert inventory.individually(tried) == Ok()
    confirm = call("confirm", tried.xid, 1, "sell")
    neighbours = [before, *tries("refuse", 1), after, confirm]

    assert inventory.together(*neighbours[:2], *tries("end", 1), *neighbours[2:]) == [ALONE] * 5
    answers = [inventory.individually(one) for one in neighbours]

    assert answers == [Ok(), Refused("no"), Ok(), Ok()]
    assert inventory.store.stock()[2] == 4

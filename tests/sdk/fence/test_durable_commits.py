"""Commits on a PostgreSQL server with `synchronous_commit = off`, which a crash could lose."""

import json
from collections.abc import Iterator
from contextlib import closing

import psycopg
import pytest
from sqlalchemy import create_engine, make_url
from trypact._call import PENDING, Ok
from trypact.errors import Refuse
from trypact.inbox import Consumer, Inbox
from trypact.outbox import Outbox

from tests.sdk.fence.inventory import call, on
from tests.sdk.fence.stock import LOCKING, MYSQL_FAMILY, in_all_modes, refused_by
from tests.support.calls import run_effect
from tests.support.inbox import Delivery, ship
from tests.support.outbox import OutboxDatabase
from tests.support.routines import OK, Session, body, skip_body

ON_POSTGRESQL = [name for name in LOCKING if "sqlite" not in name and name not in MYSQL_FAMILY]
# A deferred trigger runs at the commit, and so sees the setting with which the server commits.
_WATCH = """
CREATE TABLE IF NOT EXISTS commits (setting text);
CREATE OR REPLACE FUNCTION record_commit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO commits VALUES (current_setting('synchronous_commit')); RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER watch AFTER INSERT OR UPDATE ON {} INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION record_commit()
"""


@pytest.fixture
def postgres_address(postgres_address, request) -> str:
    """The URL of an empty database whose sessions have the setting "off", or the parameter."""
    setting = getattr(request, "param", "off")
    with psycopg.connect(postgres_address) as connection:
        name = connection.info.dbname
        connection.execute(f"ALTER DATABASE {name} SET synchronous_commit = {setting}".encode())
    return postgres_address


@pytest.fixture
def session(postgres_address) -> Iterator[Session]:
    with closing(Session(postgres_address)) as session:
        yield session


def watch(session, table="trypact_fence"):
    with session.transaction():
        session.execute(_WATCH.format(table))


def settings_at_commit(session):
    with session.transaction():
        return {setting for (setting,) in session.execute("SELECT setting FROM commits")}


def refuse(handle):
    raise Refuse("NO")


@pytest.mark.parametrize("shop", in_all_modes(ON_POSTGRESQL), indirect=True)
def test_fence_commits_durably(shop, session):
    watch(session)

    shop.fence.identity()
    shop.run("try")
    shop.run("confirm")
    shop.run("cancel", xid="without a Try")
    assert refused_by(shop.run("try", refuse, xid="refused")) == "NO"
    shop.run("try", lambda handle: PENDING, xid="pending")
    run_effect(shop.fence, "pending", "b", "try", shop.move_try)

    assert settings_at_commit(session) == {"on"}


@on(ON_POSTGRESQL)
def test_statements_commit_durably_alone_and_together(inventory, session):
    watch(session)

    assert inventory.answers(call("try")) == [Ok()]
    assert inventory.answers(call("confirm"), call("try", "y")) == [Ok(), Ok()]

    assert settings_at_commit(session) == {"on"}


@pytest.mark.parametrize(
    ("postgres_address", "expected"),
    [("off", "on"), ("local", "local")],
    indirect=["postgres_address"],
)
def test_routines_commit_durably_and_keep_the_setting_of_their_session(session, expected):
    session.install()
    watch(session)
    before = session.execute("SHOW synchronous_commit")

    assert "fence_id" in json.loads(session.answer(body("try", fence_id="another")))
    assert session.answer(body("try")) == OK
    assert session.answer_all([body("try", "y"), body("try", "z")]) == [OK, OK]
    session.answer(body("try", "refused"), lambda: ("refuse", "NO"))
    session.answer(body("try", "pending"), lambda: ("pending",))
    with session.transaction():
        assert session.call("finish", "pending", "b", "try", OK) == "completed"
    assert session.skip(skip_body("confirm")) == (True, "TRIED")

    assert settings_at_commit(session) == {expected}
    assert session.execute("SHOW synchronous_commit") == before


@pytest.mark.parametrize("way", ["routine", "python"])
def test_publisher_commits_durably(session, way):
    session.install()
    watch(session, "trypact_outbox")

    with session.transaction():
        if way == "routine":
            session.call("publish", "order.paid", "17", "{}")
        else:
            Outbox().publish(session.connection, "order.paid", "17")

    assert settings_at_commit(session) == {"on"}


async def test_relay_and_consumer_commit_durably(postgres_address, session):
    engine = create_engine(make_url(postgres_address).set(drivername="postgresql+psycopg"))
    shop, inbox = OutboxDatabase(engine, None), Inbox("shipping")
    with engine.begin() as connection:
        inbox.create_tables(connection)
    shop.order("paid")
    watch(session, "trypact_outbox")
    watch(session, "trypact_inbox")

    assert await shop.relay().drain() == 1
    assert await Consumer(engine, inbox, ship).handle(Delivery())
    engine.dispose()

    assert settings_at_commit(session) == {"on"}

"""The conversion of the outbox and the inbox of 0.9.0, through each explicit step."""

import pytest
from sqlalchemy import MetaData, Table, text
from trypact._database import conversion
from trypact.errors import WrongTable
from trypact.fence._conversion.messages import INBOX, OUTBOX
from trypact.inbox import Inbox, inbox_table
from trypact.inbox import State as InboxState
from trypact.outbox import EventPublisher, Message, Outbox, Relay, outbox_table

from tests.sdk.fence import migrations
from tests.sdk.fence.migrations import with_call, with_script
from tests.support.outbox import RecordingPublisher

# Fixture.
engine = migrations.engine

NO_SUBSCRIBER = "its topic has no subscriber"
# The id, topic, state and last error of a row, and its kind and `no_subscriber` afterwards.
OUTBOX_ROWS = [
    ("event 1", "order.paid", "NEW", "", "event", None),
    ("event 2", "order.paid", "SKIPPED", NO_SUBSCRIBER, "event", True),
    ("event 3", "order.paid", "SKIPPED", "", "event", None),
    ("trypact.copy.1", "mail.send", "FAILED", NO_SUBSCRIBER, "copy", None),
    ("order-1", "trypact:transaction", "SENT", "", "transaction", None),
    ("Event 4", "order.paid", "NEW", "", "message", None),
    ("event", "order.paid", "NEW", "", "message", None),
    ("event 5", "order.paid", "DELIVERED", "", None, None),
    ("order-2", "order.paid", "DELIVERED", "", None, None),
]
INBOX_ERRORS = {"early": "its handler has committed early, so an unknown", "other": "KeyError"}


@pytest.fixture(autouse=True)
def _small_batches(monkeypatch):
    monkeypatch.setattr(conversion, "BATCH_ROWS", 2)


def make_former(engine):
    """Give the existing tables the form of 0.9.0, and fill them."""
    common = {"attempts": 1, "created_at": 1, "updated_at": 1}
    with engine.begin() as connection:
        for each in (OUTBOX, INBOX):
            alter = f"ALTER TABLE {each.default_name}"
            connection.execute(
                text(f"{alter} RENAME COLUMN {each.new_column} TO {each.former_column}")
            )
            for column in each.added_columns(engine.name):
                connection.execute(text(f"{alter} DROP COLUMN {column}"))
        outbox, inbox = (
            Table(each.default_name, MetaData(), autoload_with=connection)
            for each in (OUTBOX, INBOX)
        )
        empty = dict.fromkeys(("tag", "message_key", "group_name", "claim"), "")
        for id_, topic, state, error, *_ in OUTBOX_ROWS:
            row = {"id": id_, "topic": topic, "state": state, "last_error": error}
            connection.execute(
                outbox.insert().values(payload=b"", failures=0, **row | empty | common)
            )
        for id_, error in INBOX_ERRORS.items():
            row = {"message_id": id_, "topic": "a", "state": "DEAD", "last_error": error}
            connection.execute(inbox.insert().values(group_name="shop", **row | common))


def create_tables(engine):
    with engine.begin() as connection:
        Outbox().create_tables(connection)
        Inbox("shop").create_tables(connection)


def assert_converted(engine):
    inbox, columns = Inbox("shop"), Outbox().table.c
    read = (
        Outbox().table.select().with_only_columns(columns.id, columns.kind, columns.no_subscriber)
    )
    with engine.begin() as connection:
        rows = connection.execute(read.order_by("seq")).all()
        states = [inbox.begin(connection, Message("a", id=id_)) for id_ in INBOX_ERRORS]
    assert rows == [(id_, kind, flag) for id_, *_, kind, flag in OUTBOX_ROWS]
    assert states == [InboxState.DEAD, InboxState.PROCESSING]


@pytest.mark.parametrize("engine", ["postgres", "mariadb", "mysql"], indirect=True)
def test_empty_table_stays_usable_for_old_instances_while_another_has_rows(engine):
    create_tables(engine)
    make_former(engine)
    with engine.begin() as connection:
        connection.execute(text("DELETE FROM trypact_outbox"))

    with engine.begin() as connection:
        with pytest.raises(WrongTable, match="the table trypact_inbox has rows"):
            Outbox().create_tables(connection)
        assert connection.execute(text("SELECT claim FROM trypact_outbox")).all() == []


@pytest.mark.parametrize("step", [with_call, with_script])
@pytest.mark.parametrize("engine", ["postgres", "mariadb", "mysql"], indirect=True)
def test_only_an_explicit_step_converts_the_tables_of_a_server(engine, step):
    create_tables(engine)
    make_former(engine)
    for component in (Outbox(), Inbox("shop")):
        with engine.begin() as connection, pytest.raises(WrongTable, match="convert_tables"):
            component.create_tables(connection)

    step(engine)

    create_tables(engine)
    assert_converted(engine)


@pytest.mark.parametrize("engine", ["sqlite", "postgres"], indirect=True)
def test_alembic_proposes_the_conversion_of_both_tables(engine, tmp_path, monkeypatch):
    monkeypatch.setitem(migrations.table_of, "this", lambda on: [outbox_table(on), inbox_table(on)])
    migrations.migrate(engine, tmp_path / "migrations", "tables")
    make_former(engine)

    proposed = migrations.migrate(engine, tmp_path / "migrations", "upgrade").read_text()

    assert "_column" not in proposed
    assert_converted(engine)


@pytest.mark.parametrize("engine", ["sqlite"], indirect=True)
@pytest.mark.parametrize(
    ("publisher", "kept"), [(RecordingPublisher(), "event 5"), (EventPublisher(None), "order-2")]
)
async def test_relay_purges_only_its_own_rows_from_before_the_conversion(engine, publisher, kept):
    create_tables(engine)
    make_former(engine)
    create_tables(engine)
    assert_converted(engine)

    await Relay(engine, Outbox(), publisher)._purge()

    with engine.connect() as connection:
        delivered = text("SELECT id FROM trypact_outbox WHERE state = 'DELIVERED'")
        assert connection.scalars(delivered).all() == [kept]

"""After the restore of a dump, no service starts while Supabase's visitors can use our tables."""

import asyncio
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial, wraps

import psycopg
import pytest
import trypact
from sqlalchemy import MetaData, make_url
from sqlalchemy.ext.asyncio import create_async_engine
from trypact.fence import AsyncSqlAlchemyFence, PsycopgFence, SqlAlchemyFence, postgresql_engine
from trypact.inbox import Consumer, Delivery, Inbox, inbox_table
from trypact.outbox import Delivered, Message, Outbox, Relay

from tests.sdk.languages.abilities.participants import command_of
from tests.sdk.languages.values import Fronts
from tests.support.django_stock import database_settings
from tests.support.language_services import TOOL_SECONDS_MAX
from tests.support.routines import OK, Session, body
from tests.support.servers.process import BIN, ServerProcess, free_address, free_port
from tests.support.servers.sql import execute
from tests.support.waiting import SECONDS_MAX, wait_until
from tests.system.security.supabase import (
    alembic,
    coordinator,
    create_tables,
    django_migrations,
    exposed,
    grantees,
    restore,
    script,
    with_engine,
)

pytestmark = pytest.mark.postgres

# The statement in a refusal. The role `billing` has all privileges, but owns no table.
REMEDY = r"as owner, run: (REVOKE [^;]+;(?: REVOKE [^;]+;)*)"


async def serve(fence):
    shop = trypact.Participant("shop", fence=fence)
    shop.message("paid")(async_handler if fence.is_async else lambda call, connection: None)
    server = shop.serve(coordinator=free_address())
    await server.start()
    await server.stop()


async def async_handler(call, connection):
    pass


def with_own_engine(start):
    """Return a function that runs a coroutine function with an engine for a URL."""

    @wraps(start)
    def run(url):
        engine = postgresql_engine(url)
        try:
            asyncio.run(start(engine))
        finally:
            engine.dispose()

    return run


@with_own_engine
async def sqlalchemy_participant(engine):
    await serve(SqlAlchemyFence(engine))


@with_own_engine
async def async_participant(engine):
    own = create_async_engine(engine.url.set(drivername="postgresql+asyncpg"))
    try:
        await serve(AsyncSqlAlchemyFence(own))
    finally:
        await own.dispose()


def psycopg_participant(url):
    asyncio.run(serve(PsycopgFence(partial(psycopg.connect, url))))


@with_own_engine
async def local_pivot(engine):
    SqlAlchemyFence(engine).identity_if_writable()


def django_participant(url):
    program = f"""
import django
from django.conf import settings
settings.configure(DATABASES={{"default": {database_settings(make_url(url))}}})
django.setup()
from trypact.fence import DjangoFence
DjangoFence().identity()
"""
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    if ran.returncode:
        raise RuntimeError(ran.stderr)


class Accepting:
    async def publish(self, messages):
        return [Delivered()] * len(messages)


@with_own_engine
async def relay(engine):
    async with Relay(engine, Outbox(), Accepting()):
        pass


@with_own_engine
async def consumer(engine):
    async def nothing():
        for delivery in ():
            yield delivery

    await Consumer(engine, Inbox("shop"), lambda *_: None).run(nothing())


def take(url):
    with psycopg.connect(url) as connection:
        Inbox("shop").take(connection, Message("shop.paid"))


def routine(url):
    with closing(Session(url)) as session:
        assert session.answer(body("try")) == OK


def ping(url):
    execute(url, "SELECT trypact_require('1')")


def until_private(command, url, **variables):
    """Run a process until the tables are private. Raises RuntimeError if it shows a refusal."""
    process = ServerProcess(command, variables)
    try:
        wait_until(lambda: not exposed(url) or re.search(REMEDY, process.output))
        if exposed(url):
            raise RuntimeError(process.output)
    finally:
        process.kill()


def relay_command(url):
    server = free_address()
    until_private([BIN / "trypact", "outbox", "relay", "--database", url, "--server", server], url)


def library(column, url):
    """Start a service that registers, and that gets no call."""
    port, nowhere = free_port(), free_address()
    command = command_of(column, "postgres", url, Fronts(nowhere, f"http://{nowhere}"))
    instance = f"http://127.0.0.1:{port}/trypact"
    until_private([*command, "1"], url, DATABASE_URL=url, PORT=str(port), INSTANCE_URL=instance)


def service_in(column, *marks):
    marks = [*marks, pytest.mark.processes, pytest.mark.timeout(TOOL_SECONDS_MAX)]
    return pytest.param(script, partial(library, column), marks=marks, id=column)


@pytest.mark.parametrize(
    ("install", "start"),
    [
        (alembic, sqlalchemy_participant),
        pytest.param(alembic, async_participant, marks=pytest.mark.soak),
        pytest.param(alembic, psycopg_participant, marks=pytest.mark.soak),
        pytest.param(alembic, local_pivot, marks=pytest.mark.soak),
        (alembic, relay),
        (alembic, consumer),
        (alembic, take),
        pytest.param(create_tables, create_tables, marks=pytest.mark.soak),
        (script, routine),
        pytest.param(script, ping, marks=pytest.mark.soak),
        (coordinator, coordinator),
        pytest.param(django_migrations, django_participant, marks=pytest.mark.soak),
        pytest.param(script, relay_command, marks=[pytest.mark.processes, pytest.mark.soak]),
        service_in("Go", pytest.mark.go),
        service_in("Java", pytest.mark.maven, pytest.mark.soak),
        service_in("TypeScript", pytest.mark.node),
    ],
)
def test_start_after_a_restore_revokes_as_the_owner_and_otherwise_refuses(login, install, start):
    owner, other = login("owner"), login("billing")
    install(owner)
    restore(owner)
    others = sorted(set(grantees(owner)[0]) - {"anon", "authenticated"})

    with pytest.raises(Exception, match=REMEDY) as refusal:
        start(other)
    start(owner)

    assert exposed(owner) == []
    assert others in grantees(owner)

    restore(owner)
    execute(owner, re.search(REMEDY, str(refusal.value))[1])
    assert exposed(owner) == []
    start(other)


@pytest.mark.parametrize("start", [sqlalchemy_participant, routine, create_tables])
def test_start_keeps_each_other_grant(login, start):
    url = login("owner")
    script(url)
    create_tables(url)
    execute(url, "CREATE TABLE orders (); GRANT ALL ON trypact_fence TO anon, web_visitor")
    execute(url, "GRANT SELECT, INSERT, UPDATE, DELETE ON trypact_fence TO authenticated")

    start(url)

    may_read = "SELECT has_table_privilege('{}', '{}', 'SELECT')".format
    assert execute(url, may_read("anon", "trypact_fence")) == [(False,)]
    assert execute(url, may_read("authenticated", "trypact_fence")) == [(True,)]
    assert execute(url, may_read("web_visitor", "trypact_fence")) == [(True,)]
    assert execute(url, may_read("anon", "orders")) == [(True,)]


def test_instances_that_start_together_after_a_restore_all_succeed(login):
    url = login("owner")
    script(url)
    create_tables(url)
    restore(url)

    with ThreadPoolExecutor(8) as threads:
        starts = [threads.submit(start, url) for start in (ping, local_pivot, take, relay) * 2]
        for each in starts:
            each.result(SECONDS_MAX)

    assert exposed(url) == []


def test_open_connection_revokes_again_after_a_rollback_and_after_a_restore(login):
    url = login("owner")
    script(url)
    with closing(Session(url)) as session:
        assert session.answer(body("try")) == OK
        restore(url)
        session.execute("BEGIN")
        session.execute("SELECT trypact_enter(%s)", body("confirm"))
        session.execute("ROLLBACK")
        assert exposed(url)

        assert session.answer(body("confirm")) == OK

    assert exposed(url) == []


def test_inbox_revokes_again_after_the_rollback_of_several_messages(login):
    url, inbox = login("owner"), Inbox("shop")
    create_tables(url)
    restore(url)
    with psycopg.connect(url) as connection:
        for _ in range(2):
            inbox.take(connection, Message("shop.paid"))
        connection.rollback()

        inbox.take(connection, Message("shop.paid"))

    assert exposed(url) == []


async def test_consumer_of_another_table_name_waits_until_its_owner_has_revoked(login, caplog):
    url, handled = login("owner"), []
    inbox = Inbox("shop", table=inbox_table(MetaData(), "Shop: 100% inbox"))
    with_engine(url, inbox.create_tables)
    restore(url)
    engine = postgresql_engine(login("billing"))
    handle = Consumer(engine, inbox, lambda *_: handled.append(1)).handle
    delivery = Delivery(Message("shop.paid"), False, None)

    assert not await handle(delivery)
    with psycopg.connect(url) as connection:
        connection.execute(re.search(REMEDY, caplog.text)[1])
    assert await handle(delivery)

    engine.dispose()
    assert (handled, exposed(url)) == ([1], [])

"""The security guide's statements hide trypact's tables from a public role, but not a service."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import psycopg
import pytest
import trypact
from sqlalchemy import Connection, make_url
from trypact.fence import SqlAlchemyFence, postgresql_engine
from trypact.inbox import Consumer, Delivery, Inbox
from trypact.outbox import BranchPublisher, Message, Outbox, Relay
from trypact.testing import Environment

from tests.support.pages import sections
from tests.support.routines import OK, Session, body, skip_body
from tests.support.servers.postgres import PostgresServer
from tests.support.servers.sql import execute

ENABLE, ADMIT_SHOP = sections("docs/how-to/secure.md")["Row level security and Supabase"]
TABLES = ("trypact_fence", "trypact_outbox", "trypact_inbox")
REJECTED = "violates row-level security"
ROLES = ("owner", "shop", "anon")


@pytest.fixture
def urls(postgres_server: PostgresServer) -> Iterator[dict[str, str]]:
    """The URL of each role, for a database that grants its new tables to `anon`."""
    admin = postgres_server.create_database()
    for role in ROLES:
        postgres_server.execute(f"CREATE ROLE {role} LOGIN")
    execute(admin, "GRANT ALL ON SCHEMA public TO owner")
    urls = {role: str(make_url(admin).set(username=role)) for role in ROLES}
    with closing(Session(urls["owner"])) as owner:
        for objects in ("TABLES", "FUNCTIONS", "SEQUENCES"):
            owner.execute(f"ALTER DEFAULT PRIVILEGES GRANT ALL ON {objects} TO anon")
        owner.install()
    engine = postgresql_engine(urls["owner"])
    with engine.begin() as connection:
        Outbox().create_tables(connection)
        Inbox("shop").create_tables(connection)
    engine.dispose()
    yield urls
    postgres_server.drop_database(admin)
    postgres_server.execute(f"DROP ROLE {', '.join(ROLES)}")


async def use_all_tables(url: str) -> None:
    """Run a branch through the routines, and a message through the outbox, fence and inbox."""
    with closing(Session(url)) as routines:
        assert [routines.answer(body(operation)) for operation in ("try", "confirm")] == [OK, OK]
        assert routines.status() == "CONFIRMED"

    handled: list[str] = []
    engine = postgresql_engine(url)
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    shop = trypact.Participant("shop", fence=fence)
    outbox, message = Outbox(), Message("shop.paid", {"order": 17})

    @shop.message("paid")
    def paid(call: trypact.Call[Any], connection: Connection) -> None:
        handled.append("fence")

    with engine.begin() as connection:
        outbox.add(connection, message)
    async with Environment([shop]) as env:
        await Relay(engine, outbox, BranchPublisher(env)).drain()
        await env.run_until_idle()
    consumer = Consumer(engine, Inbox("shop"), lambda *_: handled.append("inbox"))
    for is_duplicate in (False, True):
        assert await consumer.handle(Delivery(message, is_duplicate, None))
    with engine.begin() as connection:
        outbox.add(connection, Message("shop.paid", {"order": 18}))
    engine.dispose()

    assert handled == ["fence", "inbox"]


def tables_with_rows(url: str) -> list[str]:
    return [table for table in TABLES if execute(url, f"SELECT 1 FROM {table}")]


async def test_public_role_reads_all_tables_by_default(urls: dict[str, str]) -> None:
    await use_all_tables(urls["owner"])

    assert tables_with_rows(urls["anon"]) == list(TABLES)


async def test_public_role_neither_reads_nor_changes_the_rows_of_the_owner(
    urls: dict[str, str],
) -> None:
    with closing(Session(urls["owner"])) as owner:
        owner.execute(ENABLE.text)
        # An upgrade runs the script again.
        owner.install()
    await use_all_tables(urls["owner"])

    assert tables_with_rows(urls["anon"]) == []
    for table in TABLES:
        execute(urls["anon"], f"DELETE FROM {table}")
    assert tables_with_rows(urls["owner"]) == list(TABLES)
    with closing(Session(urls["anon"])) as visitor, pytest.raises(psycopg.Error, match=REJECTED):
        visitor.skip(skip_body("cancel"))


async def test_service_that_is_not_the_owner_needs_a_policy(urls: dict[str, str]) -> None:
    grants, policies = ADMIT_SHOP.text.split("\n\n")
    execute(urls["owner"], ENABLE.text + grants)
    with pytest.raises(psycopg.Error, match=REJECTED):
        await use_all_tables(urls["shop"])

    execute(urls["owner"], policies)

    await use_all_tables(urls["shop"])
    assert tables_with_rows(urls["anon"]) == []

"""No way of creating trypact's tables leaves them to a public role, and services keep working."""

import subprocess
from contextlib import closing

import psycopg
import pytest
import trypact
from trypact.fence import SqlAlchemyFence, postgresql_engine
from trypact.inbox import Consumer, Delivery, Inbox
from trypact.outbox import BranchPublisher, Message, Outbox, Relay
from trypact.testing import Environment

from tests.support.pages import sections
from tests.support.routines import OK, Session, body, skip_body
from tests.support.servers.sql import execute
from tests.system.security.supabase import (
    EVERYONE,
    OBJECTS,
    PRIVATE,
    alembic,
    client,
    coordinator,
    create_all,
    create_tables,
    django_migrations,
    dump,
    grantees,
    journal_migrate,
    psycopg_fence,
    script,
)

pytestmark = pytest.mark.postgres

UPGRADES = [script, create_tables, psycopg_fence, django_migrations, coordinator, journal_migrate]


@pytest.mark.parametrize("install", [*UPGRADES, create_all, alembic])
def test_new_tables_are_granted_to_services_and_to_no_public_role(login, install):
    install(login("owner"))

    assert grantees(login("owner")) == [PRIVATE]


@pytest.mark.one_case
@pytest.mark.parametrize("install", UPGRADES)
def test_upgrade_revokes_public_roles_once_and_keeps_a_later_grant(login, install):
    url = login("owner")
    install(url)
    # Tables whose privileges were never revoked have no comments, and all their default privileges.
    kind = "CASE relkind WHEN 'i' THEN 'INDEX' ELSE 'TABLE' END"
    for row in execute(url, f"SELECT {kind}, oid::regclass {OBJECTS} AND relkind IN ('r', 'i')"):
        execute(url, "COMMENT ON {} {} IS NULL".format(*row))
    grant = "GRANT ALL ON ALL TABLES IN SCHEMA public TO {0};"
    grant += "GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO {0}"
    execute(url, grant.format(EVERYONE))

    install(url)
    assert grantees(url) == [PRIVATE]

    execute(url, grant.format("web_visitor"))
    install(url)
    assert max(grantees(url), key=len) == sorted([*PRIVATE, "web_visitor"])


def test_installation_revokes_what_a_restore_has_granted_to_visitors(login):
    url = login("owner")
    script(url)
    dumped = dump(url, "--clean", "--table", "trypact_*")
    subprocess.run([client("psql"), url], input=dumped, check=True, capture_output=True, text=True)
    assert "anon" in grantees(url)[0]

    script(url)
    assert not {"anon", "authenticated"} & set(grantees(url)[0])

    execute(url, "GRANT SELECT, INSERT, UPDATE, DELETE ON trypact_fence TO authenticated")
    script(url)
    assert any("authenticated" in roles for roles in grantees(url))


@pytest.mark.parametrize(
    ("service", "preparation"),
    [
        ("shop", "GRANT SELECT, INSERT, UPDATE, DELETE ON trypact_fence TO shop"),
        ("gateway", "ALTER ROLE gateway SET role = web_visitor"),
    ],
)
def test_prepared_service_of_a_public_role_keeps_working_in_an_upgrade(login, service, preparation):
    script(login("owner"))
    execute(login("owner"), "COMMENT ON INDEX trypact_fence_pkey IS NULL")
    execute(login("owner"), f"GRANT ALL ON trypact_fence TO {EVERYONE}")
    execute(login("postgres"), preparation)

    script(login("owner"))

    with closing(Session(login(service))) as session:
        assert session.answer(body("try")) == OK


def test_visitor_can_neither_read_nor_change_the_fence_through_the_routines(login):
    execute(login("owner"), "ALTER DEFAULT PRIVILEGES REVOKE ALL ON FUNCTIONS FROM PUBLIC")
    script(login("owner"))

    granted = "SELECT DISTINCT grantee FROM information_schema.routine_privileges"
    executors = {
        name for (name,) in execute(login("owner"), f"{granted} WHERE routine_schema = 'public'")
    }
    assert executors == {"PUBLIC", "owner", *PRIVATE}
    for call in (lambda s: s.answer(body("try")), lambda s: s.skip(skip_body("cancel"))):
        with closing(Session(login("authenticator"))) as visitor:
            visitor.execute("SET ROLE anon")
            with pytest.raises(psycopg.errors.InsufficientPrivilege, match="trypact_fence"):
                call(visitor)


@pytest.mark.one_case
@pytest.mark.parametrize("role", ["owner", "billing", "member", "leased_login", "shop"])
async def test_service_uses_all_tables_with_its_own_role(login, role):
    script(login("owner"))
    create_tables(login("owner"))
    (grant_to_shop,) = sections("docs/how-to/secure.md")["Database roles and Supabase"]
    execute(login("owner"), grant_to_shop.text)

    with closing(Session(login(role))) as session:
        assert [session.answer(body(operation)) for operation in ("try", "confirm")] == [OK, OK]
    handled = []
    create_tables(login(role))
    engine = postgresql_engine(login(role))
    shop = trypact.Participant("shop", fence=SqlAlchemyFence(engine))
    shop.message("paid")(lambda call, connection: handled.append("fence"))
    outbox, message = Outbox(), Message("shop.paid", {"order": 17})
    with engine.begin() as connection:
        outbox.add(connection, message)
    async with Environment([shop]) as env:
        await Relay(engine, outbox, BranchPublisher(env)).drain()
        await env.run_until_idle()
    consumer = Consumer(engine, Inbox("shop"), lambda *_: handled.append("inbox"))
    assert await consumer.handle(Delivery(message, False, None))
    engine.dispose()

    assert handled == ["fence", "inbox"]


def test_backup_role_dumps_the_fence(login):
    script(login("owner"))
    with closing(Session(login("owner"))) as session:
        session.answer(body("try", "order-17"))

    dumped = dump(login("backup"))

    assert "order-17" in dumped
    assert "trypact has revoked" in dumped

"""A PostgreSQL database with the roles of Supabase, and each way to create our tables in it."""

import asyncio
import subprocess
import sys
from contextlib import contextmanager
from functools import partial

import psycopg
from alembic.autogenerate import compare_metadata, produce_migrations, render_python_code
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy import MetaData, make_url
from trypact.fence import PsycopgFence, SqlAlchemyFence, fence_table, postgresql_engine
from trypact.fence import _routines as routines
from trypact.inbox import Inbox, inbox_table
from trypact.outbox import Outbox, outbox_table
from trypact_coordinator.journal import maintenance, open_journal

from tests.support.django_stock import database_settings
from tests.support.routines import run_client
from tests.support.servers.programs import require
from tests.support.servers.sql import execute

ROLES = {
    # Supabase's roles. Its migrations run as an administrator that is no superuser.
    "anon": "",
    "authenticated": "",
    "service_role": "BYPASSRLS",
    "authenticator": "LOGIN NOINHERIT IN ROLE anon, authenticated, service_role",
    "owner": "LOGIN CREATEROLE IN ROLE anon, authenticated, service_role",
    "storage_admin": "LOGIN NOINHERIT CREATEROLE IN ROLE authenticator",
    # The roles of another gateway.
    "web_visitor": "",
    "gateway": "LOGIN NOINHERIT IN ROLE web_visitor",
    # The roles of services: a login, a group, a group without members, and the role of a session.
    "billing": "LOGIN",
    "writers": "",
    "member": "LOGIN IN ROLE writers",
    "operator": "LOGIN NOINHERIT IN ROLE writers",
    "future_writers": "",
    "session_role": "",
    "leased_login": "LOGIN NOINHERIT IN ROLE session_role",
    "shop": "LOGIN",
    "backup": "LOGIN IN ROLE pg_read_all_data",
}
PUBLIC = ["PUBLIC", "anon", "authenticated", "web_visitor"]
PRIVATE = ["billing", "future_writers", "service_role", "session_role", "writers"]
EVERYONE = ", ".join(PUBLIC + PRIVATE)
OBJECTS = "FROM pg_class WHERE relnamespace = 'public'::regnamespace"


@contextmanager
def supabase(server):
    """Provide the URL of each role, for a database that grants its new objects to all roles."""
    admin = server.create_database()
    execute(admin, "; ".join(f"CREATE ROLE {name} {options}" for name, options in ROLES.items()))
    execute(admin, "ALTER ROLE leased_login SET role = session_role")
    execute(admin, "GRANT ALL ON SCHEMA public TO owner")
    for objects in ("TABLES", "SEQUENCES", "FUNCTIONS"):
        defaults = "ALTER DEFAULT PRIVILEGES FOR ROLE owner IN SCHEMA public"
        execute(admin, f"{defaults} GRANT ALL ON {objects} TO {EVERYONE}")
    try:
        yield lambda role: str(make_url(admin).set(username=role))
    finally:
        server.drop_database(admin)
        server.execute(f"DROP ROLE {', '.join(ROLES)}")


def grantees(url):
    """Return the distinct lists of the roles that have a privilege on a table or sequence."""
    name = "CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END"
    names = f"ARRAY(SELECT DISTINCT {name} FROM aclexplode(relacl) WHERE grantee <> relowner)"
    rows = execute(url, f"SELECT {names} {OBJECTS} AND relkind IN ('r', 'S')")
    return [list(roles) for roles in {tuple(sorted(roles)) for (roles,) in rows}]


def client(name):
    return require("postgres")[0].resolve().with_name(name)


def dump(url, *options):
    command = [client("pg_dump"), *options, url]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def restore(url):
    """Replace all objects of the owner with those of a dump, which applies default privileges."""
    dumped = dump(url)
    kinds = "'FUNCTION ' || oid::regprocedure FROM pg_proc WHERE pronamespace"
    kinds = f"SELECT {kinds} = 'public'::regnamespace UNION ALL SELECT 'TABLE ' || oid::regclass"
    dropped = execute(url, f"{kinds} {OBJECTS} AND relkind = 'r'")
    execute(url, "; ".join(f"DROP {name} CASCADE" for (name,) in dropped))
    subprocess.run([client("psql"), url], input=dumped, check=True, capture_output=True, text=True)
    assert exposed(url)


def exposed(url):
    """Return the tables and sequences of trypact on which Supabase's visitors have a privilege."""
    roles = "to_regrole('anon'), to_regrole('authenticated')"
    visitors = f"SELECT FROM aclexplode(relacl) WHERE grantee IN ({roles})"
    query = f"SELECT relname {OBJECTS} AND relname !~ '^django' AND EXISTS ({visitors})"
    return sorted(name for (name,) in execute(url, query))


def all_tables():
    metadata = MetaData()
    for define in (fence_table, outbox_table, inbox_table):
        define(metadata)
    return metadata


def with_engine(url, work):
    engine = postgresql_engine(url)
    with engine.begin() as connection:
        work(connection)
    engine.dispose()


def script(url):
    run_client(url, routines.script("postgresql"))


def create_tables(url):
    with_engine(url, lambda connection: SqlAlchemyFence(connection.engine).create_tables())
    with_engine(url, Outbox().create_tables)
    with_engine(url, Inbox("shop").create_tables)


def psycopg_fence(url):
    PsycopgFence(partial(psycopg.connect, url), table="public.Shop's fence").create_tables()


def create_all(url):
    with_engine(url, all_tables().create_all)


def alembic(url):
    def autogenerate_and_run(connection):
        context = MigrationContext.configure(connection)
        code = render_python_code(produce_migrations(context, all_tables()).upgrade_ops)
        imports = "import sqlalchemy as sa; from sqlalchemy.dialects import mysql"
        exec(f"{imports}\nif True:\n{code}", {"op": Operations(context)})
        assert compare_metadata(context, all_tables()) == []

    with_engine(url, autogenerate_and_run)


def django_migrations(url):
    databases = {"default": database_settings(make_url(url))}
    program = f"""
import django
from django.conf import settings
from django.core.management import call_command
settings.configure(DATABASES={databases}, INSTALLED_APPS=["trypact.django"])
django.setup()
call_command("migrate", "trypact", "0001")
call_command("migrate")
"""
    subprocess.run([sys.executable, "-c", program], check=True, capture_output=True)
    # Django's own table is not the subject of these tests.
    execute(
        url, f"REVOKE ALL ON django_migrations, django_migrations_id_seq FROM {', '.join(PUBLIC)}"
    )


def coordinator(url):
    async def start():
        journal = open_journal(url)
        await journal.open("test")
        await journal.close()

    asyncio.run(start())


def journal_migrate(url):
    asyncio.run(maintenance.migrate(url))

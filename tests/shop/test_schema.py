"""The tables of the shop on each server, and the command `trypact shop schema`."""

from importlib import import_module

import pytest
from click.testing import CliRunner
from sqlalchemy import Column, DateTime, MetaData, String, Table, func, inspect, select
from trypact._concurrency.clock import now_us
from trypact_shop.cli.schema import schema
from trypact_shop.runtime.persistence.database import open_database, time_s
from trypact_shop.runtime.persistence.storage import SqlStorage
from trypact_shop.runtime.process.endpoints import ENDPOINTS

from tests.support.routines import run_client
from tests.support.shop.deployments import create_database

pytestmark = pytest.mark.long


@pytest.mark.parametrize("server", ["postgresql", "mariadb", "mysql"])
def test_schema_creates_all_tables_of_each_service(
    request: pytest.FixtureRequest, server: str
) -> None:
    for name in ENDPOINTS:
        storage = import_module(f"trypact_shop.participants.{name}.process").service().storage
        if not isinstance(storage, SqlStorage):
            continue
        printed = CliRunner().invoke(schema, [name, "--database", server])
        assert printed.exit_code == 0, printed.output
        url = create_database(request, server)
        run_client(url, printed.output)
        engine = open_database(url, MetaData())
        imported = set(inspect(engine).get_table_names())
        engine.dispose()

        # The service checks the columns, and creates missing tables.
        with storage.open(url) as (opened, _):
            assert set(inspect(opened).get_table_names()) == imported, name


@pytest.mark.parametrize("server", ["mariadb", "mysql"])
def test_both_schemes_open_a_database_with_exact_texts_and_times_in_utc(
    request: pytest.FixtureRequest, server: str
) -> None:
    for scheme in ("mysql", "mariadb"):
        notes = Table(
            "notes",
            MetaData(),
            Column("name", String(8), primary_key=True),
            Column("time", DateTime(timezone=True), server_default=func.now()),
        )
        url = create_database(request, server).replace(server, scheme, 1)
        engine = open_database(url, notes.metadata)
        with engine.begin() as connection:
            connection.execute(notes.insert(), [{"name": name} for name in ("a", "A", "a ", "😀")])
            written_at = connection.scalars(select(func.max(notes.c.time))).one()
        engine.dispose()

        # The server's time zone is at least an hour ahead.
        assert abs(time_s(written_at) - now_us() / 1e6) < 1_800

"""The command `trypact shop schema`."""

from importlib import import_module

import pytest
from click.testing import CliRunner
from sqlalchemy import MetaData, inspect
from trypact_shop.cli.schema import schema
from trypact_shop.runtime.database import open_database
from trypact_shop.runtime.endpoints import ENDPOINTS
from trypact_shop.runtime.storage import SqlStorage

from tests.integration.shop.conftest import create_database


@pytest.mark.parametrize("server", ["postgresql", "mariadb"])
def test_schema_creates_all_tables_of_each_service(
    request: pytest.FixtureRequest, server: str
) -> None:
    for name in ENDPOINTS:
        storage = import_module(f"trypact_shop.{name}.__main__").service().storage
        if not isinstance(storage, SqlStorage):
            continue
        printed = CliRunner().invoke(schema, [name, "--database", server])
        assert printed.exit_code == 0, printed.output
        url = create_database(request, server)
        engine = open_database(url, MetaData())
        with engine.begin() as connection:
            for statement in printed.output.split(";\n")[:-1]:
                connection.exec_driver_sql(statement)
        imported = set(inspect(engine).get_table_names())
        engine.dispose()

        # The service checks the columns, and creates missing tables.
        with storage.open(url) as (opened, _):
            assert set(inspect(opened).get_table_names()) == imported, name

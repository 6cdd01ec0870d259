"""The Django application `trypact.django`, in a project with a database of each kind."""

import json
import os
import re
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, MetaData, NullPool, create_engine, inspect, make_url
from trypact.fence import fence_table
from trypact.inbox import inbox_table
from trypact.outbox import outbox_table

from tests.sdk.fence.former_rows import FORMER, assert_converted
from tests.sdk.fence.stored_rows import SqlRows
from tests.support.repository import ROOT

pytestmark = pytest.mark.processes

PACKAGE = "tests.sdk.django_app"


@pytest.fixture
def urls(tmp_path: Path, postgres_url: str, mariadb_url: str, mysql_url: str) -> dict[str, str]:
    """The empty databases of the project, by alias."""
    return {
        "default": f"sqlite:///{tmp_path / 'shop.db'}",
        "postgresql": str(make_url(postgres_url).set(drivername="postgresql+psycopg")),
        "mariadb": mariadb_url.replace("mysql:", "mysql+pymysql:"),
        "mysql": mysql_url.replace("mysql:", "mysql+pymysql:"),
        "reports": f"sqlite:///{tmp_path / 'reports.db'}",
    }


def manage(urls: dict[str, str], *commands: str) -> str:
    ran = subprocess.run(
        [sys.executable, "-m", f"{PACKAGE}.project", *commands],
        env={**os.environ, "DATABASES": json.dumps(urls)},
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert ran.returncode == 0, ran.stdout + ran.stderr
    return ran.stdout + ran.stderr


def schema(engine: Engine) -> dict[str, dict[str, Any]]:
    """Describe the tables of trypact, without the names that a database generates."""
    found = inspect(engine)
    # On SQLite, SQLAlchemy 2.0.40 includes the neighbouring constraints in the text of a check.
    can_read_checks = engine.name != "sqlite" or not version("sqlalchemy").startswith("2.0.")
    return {
        table: {
            "columns": [
                (
                    column["name"],
                    column["type"].compile(engine.dialect).split()[0],
                    column["nullable"],
                )
                for column in found.get_columns(table)
            ],
            "key": found.get_pk_constraint(table)["constrained_columns"],
            "unique": [each["column_names"] for each in found.get_unique_constraints(table)],
            "indexes": {
                index["name"]: index["column_names"]
                for index in found.get_indexes(table)
                if not index["unique"]
            },
            "checks": {
                check["name"]: re.findall(r"\w+", check["sqltext"])
                for check in found.get_check_constraints(table)
                if can_read_checks
            },
        }
        for table in found.get_table_names()
        if table.startswith("trypact_")
    }


def collations(engine: Engine) -> list[Any]:
    """Return the collation of each column on MySQL, whether its own or that of its table."""
    if engine.dialect.name not in ("mysql", "mariadb"):
        return []
    query = """
        SELECT table_name, column_name, collation_name FROM information_schema.columns
        WHERE table_schema = database() AND left(table_name, 8) = 'trypact_' ORDER BY 1, 2"""
    with engine.connect() as connection:
        return list(connection.exec_driver_sql(query))


def test_django_migrations_create_the_tables_of_the_sdk_where_routers_allow_it(
    urls: dict[str, str],
) -> None:
    migrate = [f"migrate --database {alias}" for alias in urls]
    manage(urls, "check --fail-level WARNING", "makemigrations --check", *migrate)
    metadata = MetaData()
    for define in (fence_table, outbox_table, inbox_table):
        define(metadata)

    assert schema(create_engine(urls.pop("reports"), poolclass=NullPool)) == {}
    for url in urls.values():
        engine = create_engine(url, poolclass=NullPool)
        migrated = schema(engine), collations(engine)
        tables = dict(metadata.tables)
        if engine.name not in ("mysql", "mariadb"):
            del tables["trypact_outbox_keys"]
        metadata.drop_all(engine, list(tables.values()), checkfirst=False)
        metadata.create_all(engine, list(tables.values()))
        assert migrated == (schema(engine), collations(engine))


def test_django_migration_converts_the_rows_of_0_9(urls: dict[str, str]) -> None:
    del urls["reports"], urls["mysql"]
    manage(urls, *(f"migrate trypact 0003 --database {alias}" for alias in urls))
    stores = [SqlRows(create_engine(url, poolclass=NullPool)) for url in urls.values()]
    for rows in stores:
        rows.write(*FORMER)

    manage(urls, *(f"migrate --database {alias}" for alias in urls))

    for rows in stores:
        assert_converted(rows)


@pytest.mark.soak
def test_django_empties_the_tables_between_tests(urls: dict[str, str]) -> None:
    output = manage(urls, f"test --noinput {PACKAGE}.project_tests")

    assert "Ran 2 tests" in output

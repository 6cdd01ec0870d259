"""The command `schema`."""

import os
from importlib import import_module
from importlib.resources import files
from typing import Any

import click
lazy from sqlalchemy import MetaData, create_mock_engine
lazy from trypact.fence import fence_table

from trypact_shop.runtime.process.endpoints import ENDPOINTS
lazy from trypact_shop.participants.order.storage.shards import SHARDS_VARIABLE
lazy from trypact_shop.runtime.persistence.database import create_tables

# Importing the tables here would slow down the start of all commands.
_FOLDER = files("trypact_shop.participants")
# Each service with SQL tables -> their module.
_TABLES = {"order": "storage.tables"} | {
    name: "tables" for name in ENDPOINTS if (_FOLDER / name / "tables.py").is_file()
}
_DIALECTS = {
    "postgresql": "postgresql+psycopg",
    "mysql": "mysql+pymysql",
    "mariadb": "mariadb+pymysql",
    "sqlite": "sqlite",
}


@click.command()
@click.argument("service", type=click.Choice(list(_TABLES)), default="order")
@click.option(
    "--database",
    type=click.Choice(list(_DIALECTS)),
    default="postgresql",
    show_default=True,
    help="The SQL dialect.",
)
@click.option(
    "--shards",
    type=click.IntRange(1, 64),
    help="The number of shards of the order tables; by default TRYPACT_SHOP_SHARDS, or 2.",
)
def schema(service: str, database: str, shards: int | None) -> None:
    """Print the statements that create the tables of a service, to run them manually."""
    if shards is not None:
        os.environ[SHARDS_VARIABLE] = str(shards)

    def show(statement: Any, *_: Any, **__: Any) -> None:
        text = str(statement.compile(dialect=engine.dialect)).strip()
        click.echo(f"{text.removesuffix(';')};\n")

    engine = create_mock_engine(f"{_DIALECTS[database]}://", show)
    tables = import_module(f"trypact_shop.participants.{service}.{_TABLES[service]}")
    create_tables(engine, tables.metadata, checkfirst=False)
    fence_table(MetaData()).metadata.create_all(engine, checkfirst=False)

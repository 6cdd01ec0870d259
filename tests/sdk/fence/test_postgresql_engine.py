"""`postgresql_engine`: one statement for many rows, and tests of idle connections only."""

from collections.abc import Iterator
from typing import Any

import pytest
from sqlalchemy import Column, Engine, Integer, MetaData, NullPool, Table, event, insert, text
from sqlalchemy.exc import DBAPIError
from trypact._drivers.sqlalchemy import engine_factories
from trypact.fence import postgresql_engine

from tests.support.servers.postgres import PostgresServer

TERMINATE = "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE datname = '{}'"


@pytest.fixture
def engine(postgres_url: str) -> Iterator[Engine]:
    engine = postgresql_engine(postgres_url)
    yield engine
    engine.dispose()


def terminate_sessions(server: PostgresServer, engine: Engine) -> None:
    server.execute(TERMINATE.format(engine.url.database))


def test_postgresql_engine_inserts_many_rows_in_one_statement(engine: Engine) -> None:
    numbers = Table("numbers", MetaData(), Column("number", Integer, primary_key=True))
    numbers.create(engine)
    statements: list[str] = []

    @event.listens_for(engine, "before_cursor_execute")
    def executed(connection: Any, cursor: Any, statement: str, *_: Any) -> None:
        statements.append(statement)

    with engine.begin() as connection:
        connection.execute(insert(numbers), [{"number": number} for number in range(500)])
        assert [statement.count("::INTEGER") for statement in statements] == [500]
        assert connection.scalar(text("SELECT count(*) FROM numbers")) == 500


def test_postgresql_engine_replaces_idle_connections_after_restart(
    engine: Engine, postgres_server: PostgresServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    with engine.connect(), engine.connect():
        pass
    terminate_sessions(postgres_server, engine)
    monkeypatch.setattr(engine_factories, "TESTED_AFTER_S", 0.0)

    with engine.connect() as one, engine.connect() as other:
        assert [one.scalar(text("SELECT 1")), other.scalar(text("SELECT 1"))] == [1, 1]


def test_postgresql_engine_does_not_test_connections_in_use(
    engine: Engine, postgres_server: PostgresServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine_factories, "TESTED_AFTER_S", 60.0)
    with engine.connect():
        pass
    terminate_sessions(postgres_server, engine)

    with engine.connect() as connection, pytest.raises(DBAPIError):
        connection.execute(text("SELECT 1"))
    with engine.connect() as connection:
        assert connection.scalar(text("SELECT 1")) == 1


def test_postgresql_engine_accepts_another_pool(postgres_url: str) -> None:
    engine = postgresql_engine(postgres_url, poolclass=NullPool)

    with engine.connect() as connection:
        assert connection.scalar(text("SELECT 1")) == 1


@pytest.mark.parametrize("url", ["mysql+pymysql://shop@db/stock", "postgresql+asyncpg://db/stock"])
def test_postgresql_engine_rejects_url_without_synchronous_postgresql(url: str) -> None:
    with pytest.raises(ValueError, match="must be a postgresql:// URL with a sync driver"):
        postgresql_engine(url)

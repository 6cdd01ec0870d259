"""Each part logs in to MySQL without TLS as a user whose password the server has not cached."""

import re
from collections.abc import Iterator
from urllib.parse import quote

import pytest
from sqlalchemy import MetaData, text
from sqlalchemy.ext.asyncio import create_async_engine
from trypact.outbox._message_cli import engine_of
from trypact_coordinator.journal import open_journal
from trypact_shop.runtime.persistence.database import open_database

from tests.support.repository import ROOT
from tests.support.servers.sql import execute

USER = text("SELECT current_user()")


@pytest.fixture
def url_of(mysql_url: str) -> Iterator:
    """Return a function that creates the user with a password, and returns its URL."""

    def create(password: str) -> str:
        execute(mysql_url, f"CREATE USER newcomer IDENTIFIED BY '{password}'")
        execute(mysql_url, f"GRANT ALL ON {mysql_url.rpartition('/')[2]}.* TO newcomer")
        return re.sub("//.*@", f"//newcomer:{quote(password, safe='')}@", mysql_url)

    yield create
    execute(mysql_url, "DROP USER newcomer")


async def test_journal_logs_in(url_of) -> None:
    journal = open_journal(url_of("hunter @/ä€"))
    term = await journal.open("me")
    await journal.close()

    assert term.epoch == 1


@pytest.mark.soak
def test_sample_shop_logs_in(url_of) -> None:
    engine = open_database(url_of("hunter @/ä€"), MetaData())
    with engine.connect() as connection:
        assert connection.scalar(USER) == "newcomer@%"
    engine.dispose()


@pytest.mark.soak
def test_commands_of_the_outbox_log_in(url_of) -> None:
    engine = engine_of(url_of("hunter @/ä€"))
    with engine.connect() as connection:
        assert connection.scalar(USER) == "newcomer@%"
    engine.dispose()


async def test_asyncmy_logs_in_with_the_documented_parameter(url_of) -> None:
    page = (ROOT / "docs/reference/databases.md").read_text()
    (parameter,) = re.findall(r"asyncmy \S+ needs `(\?\S+)`", page)
    engine = create_async_engine(url_of("hunter").replace("mysql:", "mysql+asyncmy:") + parameter)
    async with engine.connect() as connection:
        assert await connection.scalar(USER) == "newcomer@%"
    await engine.dispose()

"""`trypact journal test`, and the database on which it runs."""

import json
import signal
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import psycopg
import pytest
from trypact_coordinator.cli.errors import CommandError
from trypact_coordinator.cli.journal import journal
from trypact_coordinator.core.errors import InvalidArgument, NotAJournal
from trypact_coordinator.journal_conformance import MODULES, database
from trypact_coordinator.journal_conformance.database import ScratchDatabase, UnsuitableDatabase
from trypact_coordinator.journal_conformance.runner import CaseResult

from tests.support.cli import run_process, start
from tests.support.pages import sections
from tests.support.servers import sql
from tests.support.servers.postgres import PostgresServer

pytestmark = pytest.mark.long

# Selects two groups of the suite, and plants a bug that one case detects.
PLANTED_BUG = """
from trypact_coordinator import journal_conformance
from trypact_coordinator.journal.sql_journal import SqlJournal

async def causes(self):
    return []

SqlJournal.causes = causes
journal_conformance.MODULES = ("backlog", "takeover")
"""


def execute(url: str, statement: Any) -> list[Any]:
    with psycopg.connect(url, autocommit=True) as connection:
        cursor = connection.execute(statement)
        return cursor.fetchall() if cursor.description else []


def objects(url: str) -> list[str]:
    """Return the names of all tables, indexes and functions."""
    query = "SELECT relname FROM pg_class WHERE relnamespace = 'public'::regnamespace UNION "
    query += "SELECT proname FROM pg_proc WHERE pronamespace = 'public'::regnamespace"
    return [name for (name,) in execute(url, query)]


def assert_all_passed(lines: list[str]) -> None:
    groups, counts, statuses = zip(*(line.split() for line in lines[1:-2]), strict=True)
    assert (groups, set(statuses)) == (MODULES, {"passed"})
    assert lines[-1].endswith(f": {sum(map(int, counts))} passed")


@pytest.fixture
def other_url(postgres_server: PostgresServer) -> Iterator[str]:
    url = postgres_server.borrow_database()
    yield url
    postgres_server.return_database(url)


@pytest.mark.parametrize("url", ["memory:", "sqlite:///journal.db", "oracle://ann:secret@db/x"])
def test_scratch_database_rejects_url_without_server(url: str) -> None:
    with pytest.raises(InvalidArgument, match="names no database server") as caught:
        ScratchDatabase([url])

    assert "secret" not in str(caught.value)


def test_scratch_database_rejects_any_url_with_tables(postgres_url: str, other_url: str) -> None:
    execute(other_url, "CREATE TABLE transactions (n int)")

    for urls in ([other_url], [postgres_url, other_url]):
        with pytest.raises(UnsuitableDatabase, match=r"has public\.transactions"):
            ScratchDatabase(urls).__enter__()

    assert (objects(postgres_url), objects(other_url)) == ([], ["transactions"])


def test_scratch_database_rejects_mariadb_with_tables(
    mariadb_server: Any, mariadb_url: str
) -> None:
    mariadb_server.execute(f"CREATE TABLE {mariadb_url.rpartition('/')[2]}.orders (n int)")

    with pytest.raises(UnsuitableDatabase, match="has `orders`"):
        ScratchDatabase([mariadb_url]).__enter__()


def test_scratch_database_rejects_urls_of_different_databases(
    postgres_url: str, other_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("trypact_coordinator.journal_conformance.database._NODE_ATTEMPTS", 1)

    with pytest.raises(UnsuitableDatabase, match="lacks the tables"):
        ScratchDatabase([postgres_url, other_url]).__enter__()

    assert objects(postgres_url) == objects(other_url) == []


def test_scratch_database_drops_only_the_journal(postgres_url: str) -> None:
    with ScratchDatabase([postgres_url]):
        execute(postgres_url, "CREATE TABLE orders (n int)")

    assert objects(postgres_url) == ["orders"]


@pytest.mark.parametrize("is_before_journal", [True, False])
def test_scratch_database_keeps_a_table_that_appears_during_its_start(
    postgres_url: str, monkeypatch: pytest.MonkeyPatch, is_before_journal: bool
) -> None:
    name, open_and_close = "shards" if is_before_journal else "orders", database._open_and_close

    async def with_other_client(url: str) -> None:
        if not is_before_journal:
            await open_and_close(url)
        execute(url, f"CREATE TABLE {name} (n int)")
        if is_before_journal:
            await open_and_close(url)

    monkeypatch.setattr(database, "_open_and_close", with_other_client)
    with suppress(NotAJournal), ScratchDatabase([postgres_url]):
        pass

    assert objects(postgres_url) == [name]


@pytest.mark.soak
@pytest.mark.processes
async def test_journal_test_reports_failed_and_skipped_cases(
    postgres_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text(PLANTED_BUG)
    (tmp_path / "conftest.py").write_text("raise SystemExit")
    (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = --unknown")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setenv("PYTEST_ADDOPTS", "--unknown")
    monkeypatch.setenv("PYTEST_PLUGINS", "unknown")

    # No proxy can be put before this address.
    url = f"{postgres_url}?hostaddr=127.0.0.1"
    result = await run_process("journal", "test", url, "-o", "json", cwd=tmp_path)

    cases = json.loads(result.out)
    assert [case["status"] for case in cases[:6]] == ["passed"] * 4 + ["failed"] * 2
    assert [case["status"] for case in cases[7:]] == ["skipped"] * 2
    assert cases[4]["message"].startswith("AssertionError: assert [] == [CauseCount(")
    assert "await journal.causes()" in cases[4]["trace"][-1]
    assert cases[0]["server"].startswith("PostgreSQL 1")
    assert "backlog ....FF\n" in result.err
    assert (result.code, "2 of 9 cases fail" in result.error) == (1, True)
    assert objects(postgres_url) == []


def test_journal_test_fails_when_a_case_is_skipped(
    postgres_url: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    results = [CaseResult("find", "a"), CaseResult("find", "b"), CaseResult("takeover", "c")]
    results.append(CaseResult("takeover", "d", "skipped", "not staged"))
    monkeypatch.setattr("trypact_coordinator.cli.journal.run_suite", lambda *_: results)
    monkeypatch.setattr(signal, "signal", lambda *_: None)

    with pytest.raises(CommandError, match="is incomplete") as caught:
        journal.main(["test", postgres_url], standalone_mode=False)

    assert caught.value.exit_code == 1
    assert caught.value.cause == "1 of 4 cases were skipped: not staged"
    *lines, total = (" ".join(line.split()) for line in capsys.readouterr().out.splitlines())
    assert lines[:3] == ["GROUP CASES", "find 2 passed", "takeover 1 passed, 1 skipped"]
    assert lines[3:] == ["", "skipped: d", "=> not staged", ""]
    assert total.endswith(": 3 passed, 1 skipped")


@pytest.mark.soak
@pytest.mark.parametrize("sent", [signal.SIGINT, signal.SIGTERM])
async def test_journal_test_empties_the_database_when_it_is_interrupted(
    postgres_url: str, sent: signal.Signals
) -> None:
    process = await start("journal", "test", postgres_url)
    assert process.stderr is not None
    await process.stderr.readuntil(b"contract ...")

    process.send_signal(sent)
    out, err = await process.communicate()

    assert (process.returncode, out, err.split()[-1]) == (130, b"", b"interrupted")
    assert objects(postgres_url) == []


@pytest.mark.soak
async def test_journal_test_passes_on_postgres_without_privileges(
    postgres_server: PostgresServer, postgres_url: str
) -> None:
    postgres_server.execute("CREATE ROLE tester LOGIN")
    execute(postgres_url, "GRANT USAGE, CREATE ON SCHEMA public TO tester")
    url = f"{postgres_url}?user=tester"
    command, shown = sections("docs/how-to/deploy.md")["Test a database server"]
    *arguments, _ = command.text.splitlines()[-1].split()[1:]

    result = await run_process(*arguments, url, url)

    lines, shown_lines = result.out.splitlines(), shown.text.splitlines()
    assert result.code == 0, result.out
    assert [line.split() for line in lines[:2]] == [line.split() for line in shown_lines[:2]]
    assert_all_passed(lines)
    assert objects(postgres_url) == []


@pytest.mark.soak
@pytest.mark.mariadb
@pytest.mark.timeout(900)
async def test_journal_test_passes_across_galera_nodes(galera_url: tuple[str, ...]) -> None:
    result = await run_process("journal", "test", *galera_url)

    lines = result.out.splitlines()
    assert result.code == 0, result.out
    assert "MariaDB" in lines[-1]
    assert_all_passed(lines)
    assert sql.execute(galera_url[0], "SHOW TABLES") == []

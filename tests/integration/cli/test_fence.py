"""`trypact fence`, against real databases and a coordinator process."""

import sys
from contextlib import closing
from pathlib import Path

import pytest
from trypact import Client
from trypact.clock import now_us
from trypact.fence import SqlAlchemyFence, cli, routines

from tests.support.cli import run, serving
from tests.support.routines import Session, body

SECRET = "p4ssw0rd"


@pytest.mark.parametrize("dialect", routines.DIALECTS)
async def test_fence_sql_prints_the_script_without_a_coordinator(dialect: str) -> None:
    printed = await run("fence", "sql", dialect)
    goose = await run("fence", "sql", dialect, "--format", "goose")

    assert (printed.code, printed.out, printed.err) == (0, routines.script(dialect), "")
    assert goose.out.startswith("-- +goose Up\n")


@pytest.mark.processes
@pytest.mark.parametrize("name", ["postgres", "mariadb", "mysql"])
async def test_fence_clean_removes_the_rows_of_the_routines(
    request: pytest.FixtureRequest, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = request.getfixturevalue(f"{name}_url")
    monkeypatch.setattr(cli, "_PROGRESS_EVERY", 2)
    async with serving(tmp_path / "journal.db") as coordinator:
        server = coordinator.address
        token = (await run("token", "create", "ada", "--scope", "admin", server=server)).out.strip()
        monkeypatch.setenv("TRYPACT_TOKEN", token)
        async with Client(server) as client:
            for xid in ("ended", "recent"):
                await client.decision(xid, cancel_if_unknown=True)
        with closing(Session(url)) as session:
            session.install()
            session.answer(body("try", "ended"))
            session.answer(body("cancel", "ended"))
            session.answer(body("try", "ended", branch_id="c"), lambda: ("refuse", "no"))
            session.answer(body("deliver", "ended", branch_id="d"))
            session.answer(body("try", "orphan"))
            session.answer(body("cancel", "recent"))
            # Five minutes pass for the command, but the last row stays recent.
            defaults = SqlAlchemyFence.__init__.__kwdefaults__
            monkeypatch.setitem(defaults, "now", lambda: now_us() + 301_000_000)
            session.execute(
                "UPDATE trypact_fence SET updated_at = 2 * updated_at WHERE xid = 'recent'"
            )
            session.execute("COMMIT")

            denied = await run("fence", "clean", url, "--older-than", "5m", server=server)
            early = await run("fence", "clean", url, server=server, token=token)
            done = await run(
                "fence", "clean", url, "--older-than", "5m", server=server, token=token
            )
            left = session.execute("SELECT xid FROM trypact_fence WHERE xid <> '' ORDER BY xid")

    assert "TRYPACT_TOKEN" in denied.error
    assert (early.code, early.out) == (0, "")
    assert (done.code, done.out, left) == (6, "orphan\n", [("orphan",), ("recent",)])
    assert done.err.startswith("2 transactions checked\nRows deleted: 3. ")
    assert "orphaned reservations" in done.error


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        ([f"postgres://a:{SECRET}@127.0.0.1:1/shop"], 1, "Connection refused"),
        ([f"mysql://a:{SECRET}@127.0.0.1:1/shop"], 1, "Connection refused"),
        ([f"mysql://a:{SECRET}@127.0.0.1:1/shop?parseTime=true"], 1, "parseTime"),
        ([f"mysql://a:{SECRET}@x@127.0.0.1:1/shop"], 2, "percent-encode"),
        ([f"a:{SECRET}@tcp(127.0.0.1:1)/shop"], 2, "SCHEME://"),
        (["mysql://127.0.0.1:1/shop", "--older-than", "299s"], 2, "at least 5m"),
    ],
)
async def test_fence_clean_explains_errors_without_the_password(
    arguments: list[str], code: int, message: str
) -> None:
    failed = await run("fence", "clean", *arguments)

    assert failed.code == code
    assert message in failed.error
    assert SECRET not in failed.out + failed.err


async def test_fence_clean_names_the_extra_of_a_missing_driver(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(sys.modules, "pymysql", None)

    failed = await run("fence", "clean", "mysql://127.0.0.1:1/shop")

    assert "pip install 'trypact[mysql]'" in failed.error

"""The command `trypact conformance`, against participants in other processes."""

import contextlib
import json
import os
import signal
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from tests.sdk.testing.warehouse import Warehouse
from tests.support.cli import Result, run_process
from tests.support.servers.process import ServerProcess, start_coordinator

pytestmark = pytest.mark.processes

PIECE = '{"pieces": 1}'
WAIVERS = ("--waive", "probe", "--waive", "restart")
KIOSK = """
import sys
from sqlalchemy import text
import trypact
from trypact.fence import SqlAlchemyFence, sqlite_engine

engine = sqlite_engine("kiosk.db")
fence = SqlAlchemyFence(engine)
fence.create_tables()
with engine.begin() as connection:
    connection.execute(text("CREATE TABLE IF NOT EXISTS sold (n INT, held INT)"))
    if connection.execute(text("SELECT count(*) FROM sold")).scalar() == 0:
        connection.execute(text("INSERT INTO sold VALUES (0, 0)"))
kiosk = trypact.Participant("kiosk", fence=fence)


@kiosk.tcc("sell")
class Sell:
    def try_(self, call, connection):
        if call.request["n"] < 0:
            raise trypact.Refuse("not sold")
        connection.execute(text("UPDATE sold SET held = held + 1"))
        return trypact.PENDING if call.request["n"] == 0 else None

    def confirm(self, call, connection):
        connection.execute(text("UPDATE sold SET held = held - 1, n = n + 1"))

    def cancel(self, call, connection):
        connection.execute(text("UPDATE sold SET held = held - 1"))


if __name__ == "__main__":
    import logging

    logging.basicConfig(level=logging.INFO)
    kiosk.run(sys.argv[1], grace=0.1)
"""
RESTART = """
import os, signal, subprocess, sys
pid, address = open("pid").read(), sys.argv[1]
os.kill(int(pid), signal.SIGKILL)
process = subprocess.Popen(
    [sys.executable, "kiosk.py", address],
    stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
)
open("pid", "w").write(str(process.pid))
"""
DECLINE = """
import sys
from kiosk import engine, fence
with engine.begin() as connection:
    fence.complete(connection, sys.argv[1], "b", "try", refused="declined")
"""
STATE = """
import sqlite3
print(sqlite3.connect("kiosk.db").execute("SELECT * FROM sold").fetchall())
"""


async def run_conformance(*arguments: str, cwd: Path | None = None) -> Result:
    return await run_process("conformance", *arguments, cwd=cwd)


@pytest.fixture
async def address(warehouse: Warehouse) -> AsyncIterator[str]:
    async with warehouse.participant.serve() as server:
        yield server.endpoint


@pytest.fixture
def coordinator(tmp_path: Path) -> Iterator[str]:
    process, address = start_coordinator(f"sqlite:///{tmp_path}/journal.db")
    yield address
    process.kill()


async def test_conformance_command_exits_1_when_an_omitted_check_is_not_waived(
    address: str,
) -> None:
    ran = await run_conformance(address, "warehouse.notify", "--kind", "message", *WAIVERS[2:])

    assert ran.code == 1
    assert "was checked only in part" in ran.error
    assert ran.error.rstrip().endswith("or add --waive probe")


async def test_conformance_command_exits_0_when_omitted_checks_are_waived(address: str) -> None:
    options = ("--payload", PIECE, "--waive", "refused-payload", *WAIVERS)
    ran = await run_conformance(address, "warehouse.reserve", *options)

    assert ran.code == 0, ran.err
    header, *rows = ran.out.splitlines()
    assert header.split() == ["STATUS", "CASE", "DESCRIPTION"]
    assert rows[2].split()[:2] == ["passed", "try-and-confirm"]
    assert "not checked (refused-payload): supply a payload that the action refuses." in ran.out
    assert rows[-2:] == [
        (
            "warehouse.reserve: 11 passed, 3 not applicable, 15 not checked "
            "(probe, refused-payload, restart)"
        ),
        "To find lost updates and overselling, use production's kind of database, not SQLite.",
    ]


async def test_conformance_command_shows_failed_calls_and_exits_1(address: str) -> None:
    ran = await run_conformance(address, "warehouse.reserve", "--payload", '{"pieces": 99}')

    assert ran.code == 1
    assert ["failed", "try-and-cancel"] in [row.split()[:2] for row in ran.out.splitlines()]
    assert "    Try #1 of branch b returned REFUSED: sold_out: 10 left" in ran.out
    assert "    => Try was refused. Pass a payload that this action accepts." in ran.out
    assert "is not conformant" in ran.error


async def test_conformance_command_prints_json(address: str) -> None:
    options = ("--kind", "message", "-o", "json", *WAIVERS)
    ran = await run_conformance(address, "warehouse.notify", *options)

    assert ran.code == 0, ran.err
    assert [(row["case"], row["status"]) for row in json.loads(ran.out)] == [
        ("atomicity", "not checked"),
        ("duplicate-delivery", "not checked"),
        ("concurrent-deliveries", "not checked"),
        ("inspect-branches", "passed"),
        ("inspect-changes", "passed"),
        ("skip-branch", "passed"),
        ("crash-after-delivery", "not checked"),
        ("decimal-places", "not applicable"),
        ("lost-update-in-delivery", "not checked"),
    ]


async def test_conformance_command_exits_1_when_the_address_is_unreachable(tmp_path: Path) -> None:
    ran = await run_conformance(f"unix:{tmp_path}/unused", "a.b", "--request-timeout", "100ms")

    assert ran.code == 1
    assert "start the participant" in ran.error


@pytest.mark.one_case
@pytest.mark.parametrize(
    ("action", "kind", "payload", "why"),
    [
        ("warehouse.reserv", "tcc", PIECE, "hint (notice), move (saga)"),
        ("warehouse.reserve", "message", PIECE, "hint (notice), move (saga)"),
        ("warehouse.reserve", "tcc", "{n:1}", "{n:1} is not valid JSON"),
        ("warehouse.reserve", "tcc", f"'{PIECE}'", "is not valid JSON"),
        ("warehouse.reserve", "tcc", "pieces=1", "pass --raw"),
    ],
)
async def test_conformance_command_exits_2_for_an_unserved_action_or_bad_json(
    address: str, action: str, kind: str, payload: str, why: str
) -> None:
    ran = await run_conformance(address, action, "--kind", kind, "--payload", payload)

    assert ran.code == 2
    assert why in ran.error
    assert not ran.out


async def test_conformance_command_exits_2_for_a_coordinator_address(coordinator: str) -> None:
    ran = await run_conformance(coordinator, "warehouse.reserve", "--payload", PIECE)

    assert ran.code == 2
    assert "Pass the address of a participant" in ran.err


async def test_conformance_command_names_a_failing_probe(address: str) -> None:
    ran = await run_conformance(
        address, "warehouse.reserve", "--payload", PIECE, "--probe", "echo oh no; false"
    )

    assert ran.code == 1
    assert "the --probe command failed: echo oh no; false" in ran.error
    assert "oh no" in ran.error


@pytest.mark.soak
async def test_conformance_command_runs_crash_cases_with_a_restart_command(
    tmp_path: Path,
) -> None:
    programs = {"kiosk.py": KIOSK, "restart.py": RESTART, "state.py": STATE, "decline.py": DECLINE}
    for name, text in programs.items():
        (tmp_path / name).write_text(text)
    kiosk = ServerProcess(
        # A socket file: another process could take a port during the restart.
        [sys.executable, "kiosk.py", f"unix:{tmp_path}/kiosk.sock"],
        folder=tmp_path,
    )
    where = kiosk.wait_for(r"is served at (\S+)")[1]
    (tmp_path / "pid").write_text(str(kiosk.pid))
    try:
        ran = await run_conformance(
            where,
            "kiosk.sell",
            "--payload",
            '{"n": %n}',
            "--refused-payload",
            '{"n": -%n}',
            "--pending-payload",
            '{"n": 0}',
            "--decline",
            f"{sys.executable} decline.py %x",
            "--probe",
            f"{sys.executable} state.py",
            "--restart",
            f"{sys.executable} restart.py {where}",
            "--waive",
            "lost-updates",
            cwd=tmp_path,
        )
    finally:
        kiosk.kill()
        kill((tmp_path / "pid").read_text())

    assert ran.code == 0, ran.out + ran.err
    assert "kiosk.sell: 24 passed, 2 not applicable, 3 not checked (lost-updates)" in ran.out


async def test_conformance_command_names_remedy_for_a_registered_participant(
    warehouse: Warehouse, coordinator: str
) -> None:
    async with warehouse.participant.serve(coordinator=coordinator) as server:
        await server.wait_registered()
        ran = await run_conformance(server.endpoint, "warehouse.reserve", "--payload", PIECE)

    assert ran.code == 1
    assert "start it without a coordinator" in ran.out


def kill(pid: str) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(int(pid), signal.SIGKILL)

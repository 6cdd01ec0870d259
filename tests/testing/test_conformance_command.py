"""The command `trypact conformance`, against participants in other processes."""

import asyncio
import contextlib
import json
import os
import re
import signal
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path

import pytest
from trypact.enums import Kind
from trypact.testing.conformance_suite import ActionUnderTest, RemoteTarget
from trypact.testing.conformance_suite.case_run import CaseRun, Failed
from trypact.testing.conformance_suite.cases import (
    crash_between_calls,
    crash_during_cancel,
    crash_during_confirm,
    crash_during_try,
    try_and_confirm,
)

from tests.servers.process import ServerProcess, start_coordinator
from tests.support.cli import Result, run_process
from tests.testing.warehouse import Warehouse

pytestmark = pytest.mark.processes

PIECE = '{"pieces": 1}'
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

    def confirm(self, call, connection):
        connection.execute(text("UPDATE sold SET held = held - 1, n = n + 1"))

    def cancel(self, call, connection):
        connection.execute(text("UPDATE sold SET held = held - 1"))


if __name__ == "__main__":
    import logging

    logging.basicConfig(level=logging.INFO)
    kiosk.run(sys.argv[1], grace=0.1)
"""
# Its effects are outside of the fence's local transaction, and its handlers wait after them.
LEAKY = """
import os, sys, threading
import trypact
from trypact.fence import SqlAlchemyFence, sqlite_engine

fence = SqlAlchemyFence(sqlite_engine("leaky.db"))
fence.create_tables()
leaky = trypact.Participant("leaky", fence=fence)


def done(call, connection):
    open("done", "a").write("x")
    threading.Event().wait(0.3)


def undone(call, connection):
    os.truncate("done", os.path.getsize("done") - 1)
    threading.Event().wait(0.3)


@leaky.tcc("hold")
class Hold:
    try_ = confirm = staticmethod(done)
    cancel = staticmethod(undone)


if __name__ == "__main__":
    import logging

    logging.basicConfig(level=logging.INFO)
    leaky.run(sys.argv[1])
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


async def test_conformance_command_exits_0_when_every_case_passes(address: str) -> None:
    ran = await run_conformance(address, "warehouse.reserve", "--payload", PIECE)

    assert ran.code == 0, ran.err
    header, *rows = ran.out.splitlines()
    assert header.split() == ["STATUS", "CASE", "DESCRIPTION"]
    assert rows[0].split()[:2] == ["passed", "try-and-cancel"]
    assert "skipped, requires a payload that the action refuses: repeated-refusal" in rows
    assert rows[-1] == "warehouse.reserve: 18 passed, 6 skipped"


async def test_conformance_command_shows_failed_calls_and_exits_1(address: str) -> None:
    ran = await run_conformance(address, "warehouse.reserve", "--payload", '{"pieces": 99}')

    assert ran.code == 1
    assert "failed   try-and-cancel" in ran.out
    assert "    Try #1 of branch b returned REFUSED: sold_out: 10 left" in ran.out
    assert "    => Try was refused. Pass a payload that this action accepts." in ran.out
    assert "is not conformant" in ran.error


async def test_conformance_command_prints_json(address: str) -> None:
    ran = await run_conformance(address, "warehouse.notify", "--kind", "message", "-o", "json")

    assert ran.code == 0, ran.err
    assert [(row["case"], row["status"]) for row in json.loads(ran.out)] == [
        ("duplicate-delivery", "passed"),
        ("concurrent-deliveries", "passed"),
        ("inspect-branches", "passed"),
        ("inspect-changes", "passed"),
        ("crash-during-delivery", "skipped"),
        ("crash-after-delivery", "skipped"),
    ]


async def test_conformance_command_exits_1_when_the_address_is_unreachable(tmp_path: Path) -> None:
    ran = await run_conformance(f"unix:{tmp_path}/unused", "a.b", "--request-timeout", "100ms")

    assert ran.code == 1
    assert "start the participant" in ran.error


@pytest.mark.parametrize(
    ("action", "kind", "payload", "why"),
    [
        ("warehouse.reserv", "tcc", PIECE, "hint (notice), move (saga)"),
        ("warehouse.reserve", "message", PIECE, "hint (notice), move (saga)"),
        ("warehouse.reserve", "tcc", "{n:1}", "{n:1} is not valid JSON"),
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
    assert "--probe failed: echo oh no; false" in ran.error
    assert "oh no" in ran.error


async def test_conformance_command_runs_crash_cases_with_a_restart_command(
    tmp_path: Path,
) -> None:
    for name, text in (("kiosk.py", KIOSK), ("restart.py", RESTART), ("state.py", STATE)):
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
            "--probe",
            f"{sys.executable} state.py",
            "--restart",
            f"{sys.executable} restart.py {where}",
            cwd=tmp_path,
        )
    finally:
        kiosk.kill()
        kill((tmp_path / "pid").read_text())

    assert ran.code == 0, ran.out + ran.err
    # The handlers are fast, so a case is skipped if every kill came after the reply.
    assert re.search(r"kiosk\.sell: (21|22|23|24) passed", ran.out), ran.out


@pytest.mark.parametrize(
    ("case", "why"),
    [
        (crash_during_try, "Effects of the interrupted Try remain"),
        (crash_during_confirm, "some effects are outside"),
        (crash_during_cancel, "did not undo the Try once"),
    ],
)
async def test_conformance_finds_effects_outside_the_transaction_by_kill(
    tmp_path: Path, case: Callable[[CaseRun], Awaitable[None]], why: str
) -> None:
    (tmp_path / "leaky.py").write_text(LEAKY)
    command = [sys.executable, "leaky.py", f"unix:{tmp_path}/leaky.sock"]
    leaky = ServerProcess(command, folder=tmp_path)
    target = RemoteTarget(leaky.wait_for(r"is served at (\S+)")[1])

    async def restart() -> None:
        nonlocal leaky
        # Simulates a command that takes 0.5 s before the kill.
        await asyncio.to_thread(threading.Event().wait, 0.5)
        leaky.kill()
        leaky = ServerProcess(command, folder=tmp_path)

    async def done() -> int:
        path = tmp_path / "done"
        return len(path.read_text()) if path.exists() else 0

    subject = ActionUnderTest("leaky.hold", Kind.TCC, lambda _: b"", probe=done, restart=restart)
    case_run = CaseRun(target, subject)
    try:
        # These measure the durations of calls and kills.
        await try_and_confirm(case_run)
        await crash_between_calls(case_run)
        with pytest.raises(Failed, match=why):
            await case(case_run)
    finally:
        await target.close()
        leaky.kill()

    assert "the participant was killed and restarted" in case_run.trace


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

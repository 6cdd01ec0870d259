"""Start errors of participant processes, and failpoints."""

import signal
import socket
import sqlite3
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from queue import SimpleQueue

import pytest
from trypact_shop.contracts.errors import Invalid
from trypact_shop.demo.processes import Child, ChildFailed
from trypact_shop.runtime.process.failpoint import Failpoint
from trypact_shop.runtime.serve import serve

from tests.support.shop.harnesses import COUPON
from tests.support.shop.keys import credentials
from tests.support.shop.participant_harness import ParticipantHarness
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.long

Run = Callable[..., tuple[int, str]]


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Runs `python -m trypact_shop.runtime.serve WORDS` here; returns exit code and output."""

    def run_it(*words: str) -> tuple[int, str]:
        monkeypatch.setenv("TRYPACT_SHOP_CREDENTIALS", str(credentials()))
        with pytest.raises(SystemExit) as ended:
            serve(words)
        printed = capsys.readouterr()
        return int(ended.value.code or 0), printed.out + printed.err

    return run_it


@pytest.fixture
def run_inventory(run: Run, tmp_path: Path) -> Run:
    """Runs the inventory participant without a coordinator."""

    def run_it(*words: str) -> tuple[int, str]:
        database = () if "--database" in words else ("--database", f"sqlite:///{tmp_path}/x.db")
        return run("inventory", "--coordinator", "127.0.0.1:1", *database, *words)

    return run_it


@pytest.mark.one_case
@pytest.mark.parametrize(
    ("url", "code", "expected"),
    [
        ("nonsense", 2, "must be a URL, got 'nonsense'; use sqlite:///FILE, postgresql://"),
        ("oracle://x/y", 2, "oracle is not supported"),
        ("mysql://nobody@127.0.0.1:1/x", 1, "the database cannot be used"),
        ("sqlite://", 2, "must be a file, not in memory"),
        ("sqlite:////no/such/folder/x.db", 1, "the database cannot be used"),
        ("postgresql://nobody@127.0.0.1:1/x", 1, "the database cannot be used"),
    ],
)
def test_participant_process_reports_an_unusable_database(
    run_inventory: Run, url: str, code: int, expected: str
) -> None:
    got, err = run_inventory("--database", url, "--listen", "127.0.0.1:0")
    assert got == code
    assert expected in err


@pytest.mark.soak
def test_participant_process_reports_an_address_in_use(run_inventory: Run) -> None:
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        address = f"127.0.0.1:{other.getsockname()[1]}"
        code, err = run_inventory("--listen", address)
    assert code == 1
    assert f"cannot listen on {address}" in err


@pytest.mark.soak
def test_participant_process_reports_an_unknown_failpoint(
    run_inventory: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TRYPACT_SHOP_FAILPOINT", "inventory.reserve:explode")
    code, err = run_inventory("--listen", "127.0.0.1:0")
    assert code == 2
    assert "ACTION:OPERATION[:committed]" in err


@pytest.mark.one_case
@pytest.mark.parametrize("option", ["listen", "advertise", "database"])
def test_shared_process_rejects_the_options_of_a_single_participant(
    run: Run, monkeypatch: pytest.MonkeyPatch, option: str
) -> None:
    by_flag = run("coupon", "balance", f"--{option}", "x")
    monkeypatch.setenv(f"TRYPACT_SHOP_{option.upper()}", "x")
    for code, err in (by_flag, run("coupon", "balance")):
        assert (code, "are for a single participant" in err) == (2, True)


@pytest.mark.parametrize("armed", ["", ":", "a", "a:b", "a:try:soon", ":try"])
def test_failpoint_rejects_incomplete_values(armed: str) -> None:
    with pytest.raises(Invalid):
        Failpoint(armed)


@pytest.mark.parametrize(
    ("armed", "states_at_kill"),
    [
        ("coupon.use:cancel", []),
        ("coupon.other:try", []),
        ("coupon.use:try", ["free"]),
        ("coupon.use:confirm:committed", ["used"]),
    ],
)
def test_failpoint_kills_only_at_its_operation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, armed: str, states_at_kill: list[str]
) -> None:
    path, states = tmp_path / "x.db", []

    def read_state(pid: int, number: int) -> None:
        with closing(sqlite3.connect(path)) as database:
            states.extend(
                database.execute("SELECT state FROM coupon WHERE coupon_id = 11").fetchone()
            )

    monkeypatch.setenv("TRYPACT_SHOP_FAILPOINT", armed)
    monkeypatch.setattr("os.kill", read_state)
    harness = ParticipantHarness(f"sqlite:///{path}", COUPON.tables, COUPON.participant)
    COUPON.fill(harness)
    harness.confirm("use", {"order_id": 7, "user_id": 1, "coupon_id": 11, "price_cents": 800}, "x")
    harness.close()
    assert states[:1] == states_at_kill


@pytest.mark.processes
def test_child_start_failure_includes_the_log(tmp_path: Path) -> None:
    command = [sys.executable, "-c", "import sys; sys.exit('Error: no money\\nhint')"]
    child = Child("poor", command, "", tmp_path)
    message = r"poor did not start: it exited with code 1 \(Error: no money\); see .*\n.*\nhint"
    with pytest.raises(ChildFailed, match=message):
        child.start()


@pytest.mark.soak
@pytest.mark.processes
def test_child_that_ends_right_after_listening_can_be_restarted(
    tmp_path: Path,
) -> None:
    ended: SimpleQueue[str] = SimpleQueue()
    first = tmp_path / "first"
    program = (
        "import os, pathlib, signal, sys\n"
        f"first = pathlib.Path({str(first)!r})\n"
        "if first.exists(): sys.exit(3)\n"
        "first.touch()\n"
        "print('listening on 127.0.0.1:5', file=sys.stderr, flush=True)\n"
        "os.kill(os.getpid(), signal.SIGKILL)\n"
    )
    child = Child("brief", [sys.executable, "-c", program], "", tmp_path, ended.put)
    child.launch()
    assert ended.get(timeout=SECONDS_MAX) == "brief"

    child.wait_ready()

    assert (child.endpoint, child.returncode) == ("127.0.0.1:5", -signal.SIGKILL)
    with pytest.raises(ChildFailed, match="it exited with code 3"):
        child.start()

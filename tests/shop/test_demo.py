"""The demo as a process of its own, which must leave no process or file behind."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from rich.console import Console
from trypact_shop.demo.cluster import wait_for
from trypact_shop.demo.console import DemoConsole
from trypact_shop.demo.invariants import Invariant, Section

pytestmark = [pytest.mark.processes, pytest.mark.linux]

_COMMAND = [sys.executable, "-m", "trypact_shop.demo", "--orders", "40"]
TIMEOUT = 220.0


def _environment(folder: Path) -> dict[str, str]:
    return os.environ | {"TMPDIR": str(folder), "COLUMNS": "80"}


def _children_of(folder: Path) -> list[int]:
    """Processes that work in the demo's folder."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            command = (process / "cmdline").read_bytes().decode(errors="replace")
        except OSError:
            continue
        if f"{folder}/" in command:
            found.append(int(process.name))
    return found


def test_demo_recovers_from_four_crashes_and_all_invariants_hold(tmp_path: Path) -> None:
    done = subprocess.run(
        _COMMAND, env=_environment(tmp_path), capture_output=True, text=True, timeout=TIMEOUT
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stderr == ""
    for expected in (
        "paid by a signed callback",
        "payment was killed (kill -9) before the order was paid",
        "balance was killed (kill -9) with 4 orders in flight",
        "$ trypact tx stuck",
        "$ trypact tx explain order-",
        "the coordinator was killed (kill -9)",
        "the coordinator recovered from its journal: 4 orders were confirmed",
        "2 of  2  Events that the member service has consumed",
        "pieces returned after the shipment",
        "cancelled, and paid after that",
        "hold: no order was lost, duplicated or partially applied",
    ):
        assert expected in done.stdout
    assert re.search(r"inbox ignored [1-9]\d* duplicates and added [1-9]", done.stdout)
    assert len(re.findall(r"(?m)^\d/9 .* at \d+ s$", done.stdout)) == 9, "no title is wrapped"
    assert re.search(r"│ XID +ADVICE +BLOCKED BY .*\n│ order-\d+ ", done.stdout)
    assert len(done.stdout.partition("sellers have their money")[2].splitlines()) < 24
    for participant in ("order", "inventory", "coupon", "balance"):
        assert f"      {participant} " in done.stdout, "each participant refuses an order"
    assert list(tmp_path.iterdir()) == []
    assert _children_of(tmp_path) == []


@pytest.mark.parametrize("details", [False, True])
def test_demo_prints_an_invariant_when_it_is_broken_or_on_request(
    details: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    checks = Invariant("frozen", "0", "0", True), Invariant("spent", "7", "9", False)

    DemoConsole(Console(width=80), details=details).invariants([Section("Money", checks)])

    held = "frozen: 0 = 0 " if details else ""
    assert " ".join(capsys.readouterr().out.split()) == f"✗ 1 of 2 Money {held}spent: 7 ≠ 9"


@pytest.mark.soak
@pytest.mark.parametrize(
    ("number", "code"),
    [
        pytest.param(signal.SIGINT, 130, marks=pytest.mark.soak),
        pytest.param(signal.SIGTERM, 130, marks=pytest.mark.soak),
        (signal.SIGKILL, -9),
    ],
)
def test_demo_leaves_no_process_behind(tmp_path: Path, number: signal.Signals, code: int) -> None:
    with subprocess.Popen(
        [*_COMMAND, "--buyers", "4"],
        env=_environment(tmp_path),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as demo:
        assert demo.stdout is not None
        for line in demo.stdout:
            if line.startswith("3/9"):
                break
        assert len(_children_of(tmp_path)) >= 7
        demo.send_signal(number)
        rest = demo.stdout.read()
        assert demo.wait(TIMEOUT) == code, rest
    assert "Traceback" not in rest
    wait_for("its children are gone", lambda: not _children_of(tmp_path), TIMEOUT)

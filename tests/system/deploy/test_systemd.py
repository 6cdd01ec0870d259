"""The systemd units: valid directives, an existing command, and sandboxing."""

import re
import shlex
import subprocess
from pathlib import Path

import pytest
from trypact_coordinator.duration_syntax import parse_ms
from trypact_coordinator.settings import load_settings

from tests.support.commands import usage_error
from tests.support.repository import ROOT
from tests.support.servers.programs import require
from tests.system.deploy.unit_file import BadUnit, parse

pytestmark = pytest.mark.reads_repository

UNIT = ROOT / "deploy/systemd/trypact.service"
RELAY_UNIT = ROOT / "deploy/systemd/trypact-relay@.service"
each_unit = pytest.mark.parametrize("path", [UNIT, RELAY_UNIT], ids=["coordinator", "relay"])
CONFIG = ROOT / "deploy/coordinator.toml"


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("ProtectSytem=strict", "no directive 'ProtectSytem'"),
        ("ProtectSystem=strickt", "cannot be 'strickt'"),
        ("NoNewPrivileges=maybe", "cannot be 'maybe'"),
        ("[Servise]", "unknown or repeated section"),
        ("Type=exec\nType=exec", "is repeated"),
        ("PrivateTmp", "no directive"),
    ],
)
def test_unit_parser_rejects_mistakes(line: str, message: str) -> None:
    with pytest.raises(BadUnit, match=message):
        parse(f"[Service]\n{line}\n")


@each_unit
def test_unit_is_restarted_for_as_long_as_its_database_is_down(path: Path) -> None:
    assert "\nStartLimitIntervalSec=0\n" in path.read_text()


@each_unit
def test_unit_is_valid(path: Path) -> None:
    unit = parse(path.read_text())

    assert set(unit) == {"Unit", "Service", "Install"}


def test_unit_runs_an_existing_command_with_the_example_settings() -> None:
    program, *words = shlex.split(parse(UNIT.read_text())["Service"]["ExecStart"][0])

    assert Path(program).name == "trypact"
    assert usage_error(words) == ""
    assert words[words.index("--config") + 1] == "/etc/trypact/coordinator.toml"


def test_relay_unit_runs_an_existing_command() -> None:
    _, *words = shlex.split(parse(RELAY_UNIT.read_text())["Service"]["ExecStart"][0])

    assert usage_error([*words, "--database=URL"]) == ""


def test_example_settings_are_valid_and_match_the_unit() -> None:
    service = parse(UNIT.read_text())["Service"]
    settings = load_settings({}, {}, CONFIG)

    assert parse_ms(f"{service['TimeoutStopSec'][0]}s") > settings.shutdown_grace_ms
    assert settings.journal.startswith(f"sqlite:////var/lib/{service['StateDirectory'][0]}/")
    assert not settings.insecure


def test_example_settings_equal_the_defaults_except_journal() -> None:
    example, default = load_settings({}, {}, CONFIG), load_settings({}, {})
    differ = {name for name in vars(default) if getattr(example, name) != getattr(default, name)}

    assert differ == {"journal"}


@each_unit
def test_unit_is_sandboxed(path: Path) -> None:
    service = parse(path.read_text())["Service"]

    assert service["DynamicUser"] == ["yes"]
    assert service["CapabilityBoundingSet"] == [""]
    assert service["ProtectSystem"] == ["strict"]
    assert service["NoNewPrivileges"] == ["yes"]
    assert service["SystemCallFilter"][0] == "@system-service"


@pytest.mark.systemd
@each_unit
def test_systemd_analyze_accepts_the_unit(path: Path, tmp_path: Path) -> None:
    (systemd_analyze,) = require("systemd")
    copy = tmp_path / path.name.replace("@", "@orders")
    # The program is not installed at the path in the unit.
    copy.write_text(path.read_text().replace("/opt/trypact/bin/trypact", "/bin/true"))

    verified = subprocess.run(
        [systemd_analyze, "verify", copy], capture_output=True, text=True, check=False
    )
    security = subprocess.run(
        [systemd_analyze, "security", "--offline=true", "--no-pager", copy],
        capture_output=True,
        text=True,
        check=False,
    )

    assert (verified.returncode, verified.stderr) == (0, "")
    exposure = re.search(r"Overall exposure level for .*: ([\d.]+)", security.stdout)
    assert exposure
    assert float(exposure[1]) <= 2.0

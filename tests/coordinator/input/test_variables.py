"""Variables work as a .env file has saved them, and a misspelt setting is not ignored."""

import subprocess
from pathlib import Path

import pytest
from trypact._participant.grpc.addresses import with_defaults
from trypact._shared.protocol.certificate import coordinator_name, has_authority
from trypact._shared.protocol.metadata import token_metadata
from trypact_coordinator.core.errors import BadSetting
from trypact_coordinator.settings import FIELDS, load_settings, variable_of, written_default

from tests.support.cli import run_process
from tests.support.repository import ROOT

FORMS = ["{}\r", " {} ", "\ufeff{}\r\n"]


@pytest.mark.parametrize("form", FORMS)
def test_each_setting_is_trimmed(form: str) -> None:
    clean = {variable_of(name): written_default(name) for name in FIELDS}
    saved = {name: form.format(value) for name, value in clean.items()}

    assert load_settings({}, saved) == load_settings({}, clean)


@pytest.mark.parametrize("form", FORMS)
def test_library_trims_its_variables(
    form: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (file := tmp_path / "token").write_text("k3")
    variables = {
        "SERVER": "a:1",
        "PARTICIPANT_LISTEN": "b:2",
        "PARTICIPANT_ADVERTISE": "",
        "TOKEN_FILE": file,
        "CA": "",
        "TLS_SERVER_NAME": "c",
    }
    for name, value in variables.items():
        monkeypatch.setenv(f"TRYPACT_{name}", form.format(value))

    assert with_defaults(None, None, None) == ("a:1", "b:2", None)
    assert token_metadata() == (("authorization", "Bearer k3"),)
    assert (has_authority(), coordinator_name()) == (False, "c")


@pytest.mark.processes
async def test_command_trims_the_variables_of_its_options(tmp_path: Path) -> None:
    variables = {"\ufeffTRYPACT_JOURNAL": f"sqlite:///{tmp_path}/journal.db\r"}

    assert (await run_process("journal", "migrate", variables=variables)).code == 0
    assert (tmp_path / "journal.db").exists()


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("TRYPACT_RETENSION", "TRYPACT_RETENTION"),
        ("TRYPACT_RETNETION", "TRYPACT_RETENTION"),
        ("TRYPAC_RETENTON", "TRYPACT_RETENTION"),
        ("trypact_retention", "TRYPACT_RETENTION"),
        ("\ufeffTRYPACT_RETENTION", "TRYPACT_RETENTION"),
        ("TRYPACT_AUDITRETENTIONS", "TRYPACT_AUDIT_RETENTION"),
        ("TRYPACT_PARTICIPANT_CA", "TRYPACT_PARTICIPANTS_CA"),
    ],
)
def test_misspelt_variable_is_rejected(typed: str, meant: str) -> None:
    with pytest.raises(BadSetting, match=f"is not a known variable; rename it to {meant},"):
        load_settings({}, {typed: "400d", meant: ""})


def test_misspelt_variable_is_harmless_when_its_setting_is_set(tmp_path: Path) -> None:
    (file := tmp_path / "trypact.toml").write_text('retention = "1y"')
    typed = {"TRYPACT_RETENSION": "2y"}
    expected = load_settings({}, {}, file)

    assert load_settings({}, typed, file) == expected
    assert load_settings({"retention_ms": "1y"}, typed) == expected
    assert load_settings({}, {**typed, "TRYPACT_RETENTION": "1y"}) == expected


def test_variables_of_kubernetes_and_distant_names_are_harmless() -> None:
    services = {"TRYPACT", *(variable_of(name).rpartition("_")[0] for name in FIELDS)}
    endings = ("PORT", "SERVICE_HOST", "SERVICE_PORT", "PORT_7000_TCP")
    names = [f"{service}_{ending}" for service in services for ending in endings]

    assert load_settings({}, dict.fromkeys([*names, "TRYPACT_RETAIN"], "1")) == load_settings(
        {}, {}
    )


def test_no_variable_of_another_part_counts_as_misspelt() -> None:
    folders = ["coordinator", "deploy", "participants", "sdk/trypact", "sdk/go"]
    folders += ["sdk/java/src/main", "sdk/typescript/src"]
    command = ["git", "grep", "-Ioh", "TRYPACT_[A-Z_]*", "--", *folders]
    found = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    others = set(found.split()).difference(map(variable_of, FIELDS), ["TRYPACT_CONFIG"])

    assert {"TRYPACT_URL", "TRYPACT_RELAY_NAME"} <= others
    assert load_settings({}, dict.fromkeys(others, "1")) == load_settings({}, {})

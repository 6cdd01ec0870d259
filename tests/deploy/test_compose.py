"""The Compose file: valid schema, existing commands, variables and databases."""

import importlib.util
import re
import subprocess
import sys
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from ruamel.yaml import YAML
from trypact_coordinator.settings import FIELDS, load_settings, variable_of
from trypact_shop.access import RIGHTS, methods_of, server_of
from trypact_shop.runtime.endpoints import ENDPOINTS

from tests.repo_rules.commands import usage_error
from tests.repo_rules.repository import ROOT

pytestmark = pytest.mark.reads_repository

COMPOSE = ROOT / "deploy/compose.yaml"
CHECK = [
    Path(sys.executable).parent / "check-jsonschema",
    "--builtin-schema",
    "vendor.compose-spec",
]
PARTICIPANTS = {
    *("order", "inventory", "coupon", "balance", "member", "notification", "payment", "checkout"),
    *("dispatch", "warehouse", "supplier"),
}
# The passwords that a service gets beside that of its own database.
OTHER_PASSWORDS = {
    "coordinator": ["POSTGRES"],
    "operator": ["SAMPLE"],
    "gateway": ["SANDBOX", "SMS", "EXPRESS"],
    "notification": ["SMS"],
    "warehouse": ["EXPRESS"],
}


@cache
def compose() -> dict[str, Any]:
    loaded: dict[str, Any] = YAML(typ="safe").load(COMPOSE.read_text())
    return loaded


def services() -> dict[str, dict[str, Any]]:
    found: dict[str, dict[str, Any]] = compose()["services"]
    return found


def test_compose_file_matches_its_schema() -> None:
    result = subprocess.run([*CHECK, COMPOSE], capture_output=True, text=True, check=False)

    assert result.returncode == 0, result.stdout + result.stderr


def test_compose_file_has_all_services() -> None:
    others = {"coordinator", "gateway", "storefront", "postgres", "redis", "events"}
    others |= {"credentials", "operator"}
    assert set(services()) == PARTICIPANTS | others
    assert set(ENDPOINTS) == PARTICIPANTS


def test_compose_coordinator_has_valid_settings() -> None:
    coordinator = services()["coordinator"]
    settings = load_settings({}, coordinator["environment"])

    assert usage_error(coordinator["command"]) == ""
    assert settings.journal.startswith("postgresql://")
    assert settings.insecure, "participants could not reach it"
    last = 7080 + coordinator["deploy"]["replicas"] - 1
    http_port = settings.http_listen.rpartition(":")[2]
    assert f"127.0.0.1:7080-{last}:{http_port}" in coordinator["ports"]


@pytest.mark.parametrize("name", sorted(PARTICIPANTS))
def test_compose_participant_has_valid_settings(name: str) -> None:
    service = services()[name]
    python, option, module = service["entrypoint"]
    environment = service["environment"]

    assert (python, option) == ("python", "-m")
    assert importlib.util.find_spec(f"{module}.__main__")
    assert environment["TRYPACT_SHOP_ADVERTISE"] == f"dns:///{name}:7000"
    database = "redis://redis/0" if name == "checkout" else f"/shop_{name}"
    assert environment["TRYPACT_SHOP_DATABASE"].endswith(database)
    assert environment["TRYPACT_SERVER"] == "coordinator:7000"


def test_compose_participant_has_the_address_of_each_service_it_calls() -> None:
    calls = {(name, server_of(method)) for name in RIGHTS for method in methods_of(name)}

    assert calls
    for name, called in calls:
        address = services()[name]["environment"].get(f"TRYPACT_SHOP_{called.upper()}")
        assert address == f"{called}:7000", name


def test_compose_environment_variables_exist() -> None:
    read = {variable_of(name) for name in FIELDS}
    for path in (ROOT / "participants/trypact_shop").rglob("*.py"):
        read |= set(re.findall(r"TRYPACT_[A-Z_]+", path.read_text()))
    read |= {f"TRYPACT_SHOP_{name.upper()}" for name in ENDPOINTS}
    given = {
        variable
        for service in services().values()
        for variable in service.get("environment", {})
        if variable.startswith("TRYPACT_")
    }

    assert given - read == set()


def test_compose_databases_are_created() -> None:
    script = (ROOT / "deploy/postgres/databases.sql").read_text()
    names = set(re.findall(r"\('shop_(\w+)', :'\1'\)", script))
    assert all(f"\\getenv {name} {name.upper()}_PASSWORD\n" in script for name in names)
    created = {f"shop_{name}" for name in names}
    created.add(services()["postgres"]["environment"]["POSTGRES_DB"])
    used = set(re.findall(r"@postgres/(\w+)", COMPOSE.read_text()))

    assert used == created


def test_compose_services_have_health_checks() -> None:
    for name, service in services().items():
        is_command = service["restart"] == "no"
        assert is_command or service["healthcheck"]["test"], name
        for dependency, condition in service.get("depends_on", {}).items():
            assert dependency in services()
            has_ended = services()[dependency]["restart"] == "no"
            awaited = "service_completed_successfully" if has_ended else "service_healthy"
            assert condition == {"condition": awaited}


def test_compose_ports_are_published_on_loopback_only() -> None:
    ports = [port for service in services().values() for port in service.get("ports", [])]

    assert ports
    assert all(port.startswith("127.0.0.1:") for port in ports)


def test_compose_services_are_unprivileged() -> None:
    for name in PARTICIPANTS | {"coordinator", "gateway", "storefront", "credentials", "operator"}:
        service = services()[name]
        assert service["read_only"], name
        assert service["cap_drop"] == ["ALL"], name
        assert service["security_opt"] == ["no-new-privileges:true"], name


def test_compose_file_contains_no_password() -> None:
    passwords = re.findall(r"//\w+:([^@/]+)@|POSTGRES_PASSWORD: (.*)", COMPOSE.read_text())

    assert passwords
    assert all(re.fullmatch(r"\$\{\w+_PASSWORD\b.*}", one + other) for one, other in passwords)


def test_compose_services_get_only_their_own_credentials() -> None:
    issuer, *_ = services()["credentials"]["volumes"]
    command = services()["credentials"]["command"]
    assert (usage_error(command), "--require-tokens" in command) == ("", True)
    assert issuer == f"credentials:{command[-1]}"

    for name in services().keys() - {"credentials", "postgres"}:
        service, own = services()[name], f"/run/credentials/{name}"
        environment = service.get("environment", {})
        mounts = [each for each in service.get("volumes", []) if "credentials" in str(each)]
        found = [(each["volume"]["subpath"], each["target"], each["read_only"]) for each in mounts]
        assert found == ([(name, own, True)] if name in RIGHTS else []), name
        has_token = name in RIGHTS and RIGHTS[name].scopes
        assert environment.get("TRYPACT_TOKEN_FILE") == (f"{own}/token" if has_token else None)
        passwords = set(re.findall(r"\{(\w+)_PASSWORD", str(service)))
        assert passwords <= {name.upper(), *OTHER_PASSWORDS.get(name, ())}, name
        assert "env_file" not in service


def test_compose_sandbox_and_sample_accounts_have_generated_passwords() -> None:
    def setting(service: str, name: str) -> str:
        return str(services()[service]["environment"][f"TRYPACT_SHOP_{name}"])

    operator, sms, express = setting("gateway", "SANDBOX_USERS").split()
    assert operator == "operator:${SANDBOX_PASSWORD:?}"
    assert setting("notification", "SMS").startswith(f"http://{sms}@")
    assert setting("warehouse", "EXPRESS").startswith(f"http://{express}@")
    assert setting("operator", "SAMPLE_PASSWORD") == "${SAMPLE_PASSWORD:?}"
    command = COMPOSE.read_text().partition("; do")[0]
    assert set(re.findall(r"\{(\w+)_PASSWORD", COMPOSE.read_text())) <= set(command.split())


def test_compose_postgres_is_healthy_only_when_it_accepts_tcp_connections() -> None:
    assert "--host=127.0.0.1" in services()["postgres"]["healthcheck"]["test"]


def test_compose_redis_servers_are_reachable_by_their_clients_only() -> None:
    def neighbours(name: str) -> set[str]:
        networks = set(services()[name]["networks"])
        return {n for n, each in services().items() if networks & set(each.get("networks", []))}

    assert neighbours("redis") == {"redis", "checkout", "order"}
    assert neighbours("events") == {"events", "order", "member"}


def test_compose_services_reach_the_hosts_in_their_environment() -> None:
    found = services()
    reached = 0
    for name, service in found.items():
        # A service can use the network of another one.
        network = service.get("network_mode", "").removeprefix("service:")
        networks = found[network or name].get("networks", ["default"])
        for variable, value in service.get("environment", {}).items():
            for host in re.findall(r"(?:^|[@/])([a-z]+)(?!://)(?=[:/])", value):
                if host in found:
                    assert set(networks) & set(found[host]["networks"]), (name, variable)
                    reached += 1

    assert reached > len(PARTICIPANTS)

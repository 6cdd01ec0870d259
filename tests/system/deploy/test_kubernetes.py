"""The Kubernetes manifests: valid by the API's schemas, with settings that exist."""

import re
from typing import Any

import kubernetes_validate
import pytest
from ruamel.yaml import YAML
from trypact_coordinator.settings import FIELDS, load_settings, variable_of

from tests.support.repository import ROOT

pytestmark = pytest.mark.reads_repository

MANIFESTS = sorted((ROOT / "deploy/kubernetes").glob("*.yaml"))
API_VERSION = "1.34"


def documents(name: str) -> list[dict[str, Any]]:
    text = (ROOT / "deploy/kubernetes" / name).read_text()
    return list(YAML(typ="safe").load_all(text))


def container_of(name: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """The pod specification and the only container of a manifest's Deployment or StatefulSet."""
    (workload,) = (each for each in documents(name) if "template" in each["spec"])
    pod: dict[str, Any] = workload["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    return pod, container


@pytest.mark.parametrize("path", MANIFESTS, ids=lambda path: path.name)
def test_kubernetes_manifests_are_valid(path: Any) -> None:
    for document in documents(path.name):
        kubernetes_validate.validate(document, API_VERSION, strict=True)


def test_coordinator_manifest_uses_existing_settings() -> None:
    pod, container = container_of("coordinator.yaml")
    given = {each["name"]: each.get("value", "x") for each in container["env"]}
    assert given["TRYPACT_ADVERTISE"] == "$(POD_IP):7000"
    del given["POD_IP"]
    given["TRYPACT_JOURNAL"] = "postgresql://trypact@postgres/journal"
    settings = load_settings({}, given)

    assert set(given) <= set(map(variable_of, FIELDS))
    assert settings.admin_token_file
    assert settings.shutdown_grace_ms < pod["terminationGracePeriodSeconds"] * 1000


def test_coordinator_manifest_opens_no_port_to_all_pods() -> None:
    (policy,) = (each for each in documents("coordinator.yaml") if each["kind"] == "NetworkPolicy")

    for rule in policy["spec"]["ingress"]:
        assert rule["from"]
        assert all(peer["podSelector"]["matchLabels"] for peer in rule["from"])


def test_orders_manifest_has_each_variable_that_production_needs() -> None:
    _, container = container_of("orders.yaml")
    page = (ROOT / "docs/how-to/deploy.md").read_text()
    _, table = page.split("| variable | example |")
    needed = re.findall(r"^\| `(TRYPACT_\w+)`(?:, in Python)? \|", table, re.MULTILINE)

    assert {each["name"] for each in container["env"]} == {"ORDERS_DATABASE", *needed}

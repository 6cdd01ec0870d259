"""The Helm chart without a cluster: its generated manifest, and the values that it rejects."""

import subprocess
from importlib.metadata import version
from typing import Any

import pytest
from ruamel.yaml import YAML

from tests.support.commands import usage_error
from tests.support.repository import ROOT
from tests.support.servers.programs import require
from tests.system.deploy.prometheus import ALERTS

pytestmark = [pytest.mark.long, pytest.mark.helm]


def template(*options: str) -> subprocess.CompletedProcess[str]:
    command = [*require("helm"), "template", "trypact", ROOT / "deploy/helm", *options]
    return subprocess.run([*command, "--namespace=default"], capture_output=True, text=True)


def rendered(*options: str) -> dict[str, Any]:
    """Return the chart's objects by KIND/NAME."""
    result = template(*options)
    assert result.returncode == 0, result.stderr
    documents = YAML(typ="safe").load_all(result.stdout)
    return {f"{each['kind']}/{each['metadata']['name']}": each for each in documents}


def pods_of(objects: dict[str, Any]) -> list[Any]:
    return [
        objects[key]["spec"]["template"] for key in ("StatefulSet/trypact", "Job/trypact-migrate")
    ]


def test_coordinator_manifest_is_generated_from_the_chart() -> None:
    load = YAML(typ="safe").load_all
    stored = list(load((ROOT / "deploy/kubernetes/coordinator.yaml").read_text()))

    assert stored == list(load(template("--no-hooks").stdout)), "run `make manifest`"


@pytest.mark.parametrize("kind", ["StatefulSet", "Job"])
def test_chart_mounts_the_secret_of_the_journal(kind: str) -> None:
    documents = YAML(typ="safe").load_all(template("--set=journalSecret=database").stdout)
    (pod,) = (each["spec"]["template"]["spec"] for each in documents if each["kind"] == kind)
    mounts = {each["mountPath"]: each["name"] for each in pod["containers"][0]["volumeMounts"]}
    secrets = {each["name"]: each.get("secret") for each in pod["volumes"]}

    mounted = secrets[mounts["/run/trypact/journal"]]
    assert mounted == {"secretName": "database", "defaultMode": 0o440}


@pytest.mark.parametrize("allows", [False, True])
def test_chart_with_tls_allows_plain_calls_only_on_request(allows: bool) -> None:
    pod, _ = pods_of(rendered("--set=tlsSecret=tls" + ",allowPlainCalls=true" * allows))
    variables = pod["spec"]["containers"][0]["env"]

    assert ({"name": "TRYPACT_INSECURE", "value": "true"} in variables) is allows


def test_chart_uses_an_existing_service_account_and_annotates_only_coordinators() -> None:
    objects = rendered(
        "--set=serviceAccount.name=own,serviceAccount.automount=true,podAnnotations.a=b"
    )
    pods = pods_of(objects)

    assert [pod["metadata"].get("annotations") for pod in pods] == [{"a": "b"}, None]
    assert [pod["spec"]["serviceAccountName"] for pod in pods] == ["own", "own"]
    assert all(pod["spec"]["automountServiceAccountToken"] for pod in pods)
    assert "ServiceAccount/own" not in objects


def test_chart_creates_the_service_account_of_the_migration_before_its_job() -> None:
    objects = rendered("--set=serviceAccount.create=true,serviceAccount.annotations.role=journal")
    names = [pod["spec"]["serviceAccountName"] for pod in pods_of(objects)]
    lasting, temporary = (objects[f"ServiceAccount/{name}"]["metadata"] for name in names)
    hook = objects["Job/trypact-migrate"]["metadata"]["annotations"]

    assert names == ["trypact", "trypact-migrate"]
    assert lasting["annotations"] == {"role": "journal"}
    assert temporary["annotations"] == hook | {"role": "journal", "helm.sh/hook-weight": "-1"}


def test_chart_installs_the_alert_rules_for_the_job_of_its_service() -> None:
    objects = rendered(
        "--set=prometheus.namespace=monitoring,prometheus.tokenSecret=viewer",
        f"--set-file=prometheus.rules={ALERTS}",
    )
    job_label = objects["ServiceMonitor/trypact"]["spec"]["jobLabel"]

    assert objects["PrometheusRule/trypact"]["spec"] == YAML(typ="safe").load(ALERTS)
    assert objects["Service/trypact"]["metadata"]["labels"][job_label] == "trypact"


def test_chart_runs_relays_that_reach_the_coordinators_and_are_scraped() -> None:
    objects = rendered(
        "--set=relays.orders.secret=orders-relay,relays.stock.secret=other,relays.stock.replicas=0",
        "--set=tlsSecret=tls,prometheus.namespace=monitoring,prometheus.tokenSecret=viewer",
        "--set-string=relays.orders.imageTag=earlier",
    )
    orders, stock = (objects[f"Deployment/trypact-relay-{n}"]["spec"] for n in ("orders", "stock"))
    labels, pod = orders["template"]["metadata"]["labels"].items(), orders["template"]["spec"]
    (container,) = pod["containers"]
    variables = {each["name"]: each.get("value") for each in container["env"]}
    clients = objects["NetworkPolicy/trypact"]["spec"]["ingress"][0]["from"]
    monitor = objects["PodMonitor/trypact-relay"]["spec"]

    assert (orders["replicas"], stock["replicas"]) == (2, 0)
    assert container["image"] == "trypact:earlier"
    for other in (stock, objects["StatefulSet/trypact"]["spec"]):
        assert (
            other["template"]["spec"]["containers"][0]["image"] == f"trypact:{version('trypact')}"
        )
    assert usage_error([*container["args"], "--database=URL"]) == ""
    assert variables["TRYPACT_SERVER"] == "trypact.default.svc:7000"
    assert variables["TRYPACT_CA"] == "/run/trypact/tls/ca.crt"
    # The coordinators' private key stays in their pods.
    assert pod["volumes"][1]["secret"]["items"] == [{"key": "ca.crt", "path": "ca.crt"}]
    assert any(each["podSelector"]["matchLabels"].items() <= labels for each in clients)
    assert not objects["Service/trypact"]["spec"]["selector"].items() <= labels
    assert not stock["selector"]["matchLabels"].items() <= labels
    assert monitor["selector"]["matchLabels"].items() <= labels
    assert (monitor["jobLabel"], "trypact-relay") in labels


def test_manifest_has_the_image_of_this_version() -> None:
    text = (ROOT / "deploy/kubernetes/coordinator.yaml").read_text()

    assert f"image: trypact:{version('trypact')}\n" in text


@pytest.mark.parametrize(
    ("value", "named"),
    [
        ("replica=5", "replica"),
        ("replicas=three", "replicas"),
        ("image.repository=trypact:1", "repository"),
        ("adminTokenSecret=", "adminTokenSecret"),
        ("adminTokenSecret=null", "adminTokenSecret"),
        ("networkPolicy.clients[0].namespace=shop", "namespace"),
        ("env[0].name=TRYPACT_JOURNAL", "TRYPACT_JOURNAL"),
        ("relays.orders.replicas=1", "secret"),
        ("relays.Orders.secret=relay", "Orders"),
        ("prometheus.tokenSecret=viewer", "prometheus.namespace"),
        ("prometheus.rules=alerts.yml", "--set-file"),
    ],
)
def test_chart_rejects_a_wrong_value(value: str, named: str) -> None:
    result = template("--set", value)

    assert (result.returncode, named in result.stderr) == (1, True), result.stderr

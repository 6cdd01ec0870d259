"""The chart and the manifests on a real node, with the image of the Dockerfile."""

import json
import re
import secrets
import subprocess
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path
from socket import inet_aton

import pytest
from ruamel.yaml import YAML
from trypact._shared.protocol.metadata import CALL_KEY

from tests.support.pages import sections
from tests.support.repository import ROOT
from tests.support.servers.kubernetes import ADDRESS, IPV6_ADDRESS, Node
from tests.support.servers.podman import Podman, wait_for_containers
from tests.support.servers.unprivileged import FIRST_USER
from tests.system.deploy import tea_shop
from tests.system.deploy.responses import ready_coordinators, status
from tests.system.deploy.tea_shop import SERVICES, Buyers, Order

pytestmark = [
    *(pytest.mark.soak, pytest.mark.podman, pytest.mark.namespaces, pytest.mark.curl),
    *(pytest.mark.kubernetes, pytest.mark.helm, pytest.mark.postgres, pytest.mark.timeout(1800)),
]

DEPLOY = ROOT / "deploy"
PODS = ("trypact-0", "trypact-1", "trypact-2")
# The default timeout of a call. A slower order has waited for a process that is gone.
STALLED_S = 5


@pytest.fixture(scope="module")
def node(podman: Podman) -> Iterator[Node]:
    tea_shop.build_image(podman)
    podman.derive("pause", 'FROM trypact\nENTRYPOINT ["sleep", "infinity"]', DEPLOY)
    images = ("trypact:latest", f"trypact:{version('trypact')}", "tea-shop:1", "pause:latest")
    podman.run("podman", "save", "--multi-image-archive", "--output=images.tar", *images)
    started = Node()
    try:
        started.wait_until_ready()
        started.load_images(podman.folder / "images.tar")
        yield started
    finally:
        started.remove()


@pytest.fixture(autouse=True)
def namespace(node: Node) -> Iterator[str]:
    """A new restricted namespace with the chart's two Secrets. Its journal has the same name."""
    name = f"shop{secrets.token_hex(4)}"
    node.kubectl("create", "namespace", name)
    node.kubectl("label", "namespace", name, "pod-security.kubernetes.io/enforce=restricted")
    node.kubectl("config", "set-context", "--current", f"--namespace={name}")
    node.sql("postgres", f"CREATE DATABASE {name}")
    create_secret(node, "trypact-journal", url=f"postgresql://postgres@{ADDRESS}/{name}")
    create_secret(node, "trypact-admin-token", token=f"{secrets.token_hex(32)}\n")
    yield name
    print(node.kubectl("get", "pods"), node.kubectl("events", "--types=Warning"))
    logs = ("logs", "--selector=app.kubernetes.io/name", "--prefix", "--tail=20", "--ignore-errors")
    print(node.attempt("kubectl", *logs).stdout)
    node.kubectl("delete", "statefulsets,deployments,jobs,services", "--all")
    node.kubectl("delete", "pods", "--all", "--now")
    node.select_addresses(is_ipv6=False)


@pytest.fixture
def host(node: Node, namespace: str) -> str:
    """The Service's name, after the guide's commands have created `trypact-tls` for it."""
    blocks = sections("docs/how-to/deploy.md")["Kubernetes and Helm"]
    (commands,) = (block.text for block in blocks if "subjectAltName" in block.text)
    node.run("sh", "-ec", commands.partition("helm ")[0].replace(".default.", f".{namespace}."))
    return f"trypact.{namespace}.svc"


def create_secret(node: Node, name: str, **content: str) -> None:
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}}
    node.kubectl("apply", "--filename=-", stdin=json.dumps({**secret, "stringData": content}))


def helm(node: Node, *options: str) -> subprocess.CompletedProcess[str]:
    command = ("helm", "upgrade", "--install", "trypact", DEPLOY / "helm", "--wait")
    return node.attempt(*command, "--set=resources.requests.cpu=100m", *options)


def install(node: Node, *options: str) -> None:
    result = helm(node, *options)
    assert result.returncode == 0, result.stderr


def in_pod(node: Node, *command: str) -> str:
    """Run a command in a coordinator's pod, and return both outputs."""
    result = node.attempt("kubectl", "exec", PODS[0], "--", *command)
    return result.stdout + result.stderr


def as_admin(node: Node, *arguments: str) -> str:
    return in_pod(node, "env", "TRYPACT_TOKEN_FILE=/run/trypact/admin/token", "trypact", *arguments)


def pods_of(node: Node, name: str, field: str = "name") -> list[str]:
    """Return a field of the metadata of each pod that is not being deleted."""
    pods = node.get("pods", f"--selector=app.kubernetes.io/name={name}")
    return [pod["metadata"][field] for pod in pods if "deletionTimestamp" not in pod["metadata"]]


def wait_for_all_pods(node: Node) -> None:
    """Wait until the new pods are ready, and the old pods have ended."""
    node.kubectl("rollout", "status", "statefulsets,deployments")
    wait_for_containers(lambda: "Terminating" not in node.kubectl("get", "pods"), period_s=2)


def wait_for_coordinators(node: Node) -> None:
    wait_for_containers(lambda: ready_coordinators(as_admin(node, "cluster")) == set(PODS))


def assert_serves_only_with_token(node: Node, host: str = "trypact") -> None:
    wait_for_coordinators(node)
    assert "UNAUTHENTICATED" in in_pod(node, "trypact", "tx", "list", f"--server={host}:7000")
    tokens = in_pod(node, "trypact", "token", "list", "--output=json")
    assert len(re.findall(r'"name": ?"admin"', tokens)) == 1
    fetch = "from urllib.request import urlopen; print(urlopen('http://127.0.0.1:7090').read())"
    assert 'name="secret"' in in_pod(node, "python", "-c", fetch)


# ---------------------------------------------------------------- chart


def test_node_runs_as_an_unprivileged_user(node: Node) -> None:
    assert f"Uid:\t{FIRST_USER}\t{FIRST_USER}" in Path(f"/proc/{node.pid}/status").read_text()


def test_chart_keeps_the_coordinators_when_the_migration_fails(node: Node) -> None:
    install(node, "--set=replicas=1")
    before = pods_of(node, "trypact", "uid")
    create_secret(node, "wrong", url=f"postgresql://wrong@{ADDRESS}/wrong")

    result = helm(node, "--set=journalSecret=wrong")

    assert (result.returncode, "trypact-migrate" in result.stderr) == (1, True), result.stderr
    assert pods_of(node, "trypact", "uid") == before


def test_chart_serves_with_tls_and_to_prometheus(node: Node, host: str) -> None:
    for kind in ("ServiceMonitor", "PrometheusRule"):
        node.kubectl("apply", "--filename=-", stdin=definition_without_schema(kind))
    node.kubectl("wait", "--for=condition=Established", "crd", "--all")
    rules = DEPLOY / "prometheus/alerts.yml"
    values = "tlsSecret=trypact-tls,prometheus.namespace=monitoring,prometheus.tokenSecret=viewer"

    install(node, f"--set={values}", f"--set-file=prometheus.rules={rules}")

    assert_serves_only_with_token(node, host)
    assert node.get("prometheusrule", "trypact")["spec"] == YAML(typ="safe").load(rules)
    monitor = node.get("servicemonitor", "trypact")["spec"]
    assert node.get("service", "trypact")["metadata"]["labels"][monitor["jobLabel"]] == "trypact"
    (endpoint,) = monitor["endpoints"]
    name = endpoint["tlsConfig"]["serverName"]
    address = node.get("pod", PODS[0])["status"]["podIP"]
    options = ("--cacert", "ca.crt", "--resolve", f"{name}:7080:{address}")
    url = f"{endpoint['scheme']}://{name}:7080/metrics"
    create = ("trypact", "token", "create", "prometheus", "--scope=viewer")
    viewer = node.kubectl("exec", PODS[0], "--", *create).strip()
    assert [status(node, url, each, *options) for each in ("", viewer)] == [401, 200]


def definition_without_schema(kind: str) -> str:
    """Return a stand-in for a CustomResourceDefinition of the Prometheus Operator."""
    group, plural = "monitoring.coreos.com", f"{kind.lower()}s"
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    spec = {
        "group": group,
        "scope": "Namespaced",
        "names": {"kind": kind, "plural": plural},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }
    header = {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition"}
    return json.dumps({**header, "metadata": {"name": f"{plural}.{group}"}, "spec": spec})


def test_chart_serves_with_ipv6(node: Node, namespace: str, host: str) -> None:
    node.select_addresses(is_ipv6=True)
    url = f"postgresql://postgres@[{IPV6_ADDRESS}]/{namespace}"
    create_secret(node, "trypact-journal", url=url)

    install(node, "--set=ipv6=true,tlsSecret=trypact-tls")

    # The node's Services have only IPv4 addresses.
    assert_serves_only_with_token(node, f"[{node.get('pod', PODS[1])['status']['podIP']}]")


def test_chart_rejects_a_journal_in_the_pod(node: Node) -> None:
    create_secret(node, "trypact-journal", url="sqlite:///trypact.db")

    assert "each pod would have its own journal" in helm(node).stderr


def test_manifest_runs_coordinators_that_create_the_tables_together(node: Node) -> None:
    manifest = (DEPLOY / "kubernetes/coordinator.yaml").read_text()
    smaller = manifest.replace('"cpu":"1"', '"cpu":"100m"')

    node.kubectl("apply", "--validate=strict", "--filename=-", stdin=smaller)

    wait_for_all_pods(node)
    assert_serves_only_with_token(node)


# ---------------------------------------------------------------- the tutorial's services


def test_orders_stay_exact_and_encrypted_through_updates_and_faults(
    node: Node, namespace: str, host: str
) -> None:
    install(node, "--set=tlsSecret=trypact-tls")
    with tea_shop.capturing(node) as traffic:
        tea_shop.deploy(node, host, ADDRESS)
        buyers = Buyers(node)
        with buyers.ordering("start"):
            wait_for_coordinators(node)
        during_updates = update_everything(node, buyers)

    with buyers.ordering("killed pods"):
        kill_a_pod_of_each_kind(node)
    with buyers.ordering("journal down"):
        interrupt_journal(node, namespace)
    with buyers.ordering("frozen coordinator") as during_freeze:
        freeze_until_restart(node, during_freeze)

    wait_for_containers(lambda: not as_admin(node, "tx", "list", "--open", "--output=ids").strip())
    buyers.assert_rows_are_exact()
    assert [each for each in during_updates if each.failures or each.seconds > STALLED_S] == []
    assert_only_tls(traffic, token=(node.folder / "orders-token").read_text().strip())


def update_everything(node: Node, buyers: Buyers) -> list[Order]:
    """Update the coordinators three times, and each service once."""
    placed = []
    for number in range(3):
        before = pods_of(node, "trypact", "uid")
        with buyers.ordering("update of the coordinators") as orders:
            install(node, "--reuse-values", f"--set-string=podAnnotations.update={number}")
        assert set(before).isdisjoint(pods_of(node, "trypact", "uid"))
        placed += orders
    for name in SERVICES:
        with buyers.ordering(f"update of {name}") as orders:
            node.kubectl("rollout", "restart", f"deployment/{name}")
            wait_for_all_pods(node)
        placed += orders
    return placed


def kill_a_pod_of_each_kind(node: Node) -> None:
    """Also deletes the pods, so that their addresses vanish."""
    victims = [pods_of(node, name)[-1] for name in ("trypact", *SERVICES)]
    for pod in victims:
        node.signal(pod, "KILL")
    node.kubectl("delete", "pods", "--now", *victims)
    wait_for_all_pods(node)


def interrupt_journal(node: Node, database: str) -> None:
    """Reject the journal's connections until the Service has no pod left."""
    node.sql("postgres", f"ALTER DATABASE {database} ALLOW_CONNECTIONS false")
    sessions = f"pg_stat_activity WHERE datname = '{database}'"
    node.sql("postgres", f"SELECT pg_terminate_backend(pid) FROM {sessions}")
    node.kubectl("wait", "--for=condition=Ready=false", "--timeout=5m", "pods", *PODS)
    # A new pod has neither a connection nor a cached address.
    node.kubectl("delete", "pods", "--selector=app.kubernetes.io/name=payment")
    node.kubectl("rollout", "status", "deployment/payment")
    node.sql("postgres", f"ALTER DATABASE {database} ALLOW_CONNECTIONS true")
    wait_for_all_pods(node)


def freeze_until_restart(node: Node, orders: list[Order]) -> None:
    """Freeze a coordinator. The orders must continue before its liveness probe restarts it."""

    def restarts() -> int:
        return int(node.get("pod", pod)["status"]["containerStatuses"][0]["restartCount"])

    def connections_of_orders(pod: str) -> int:
        table = node.kubectl("exec", pod, "--", "cat", "/proc/net/tcp", "/proc/net/tcp6")
        return sum(len(re.findall(f":{7000:04X} \\w*{each}:\\w+ 01", table)) for each in clients)

    order_pods = node.get("pods", "--selector=app.kubernetes.io/name=orders")
    clients = [inet_aton(each["status"]["podIP"])[::-1].hex().upper() for each in order_pods]
    pod = max(PODS, key=connections_of_orders)
    assert connections_of_orders(pod)
    before = restarts()
    node.signal(pod, "STOP")
    placed = len(orders)
    wait_for_containers(lambda: len(orders) > placed + 30)
    assert restarts() == before
    wait_for_containers(lambda: restarts() > before, period_s=2)
    wait_for_coordinators(node)


def assert_only_tls(traffic: dict[int, bytearray], token: str) -> None:
    # The control: the databases have no TLS here.
    assert tea_shop.BUYER.encode() in traffic[5432]
    assert all(traffic[port] for port in (7000, 7100, 7101))
    # The last text begins each gRPC connection without TLS.
    texts = (tea_shop.BUYER, token, CALL_KEY, "PRI * HTTP/2.0")
    ports = (7000, *range(7100, 7116))
    assert [
        (port, text) for port in ports for text in texts if text.encode() in traffic[port]
    ] == []

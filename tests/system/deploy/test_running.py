"""The images, the Compose files, the chart and the manifests, as running containers."""

import json
import re
import secrets
import shutil
import sys
from collections.abc import Iterator
from html import unescape
from pathlib import Path
from urllib.parse import urlencode, urljoin

import pytest
from packaging.utils import canonicalize_name
from ruamel.yaml import YAML
from trypact_coordinator.cli.certificates import write_certificates
from trypact_shop.runtime.process.endpoints import ENDPOINTS

from tests.support.repository import ROOT
from tests.support.servers.kubernetes import ControlPlane, Node
from tests.support.servers.podman import Podman, wait_for_containers
from tests.support.servers.programs import require

pytestmark = [
    *(pytest.mark.soak, pytest.mark.podman, pytest.mark.namespaces, pytest.mark.curl),
    *(pytest.mark.kubernetes, pytest.mark.helm, pytest.mark.timeout(1200)),
]

DEPLOY = ROOT / "deploy"
TRYPACT = Path(sys.executable).with_name("trypact")
ADMIN_TOKEN = secrets.token_hex(32)
PODS = ("trypact-0", "trypact-1", "trypact-2")
POSTGRES = "10.244.0.5"


@pytest.fixture(scope="module")
def podman() -> Iterator[Podman]:
    created = Podman()
    try:
        created.build()
        yield created
    finally:
        created.remove()


def status(podman: Podman, url: str, token: str = "", *options: str) -> int:
    """Return the status of a response."""
    header = ("--header", f"authorization: Bearer {token}") if token else ()
    quiet = ("--silent", "--show-error", "--output", "/dev/null", "--write-out", "%{http_code}")
    return int(podman.run("curl", *quiet, *header, *options, url))


def ready_coordinators(table: str) -> set[str]:
    """Return the names in the output of `trypact cluster` that are ready and reach all others."""
    return set(re.findall(r"^(\S+) .* - +ready$", table, re.MULTILINE))


# ---------------------------------------------------------------- image


def test_default_image_has_only_the_coordinator(podman: Podman) -> None:
    run = ("podman", "run", "--rm", "--network=none")
    listed = podman.run(*run, "--entrypoint=pip", "trypact", "list", "--format=json")
    installed = {canonicalize_name(package["name"]) for package in json.loads(listed)}
    pins = (ROOT / "requirements/coordinator.txt").read_text()

    assert installed - set(re.findall(r"^([\w-]+)==", pins, re.MULTILINE)) == {"pip", "trypact"}
    assert "serve" in podman.run(*run, "trypact", "--help")
    assert podman.attempt(*run, "trypact", "shop", "--help").returncode != 0

    # The default command starts a coordinator with SQLite.
    podman.run(*run, "--detach", "--name=default", "trypact")
    check = ("podman", "healthcheck", "run", "default")
    wait_for_containers(lambda: podman.attempt(*check).returncode == 0)
    podman.run("podman", "stop", "default")


# ---------------------------------------------------------------- Compose


class Compose:
    """A copy of a Compose file, with the secrets that the command in its header generates."""

    def __init__(self, podman: Podman, folder: str, *mounted_files: str) -> None:
        self.podman = podman
        copy = podman.folder / folder
        copy.mkdir()
        for name in ("compose.yaml", *mounted_files):
            shutil.copy(ROOT / folder / name, copy)
        header = re.findall(r"^#(.*)", (copy / "compose.yaml").read_text(), re.MULTILINE)
        podman.run("sh", stdin="\n".join(header[1:]).partition("docker compose")[0])
        self.variables = dict(line.split("=") for line in (copy / ".env").read_text().split())
        self.command = ("docker-compose", f"--file={folder}/compose.yaml")

    def up(self) -> None:
        """Start all services. Without systemd, podman does not run their health checks itself."""
        up = self.podman.start(*self.command, "up", "--no-build", "--wait")

        def check_health() -> bool:
            listed = self.podman.run("podman", "ps", "--filter=health=starting", "--quiet")
            for container in listed.split():
                self.podman.attempt("podman", "healthcheck", "run", container)
            return up.has_ended

        wait_for_containers(check_health, period_s=2)
        assert up.wait() == 0, up.output

    def remove(self) -> None:
        """Print the logs, and remove the containers with their volumes."""
        print(self.podman.logs())
        self.run("down", "--volumes", "--timeout=0")

    def run(self, *arguments: str) -> str:
        """Run a command of Compose, and return its output."""
        return self.podman.run(*self.command, *arguments)

    def browse(self, url: str, *options: str) -> str:
        """Request a page with the cookies of the earlier requests, and follow redirects."""
        cookies = ("--cookie", "cookies", "--cookie-jar", "cookies")
        return self.podman.run("curl", "--fail-with-body", "-sSL", *cookies, *options, url)

    def submit(self, url: str, *options: str, **fields: str) -> str:
        """Open a page, and send its first form with the hidden fields."""
        form = next(each for each in self.browse(url).split("<form") if 'method="post"' in each)
        action = urljoin(url, unescape(re.findall(r'action="([^"]*)"', form)[0]))
        hidden = re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', form)
        data = urlencode({**{name: unescape(value) for name, value in hidden}, **fields})
        return self.browse(action, "--data", data, *options)


class ShopCompose(Compose):
    """The Compose file of the shop."""

    def up(self) -> None:
        super().up()
        # A participant is healthy before it has registered.
        listed = ("participant", "list", "--output=ids")
        wait_for_containers(lambda: set(self.operator(*listed).split()) == set(ENDPOINTS))
        wait_for_containers(lambda: len(ready_coordinators(self.operator("cluster"))) == 3)

    def operator(self, *arguments: str) -> str:
        """Run a command of trypact, and return its output."""
        return self.run("run", "--rm", "operator", *arguments)


@pytest.fixture
def coordinator(podman: Podman) -> Iterator[Compose]:
    project = Compose(podman, "deploy")
    yield project
    project.remove()


@pytest.fixture
def compose(podman: Podman) -> Iterator[ShopCompose]:
    project = ShopCompose(podman, "participants", "databases.sql")
    yield project
    project.remove()


def test_compose_coordinator_runs_the_quick_start_with_its_token(
    coordinator: Compose, podman: Podman
) -> None:
    token = coordinator.variables["TRYPACT_TOKEN"]
    coordinator.up()

    with_token = ("env", f"TRYPACT_TOKEN={token}")
    podman.run(*with_token, ROOT / "tools/try_quick_start.sh", TRYPACT.parent)

    anonymous = podman.attempt(TRYPACT, "tx", "list")
    assert "UNAUTHENTICATED" in anonymous.stderr
    metrics = "http://127.0.0.1:7080/metrics"
    assert (status(podman, metrics), status(podman, metrics, token)) == (401, 200)
    sockets = podman.run("ss", "--listening", "--tcp", "--numeric", "--no-header").splitlines()
    addresses = {line.split()[3].replace("[::ffff:127.0.0.1]", "127.0.0.1") for line in sockets}
    # Port 53 is podman's DNS server.
    assert {each for each in addresses if not each.endswith(":53")} == {
        f"127.0.0.1:{port}" for port in (7000, 7080, 7090, 7432)
    }

    # New containers keep the journal. In the container, creating a token needs no token.
    coordinator.run("down")
    coordinator.up()
    create = ("trypact", "token", "create", "ada", "--scope=viewer")
    viewer = coordinator.run("exec", "coordinator", *create).strip()
    xids = podman.run("env", f"TRYPACT_TOKEN={viewer}", TRYPACT, "tx", "list", "-o", "ids").split()
    assert sorted(xids) == ["order-1", "order-2"]
    coordinator.submit("http://127.0.0.1:7090/sign-in", secret=token)
    assert xids[0] in coordinator.browse("http://127.0.0.1:7090/transactions")


def test_compose_shop_places_and_pays_an_order(compose: ShopCompose, podman: Podman) -> None:
    compose.up()

    placed = compose.operator("shop", "place", "1003", "--buyer=4", "--balance=8.00", "-o", "json")
    order_id = str(json.loads(placed)["order_id"])
    shop = "http://127.0.0.1:7070"
    compose.submit(f"{shop}/sign-in", name="buyer4", password=compose.variables["SAMPLE_PASSWORD"])
    page = compose.browse(f"{shop}/orders/{order_id}")
    link = unescape(re.findall(r'href="([^"]*)">Pay with Alipay', page)[0])
    sandbox = ("--user", f"operator:{compose.variables['SANDBOX_PASSWORD']}")
    cashier = compose.submit(link, *sandbox, "--output", "cashier", "-w", "%{url_effective}")
    compose.browse(cashier, *sandbox, "--data", "callback=none")
    query = json.dumps({"order_id": order_id})
    wait_for_containers(
        lambda: "ORDER_STATUS_PAID" in compose.operator("shop", "call", "order.GetOrder", query)
    )

    read = ("run", "--rm", "--no-deps", "--entrypoint=cat", "credentials")
    token = compose.run(*read, "/run/credentials/console/token")
    compose.submit("http://127.0.0.1:7090/sign-in", secret=token)
    assert order_id in compose.browse("http://127.0.0.1:7090/transactions")
    for port in (7080, 7081, 7082):
        url = f"http://127.0.0.1:{port}/metrics"
        assert (status(podman, url), status(podman, url, token)) == (401, 200)
    assert compose.run("exec", "coupon", "ls", "/run/credentials") == "coupon\n"
    addresses = compose.run("exec", "coupon", "getent", "ahostsv4", "coordinator")
    assert addresses.count("STREAM") == 3

    # A second start keeps the tokens and the data, and does not seed again.
    before = compose.operator("shop", "call", "balance.ListAccounts")
    compose.run("down")
    compose.up()
    assert compose.operator("shop", "call", "balance.ListAccounts") == before


# ---------------------------------------------------------------- Kubernetes


@pytest.fixture(scope="module")
def cluster(podman: Podman) -> ControlPlane:
    """The control plane, and PostgreSQL in the network of the pods."""
    started = ControlPlane(podman)
    variables = (f"--env=POSTGRES_{name}=trypact" for name in ("USER", "PASSWORD", "DB"))
    options = ("--detach", "--name=postgres", "--network=pods", f"--ip={POSTGRES}", *variables)
    podman.run("podman", "run", *options, "postgres:15-bookworm")
    is_ready = ("podman", "exec", "postgres", "pg_isready", "--host=127.0.0.1")
    wait_for_containers(lambda: podman.attempt(*is_ready).returncode == 0)
    return started


@pytest.fixture
def node(cluster: ControlPlane, podman: Podman) -> Iterator[Node]:
    """A node for a new namespace `shop-...`, which is restricted and has the two Secrets."""
    namespace = f"shop-{secrets.token_hex(4)}"
    cluster.kubectl("create", "namespace", namespace)
    cluster.kubectl("label", "ns", namespace, "pod-security.kubernetes.io/enforce=restricted")
    cluster.kubectl("config", "set-context", "--current", f"--namespace={namespace}")
    create_secret(cluster, "trypact-journal", url=create_database(podman))
    create_secret(cluster, "trypact-admin-token", token=f"{ADMIN_TOKEN}\n")
    created = Node(cluster)
    yield created
    print(cluster.kubectl("get", "events"), podman.logs())
    created.remove()


def create_database(podman: Podman) -> str:
    name = f"test_{secrets.token_hex(4)}"
    podman.run("podman", "exec", "postgres", "createdb", "--username=trypact", name)
    return f"postgresql://trypact:trypact@{POSTGRES}/{name}"


def create_secret(cluster: ControlPlane, name: str, **content: str) -> None:
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}}
    text = json.dumps({**secret, "stringData": content})
    cluster.kubectl("apply", "--filename=-", stdin=text)


def helm(node: Node, command: str, *options: str) -> tuple[int, str]:
    (program,) = require("helm")
    return node.run_during(program, command, "trypact", DEPLOY / "helm", "--wait", *options)


def install(node: Node, command: str, *options: str) -> None:
    code, output = helm(node, command, *options)
    assert code == 0, output


def call(podman: Podman, *arguments: str, token: str = ADMIN_TOKEN, host: str = "trypact") -> str:
    """Run a command of trypact in a pod, against the Service. Returns both outputs."""
    variables = (f"--env=TRYPACT_SERVER={host}:7000", f"--env=TRYPACT_TOKEN={token}")
    result = podman.attempt("podman", "exec", *variables, PODS[0], "trypact", *arguments)
    return result.stdout + result.stderr


def assert_serves_only_with_token(podman: Podman, host: str = "trypact") -> None:
    assert "UNAUTHENTICATED" in call(podman, "tx", "list", token="", host=host)
    wait_for_containers(lambda: ready_coordinators(call(podman, "cluster", host=host)) == set(PODS))
    # `kubectl exec` needs no token.
    tokens = podman.run("podman", "exec", PODS[1], "trypact", "token", "list", "-o", "json")
    assert len(re.findall(r'"name": ?"admin"', tokens)) == 1
    # `kubectl port-forward` connects within the network namespace of the pod.
    pid = podman.run("podman", "inspect", "--format={{.State.Pid}}", PODS[2]).strip()
    console = ("curl", "--fail", "--location", "http://127.0.0.1:7090")
    assert 'name="secret"' in podman.run("nsenter", "--net", f"--target={pid}", *console)


def test_chart_upgrade_migrates_and_then_replaces_one_pod_after_another(
    node: Node, cluster: ControlPlane, podman: Podman
) -> None:
    install(node, "install")
    assert_serves_only_with_token(podman)
    assert node[PODS[0]].spec["imagePullPolicy"] == "IfNotPresent"
    node.events.clear()

    install(node, "upgrade", "--set=image.tag=latest")

    events = [each for each in node.events if "migrate" not in each]
    assert events == [f"{e} {pod}" for pod in PODS[::-1] for e in ("stopped", "started", "ready")]
    assert node.events[1].startswith("succeeded trypact-migrate")
    assert_serves_only_with_token(podman)

    # A failed migration leaves the coordinators as they are.
    create_secret(cluster, "wrong", url=f"postgresql://trypact:wrong@{POSTGRES}/trypact")
    node.events.clear()
    code, output = helm(node, "upgrade", "--set=journalSecret=wrong")
    assert (code, "trypact-migrate" in output) == (1, True), output
    assert all("trypact-migrate" in each for each in node.events)

    podman.run("podman", "kill", "--signal=STOP", PODS[0])
    assert not node.probe(node[PODS[0]], "liveness")


def test_chart_serves_with_tls_and_to_prometheus(
    node: Node, cluster: ControlPlane, podman: Podman, tmp_path: Path
) -> None:
    host = f"trypact.{cluster.get('secret', 'trypact-journal')['metadata']['namespace']}.svc"
    write_certificates(tmp_path, (host, f"*.{host}"))
    files = {"tls.crt": "server.pem", "tls.key": "server.key", "ca.crt": "ca.pem"}
    create_secret(cluster, "tls", **{key: (tmp_path / files[key]).read_text() for key in files})
    for kind in ("ServiceMonitor", "PrometheusRule"):
        cluster.kubectl("apply", "--filename=-", stdin=definition_without_schema(kind))
    cluster.kubectl("wait", "--for=condition=Established", "crd", "--all")
    rules = DEPLOY / "prometheus/alerts.yml"
    values = "tlsSecret=tls,prometheus.namespace=monitoring,prometheus.tokenSecret=viewer"

    install(node, "install", f"--set={values}", f"--set-file=prometheus.rules={rules}")

    assert_serves_only_with_token(podman, host)
    assert cluster.get("prometheusrule", "trypact")["spec"] == YAML(typ="safe").load(rules)
    monitor = cluster.get("servicemonitor", "trypact")["spec"]
    assert cluster.get("service", "trypact")["metadata"]["labels"][monitor["jobLabel"]] == "trypact"
    (endpoint,) = monitor["endpoints"]
    name = endpoint["tlsConfig"]["serverName"]
    authority = shutil.copy(tmp_path / "ca.pem", podman.folder)
    options = ("--cacert", str(authority), "--resolve", f"{name}:7080:{node[PODS[0]].address}")
    url = f"{endpoint['scheme']}://{name}:7080/metrics"
    create = ("trypact", "token", "create", "prometheus", "--scope=viewer")
    viewer = podman.run("podman", "exec", PODS[0], *create).strip()
    assert [status(podman, url, each, *options) for each in ("", viewer)] == [401, 200]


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


def test_chart_serves_with_ipv6(node: Node, podman: Podman) -> None:
    node.is_ipv6 = True

    install(node, "install", "--set=ipv6=true")

    assert_serves_only_with_token(podman, f"[{node[PODS[1]].address}]")


def test_chart_rejects_a_journal_in_the_pod(node: Node, cluster: ControlPlane) -> None:
    create_secret(cluster, "trypact-journal", url="sqlite:///trypact.db")

    code, output = helm(node, "install")

    assert (code, "each pod would have its own journal" in output) == (1, True), output


def test_manifests_run_coordinators_and_a_participant_with_its_token(
    node: Node, cluster: ControlPlane, podman: Podman
) -> None:
    def apply(manifest: str, pods: int) -> None:
        cluster.kubectl("apply", "--validate=strict", f"--filename={DEPLOY}/kubernetes/{manifest}")
        node.run_until(lambda: sum(each.is_ready for each in node.containers.values()) == pods)

    # Without the migration's Job, the three coordinators create the tables and the token together.
    apply("coordinator.yaml", pods=3)
    assert_serves_only_with_token(podman)
    # The coordinator's image has no shop, so its command runs on the operator's machine.
    variables = (f"TRYPACT_SERVER={node[PODS[0]].address}:7000", f"TRYPACT_TOKEN={ADMIN_TOKEN}")
    podman.run("env", *variables, TRYPACT, "shop", "credentials", "--folder=credentials")
    folder = podman.folder / "credentials/inventory"
    files = {name: (folder / name).read_text() for name in ("token", "keys.json")}
    create_secret(cluster, "inventory-credentials", **files)
    create_secret(cluster, "inventory-database", url=create_database(podman))

    apply("participant.yaml", pods=5)

    wait_for_containers(
        lambda: call(podman, "participant", "ping", "inventory").count("inventory-") == 2
    )

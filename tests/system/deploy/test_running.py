"""The images and the Compose files, as running containers."""

import json
import re
import shutil
import sys
from collections.abc import Iterator
from html import unescape
from pathlib import Path
from urllib.parse import urlencode, urljoin

import pytest
from packaging.utils import canonicalize_name
from trypact_shop.runtime.process.endpoints import ENDPOINTS

from tests.support.repository import ROOT
from tests.support.servers.podman import Podman, wait_for_containers
from tests.system.deploy.responses import ready_coordinators, status

pytestmark = [
    *(pytest.mark.soak, pytest.mark.podman, pytest.mark.namespaces, pytest.mark.curl),
    pytest.mark.timeout(1200),
]

TRYPACT = Path(sys.executable).with_name("trypact")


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

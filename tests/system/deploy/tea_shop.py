"""The services of the FastAPI tutorial on a node, with buyers and a capture of their traffic."""

import http.client
import json
import shutil
import socket
import struct
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

from ruamel.yaml import YAML

from tests.support.pages import sections
from tests.support.repository import ROOT
from tests.support.servers.kubernetes import Node
from tests.support.servers.podman import Podman, wait_for_containers
from tests.support.sessions import TEA_SHOP

SERVICES = ("orders", "inventory", "payment")
# The start of each buyer's name, which is in the payload of each charge.
BUYER = "buyer-in-payload-"
_BUYERS = range(3)
_PAUSE_S = 0.5
_PIECES = 1_000_000
_CENTS = 100_000_000
_PRICE_CENTS = 500
_GUIDE = sections("docs/how-to/deploy.md")["Your services in Kubernetes"]
_ALL_PROTOCOLS = 3
_IPV4 = 0x800


def build_image(podman: Podman) -> None:
    """Build the image from the tutorial's files."""
    folder = shutil.copytree(TEA_SHOP, podman.folder / "tea-shop")
    podman.run(sys.executable, folder / "manage.py", "makemigrations", "inventory")
    (dockerfile,) = (block.text for block in _GUIDE if block.language == "dockerfile")
    podman.derive("tea-shop:1", dockerfile.replace("registry.example/", ""), folder)


def deploy(node: Node, host: str, database_host: str) -> None:
    """Create the databases, the Secrets and the pods. The node's folder must have `ca.crt`."""
    (secrets,) = (block.text for block in _GUIDE if "orders-token" in block.text)
    node.run("sh", "-ec", secrets.replace("orders:PASSWORD@db", f"postgres@{database_host}"))
    for name in SERVICES[1:]:
        create = ("trypact", "token", "create", name, f"--scope=participant:{name}")
        token = node.kubectl("exec", "trypact-0", "--", *create)
        node.kubectl(
            "create", "secret", "generic", f"{name}-token", f"--from-literal=token={token}"
        )
    manifest = (ROOT / "deploy/kubernetes/orders.yaml").read_text()
    manifest = manifest.replace("trypact.default.svc", host)
    for name in SERVICES:
        node.sql("postgres", f"CREATE DATABASE tea_{name}")
        text = manifest if name == "orders" else _adapt(manifest, name, database_host)
        node.kubectl("apply", "--validate=strict", "--filename=-", stdin=text)
    node.kubectl("rollout", "status", "deployment")
    node.sql("tea_orders", f"INSERT INTO product VALUES ('tea', {_PRICE_CENTS})")
    node.sql("tea_inventory", f"INSERT INTO inventory_stock VALUES (1, 'tea', {_PIECES}, 0)")
    for number in _BUYERS:
        node.sql("tea_orders", f"INSERT INTO buyer VALUES ({number}, '{BUYER}{number}', {number})")
        node.sql("tea_payment", f"INSERT INTO account VALUES ('{BUYER}{number}', {_CENTS}, 0)")


def _adapt(manifest: str, name: str, database_host: str) -> str:
    """Return the Deployment of another service, as the table of the guide describes it."""
    deployment, _ = YAML(typ="safe").load_all(manifest.replace("orders", name))
    pod = deployment["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    container["readinessProbe"] = {"tcpSocket": {"port": 7100}, "periodSeconds": 2}
    if name == "inventory":
        container["command"] = ["gunicorn", "inventory.wsgi", "--workers=2"]
        container["args"] = ["-c", "python:trypact.contrib.gunicorn"]
        pod["initContainers"][0]["command"] = ["python", "manage.py", "migrate"]
        database = {
            "INVENTORY_DATABASE": "tea_inventory",
            "PGHOST": database_host,
            "PGUSER": "postgres",
        }
    else:
        container["command"] = ["python", "payment.py"]
        del container["args"], pod["initContainers"]
        url = f"postgresql+psycopg://postgres@{database_host}/tea_payment"
        database = {"PAYMENT_DATABASE": url}
    container["env"][:1] = [{"name": key, "value": value} for key, value in database.items()]
    return json.dumps(deployment)


@dataclass
class Order:
    """A confirmed order. `failures` has the responses after which its buyer retried a request."""

    key: str
    started_at: float
    seconds: float = 0.0
    failures: list[str] = field(default_factory=list)


class Buyers:
    """Each buyer places one order after another, and retries each request until it succeeds."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._address = node.get("service", "orders")["spec"]["clusterIP"]
        self._orders: list[Order] = []

    @contextmanager
    def ordering(self, event: str) -> Iterator[list[Order]]:
        """Place orders before, during and after the block. The list is complete at its end."""
        orders: list[Order] = []
        is_ending, has_ended = threading.Event(), threading.Event()

        def buy(buyer: int) -> None:
            while not is_ending.wait(_PAUSE_S):
                orders.append(self._place(buyer, has_ended))

        with ThreadPoolExecutor(len(_BUYERS), initializer=self._node.enter_network) as threads:
            running = [threads.submit(buy, buyer) for buyer in _BUYERS]
            try:
                wait_for_containers(lambda: orders)
                yield orders
                now = time.monotonic()
                wait_for_containers(lambda: sum(each.started_at > now for each in orders) >= 20)
                is_ending.set()
                wait_for_containers(lambda: all(each.done() for each in running))
            finally:
                is_ending.set()
                has_ended.set()
        assert not any(each.exception() for each in running)
        self._orders += orders
        failures = Counter(failure for each in orders for failure in each.failures)
        slowest_s = max(each.seconds for each in orders)
        print(f"{event}: {len(orders)} orders, slowest {slowest_s:.1f} s, failed {dict(failures)}")

    def assert_rows_are_exact(self) -> None:
        """Compare the three databases with the responses. No transaction may be open."""
        sql, keys = self._node.sql, sorted(each.key for each in self._orders)
        assert sorted(sql("tea_orders", "SELECT key FROM orders")) == keys
        payments = sql("tea_payment", "SELECT number, xid, order_key FROM payment ORDER BY 1")
        assert sql("tea_orders", "SELECT receipt, xid, key FROM orders ORDER BY 1") == payments
        stock = sql("tea_inventory", f"SELECT {_PIECES} - free, held FROM inventory_stock")
        money = sql("tea_payment", f"SELECT sum({_CENTS} - free), sum(held) FROM account")
        assert (stock, money) == ([f"{len(keys)}|0"], [f"{len(keys) * _PRICE_CENTS}|0"])

    def _place(self, buyer: int, has_ended: threading.Event) -> Order:
        key = time.monotonic_ns()
        order = Order(f"order-{buyer}-{key}", time.monotonic())
        for path in ("/cart/tea?pieces=1", f"/orders/{key}"):
            while (failure := self._put(buyer, path)) and not has_ended.wait(_PAUSE_S):
                order.failures.append(failure)
        order.seconds = time.monotonic() - order.started_at
        return order

    def _put(self, buyer: int, path: str) -> str:
        """Send a request; return its failure, or ""."""
        try:
            with closing(http.client.HTTPConnection(self._address, timeout=30)) as connection:
                connection.request("PUT", path, headers={"Authorization": f"Bearer {buyer}"})
                response = connection.getresponse()
                body = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            return type(error).__name__
        return "" if response.status < 300 else f"{response.status} {body[:60]}"


@contextmanager
def capturing(node: Node) -> Iterator[dict[int, bytearray]]:
    """Record the TCP segments that the pods send and receive, under the lower of their ports."""
    traffic: dict[int, bytearray] = defaultdict(bytearray)
    has_ended = threading.Event()

    def record(packet: bytes, link: tuple[Any, ...]) -> None:
        interface, protocol, *_ = link
        if interface.startswith("veth") and protocol == _IPV4 and packet[9] == socket.IPPROTO_TCP:
            segment = packet[20:]
            traffic[min(struct.unpack_from("!HH", segment))] += segment

    def read() -> None:
        with socket.socket(
            socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(_ALL_PROTOCOLS)
        ) as tap:
            tap.settimeout(1)
            while not has_ended.is_set():
                with suppress(TimeoutError):
                    record(*tap.recvfrom(2**17))

    with ThreadPoolExecutor(1, initializer=node.enter_network) as thread:
        reading = thread.submit(read)
        try:
            yield traffic
        finally:
            has_ended.set()
        reading.result()

"""The platform stops and starts services of `trypact shop up` in the storefront."""

import re
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import grpc
import pytest
from trypact_shop import seed
from trypact_shop.credentials import FOLDER_VARIABLE
from trypact_shop.demo.clients import with_any_key
from trypact_shop.demo.cluster import LISTENERS, wait_for
from trypact_shop.demo.ports import Ports
from trypact_shop.demo.processes import Children, find_trypact
from trypact_shop.runtime.process.endpoints import (
    CONSOLE_VARIABLE,
    STOREFRONT_VARIABLE,
    environment_variable,
)
from trypact_shop.sandbox import buyer as gateway
from trypact_shop.storefront.app import storefront as application
from trypact_shop.storefront.services import Services
from trypact_shop.v1 import inventory_pb2, inventory_pb2_grpc, payment_pb2, payment_pb2_grpc

from tests.shop.storefront_user import StorefrontUser

pytestmark = pytest.mark.long

PANEL = "/platform/services"
SKU_ID = 1002
TIMEOUT = 120.0


@pytest.fixture
def addresses(tmp_path: Path, processes: None) -> Iterator[dict[str, str]]:
    """Runs `trypact shop up`; provides its addresses by their variables."""
    with closing(Ports(len(LISTENERS))) as ports, Children(tmp_path) as children:
        found = {at: f"127.0.0.1:{port}" for at, port in zip(LISTENERS, ports.numbers, strict=True)}
        serve = [find_trypact(), "serve", "--journal", f"sqlite:///{tmp_path / 'journal.db'}"]
        coordinator = children.add("coordinator", serve, "127.0.0.1:0")
        coordinator.start()
        command = [find_trypact(), "shop", "up", "--data", str(tmp_path / "data")]
        up = children.add("up", [*command, "--coordinator", coordinator.endpoint], "")
        up.launch(found | {CONSOLE_VARIABLE: "http://console.test"})
        wait_for("the shop runs", lambda: "Ctrl-C stops all" in up.tail(), TIMEOUT)
        yield found | {FOLDER_VARIABLE: str(tmp_path / "data/credentials")}


@contextmanager
def connected(addresses: dict[str, str], name: str) -> Iterator[grpc.Channel]:
    with grpc.insecure_channel(addresses[environment_variable(name)]) as channel:
        yield with_any_key(channel, Path(addresses[FOLDER_VARIABLE]))


def states(platform: StorefrontUser) -> list[str]:
    """The states of balance and inventory."""
    return re.findall(r'class="status (\w+)"', platform.open(PANEL))


def stock(addresses: dict[str, str]) -> tuple[int, int]:
    """The reserved and the sold pieces."""
    with connected(addresses, "inventory") as channel:
        request = inventory_pb2.GetStockRequest(sku_ids=[SKU_ID])
        rows = inventory_pb2_grpc.InventoryServiceStub(channel).GetStock(request).stocks
    return sum(row.reserved for row in rows), sum(row.sold for row in rows)


def place_order(buyer: StorefrontUser, query: str = "") -> None:
    buyer.open(f"/checkout{query}")
    buyer.post("/checkout", token=buyer.hidden("token"))
    if buyer.status == 503:
        buyer.post("/checkout", token=buyer.hidden("token"))


@pytest.mark.soak
def test_storefront_refuses_or_completes_orders_when_the_platform_stops_services(
    addresses: dict[str, str],
) -> None:
    buyer, platform = (StorefrontUser(f"http://{addresses[STOREFRONT_VARIABLE]}") for _ in range(2))
    buyer.post("/sign-in", name="buyer1", password=seed.PASSWORD)
    platform.post("/sign-in", name=seed.PLATFORM, password=seed.PASSWORD)
    stop = {"service": "balance", "action": "stop"}
    buyer.post(PANEL, **stop)
    assert (buyer.path, platform.http.post(PANEL, data=stop).status_code) == ("/sign-in", 403)
    assert buyer.http.get("/", headers={"Host": "rebound.example"}).status_code == 421
    platform.post(PANEL, service="order", action="stop")
    assert (platform.status, states(platform)) == (422, ["running", "running"])

    platform.post(PANEL, **stop)
    buyer.post("/cart", sku_id=str(SKU_ID), add="1")
    place_order(buyer, "?balance=yes")
    assert "The order was refused: the balance service has failed" in buyer.page
    assert re.search("Not paid</dt><dd>¥[1-9]", buyer.page)
    assert "<dt>Balance" not in buyer.page
    assert f"console.test/transaction?xid=order-{buyer.path.rpartition('/')[2]}" in buyer.page
    wait_for("the goods are released", lambda: stock(addresses) == (0, 0), TIMEOUT)

    place_order(buyer)
    page, order_id = buyer.path, int(buyer.path.rpartition("/")[2])
    platform.post(PANEL, service="inventory", action="stop")
    assert states(platform) == ["stopped", "stopped"]
    with connected(addresses, "payment") as channel:
        opening = payment_pb2.OpenPaymentRequest(order_id=order_id)
        gateway.pay(payment_pb2_grpc.PaymentServiceStub(channel).OpenPayment(opening).url)
    wait_for("the order waits", lambda: "is being confirmed" in buyer.open(page), TIMEOUT)
    assert f'/history?label=order&amp;value={order_id}">Show its transactions' in buyer.page
    for service in ("inventory", "balance", "balance"):
        platform.post(PANEL, service=service, action="start")

    link = f"console.test/transaction?xid=order.pay-{order_id}"
    wait_for("the order is paid", lambda: link in buyer.open(page), TIMEOUT)
    wait_for("both services run", lambda: states(platform) == ["running", "running"], TIMEOUT)
    wait_for("the goods are sold once", lambda: stock(addresses) == (0, 1), TIMEOUT)
    for user in (buyer, platform):
        user.http.close()


def test_storefront_has_no_panel_without_shop_up() -> None:
    paths = [getattr(route, "path", "") for route in application(Services(), "").routes]

    assert ("/platform/payments" in paths, PANEL in paths) == (True, False)

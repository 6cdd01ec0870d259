"""The promises of the tour about stopped services and the console, with `trypact shop up`."""

import re
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect, sync_playwright
from trypact_shop import seed
from trypact_shop.access import OPERATOR
from trypact_shop.cli.credentials import write_credentials
from trypact_shop.credentials import token_path
from trypact_shop.demo.cluster import LISTENERS, wait_for
from trypact_shop.demo.ports import Ports
from trypact_shop.demo.processes import Children, find_trypact
from trypact_shop.runtime.process.endpoints import CONSOLE_VARIABLE, STOREFRONT_VARIABLE

from tests.support.servers.programs import require

# The tests wait for deadlines, missing heartbeats and retries, with the durations of the tour.
pytestmark = [pytest.mark.soak, pytest.mark.chromium, pytest.mark.timeout(600)]

TIMEOUT_S = 120
CUP = 1003


@dataclass(frozen=True)
class Tour:
    """The signed-in pages of a buyer, of the platform's "Services", and of the console."""

    buyer: Page
    services: Page
    console: Page

    def change(self, action: str, service: str) -> None:
        self.services.get_by_role("button", name=f"{action} {service}").click()
        state = self.services.locator(f"#{service} .status")
        expect(state).to_have_text("Stopped" if action == "Stop" else "Running")

    def wait_until_missed(self, service: str) -> None:
        """Wait until the coordinator has noticed that a service sends no heartbeats."""
        self.console.goto("/")
        expect(self.console.locator("main")).to_contain_text(f"No instance of {service} is live")

    def check_out(self) -> None:
        self.buyer.goto("/")
        self.buyer.locator(f'button[value="{CUP}"]').click()
        self.buyer.get_by_role("link", name="Cart").click()
        self.buyer.get_by_role("link", name="Check out").click()

    def check_out_with_balance(self) -> None:
        self.check_out()
        self.buyer.get_by_label("Use the balance").check()
        expect(self.buyer.locator("#sums")).to_contain_text("Balance")

    def open_cashier(self) -> None:
        self.check_out()
        self.buyer.get_by_role("button", name="Place order").click()
        self.buyer.get_by_role("link", name="Pay with Alipay").click()
        self.buyer.wait_for_url("**/cashier/*")

    def pay(self) -> None:
        """Pay, and open the transactions of the order, which stays in progress."""
        self.buyer.get_by_role("button", name="Pay", exact=True).click()
        link = self.buyer.get_by_role("link", name="Show its transactions")
        self.console.goto(str(link.get_attribute("href")))

    def expect_attempts(self, *marks: str) -> None:
        name = self.console.get_by_role("link", name="order.pay", exact=True)
        attempts = self.console.locator(".history li", has=name)
        expect(attempts.locator(".badge")).to_have_text(list(marks))

    def expect_one_payment(self) -> None:
        expect(self.buyer.locator("h1 .status")).to_have_text("Paid")
        payments = self.buyer.locator("section", has_text="Payments").locator("li")
        expect(payments).to_contain_text(["Paid"])
        expect(payments).to_have_count(1)


@pytest.fixture
def shop(tmp_path: Path, processes: None) -> Iterator[tuple[str, str]]:
    """Runs the shop and a coordinator that requires tokens; provides the URLs of their pages."""
    with closing(Ports(len(LISTENERS) + 1)) as ports, Children(tmp_path) as children:
        console, *others = (f"127.0.0.1:{port}" for port in ports.numbers)
        addresses = dict(zip(LISTENERS, others, strict=True))
        journal = f"sqlite:///{tmp_path / 'journal.db'}"
        serve = [find_trypact(), "serve", "--journal", journal, "--console-listen", console]
        coordinator = children.add("coordinator", serve, "127.0.0.1:0")
        coordinator.start()
        write_credentials(coordinator.endpoint, tmp_path / "data/credentials", require_tokens=True)
        command = [find_trypact(), "shop", "up", "--data", str(tmp_path / "data")]
        up = children.add("up", [*command, "--coordinator", coordinator.endpoint], "")
        up.launch(addresses | {CONSOLE_VARIABLE: f"http://{console}"})
        wait_for("the shop runs", lambda: "Ctrl-C stops all" in up.tail(), TIMEOUT_S)
        yield f"http://{addresses[STOREFRONT_VARIABLE]}", f"http://{console}"


@pytest.fixture
def tour(shop: tuple[str, str], tmp_path: Path) -> Iterator[Tour]:
    storefront, console = shop
    expect.set_options(timeout=TIMEOUT_S * 1_000)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=require("chromium")[0])
        opened = Tour(
            *(
                browser.new_context(base_url=at).new_page()
                for at in (storefront, storefront, console)
            )
        )
        for page, name in ((opened.buyer, "buyer1"), (opened.services, seed.PLATFORM)):
            page.set_default_timeout(TIMEOUT_S * 1_000)
            page.goto("/sign-in")
            page.get_by_label("Name").fill(name)
            page.get_by_label("Password").fill(seed.PASSWORD)
            page.get_by_role("button", name="Sign in", exact=True).click()
        opened.services.get_by_role("link", name="Services").click()
        token = token_path(tmp_path / "data/credentials", OPERATOR).read_text()
        opened.console.goto("/")
        opened.console.get_by_label("Token").fill(token)
        opened.console.get_by_role("button", name="Sign in").click()
        yield opened
        browser.close()


def test_tour_refuses_an_order_right_after_balance_is_stopped(tour: Tour) -> None:
    tour.check_out_with_balance()
    tour.change("Stop", "balance")

    tour.buyer.get_by_role("button", name="Place order").click()

    expect(tour.buyer.locator("main")).to_contain_text("The order was refused")


def order_without_balance(tour: Tour) -> None:
    tour.change("Stop", "balance")
    tour.wait_until_missed("balance")
    tour.check_out_with_balance()
    tour.buyer.get_by_role("button", name="Place order").click()
    expect(tour.buyer.locator("h1")).to_have_text("The order is not confirmed yet")


@pytest.mark.parametrize("page", ["checkout", "order"])
def test_tour_places_an_order_on_the_second_try_in_one_browser(tour: Tour, page: str) -> None:
    order_without_balance(tour)
    if page == "order":
        tour.buyer.get_by_role("link", name="Show your orders").click()
        tour.buyer.get_by_role("link", name="Celadon cup").click()
        expect(tour.buyer.locator("aside")).to_contain_text(re.compile("Goods¥[1-9]"))

    tab = tour.buyer.context.new_page()
    tab.goto("/")
    tab.get_by_role("button", name="Continue as platform").click()
    replace(tour, services=tab).change("Start", "balance")
    expect(tour.buyer.get_by_text("Stopped: the balance service")).to_have_count(0)
    tour.buyer.get_by_role("button", name="Try again").dblclick()

    expect(tour.buyer.locator("h1 .status")).to_have_text("Paid")


def test_tour_shows_that_an_order_without_a_second_try_has_expired(tour: Tour) -> None:
    order_without_balance(tour)
    tab = tour.buyer.context.new_page()
    tab.goto("/orders")
    tab.get_by_role("link", name="Celadon cup").click()

    expired = "The order has expired, because it was not confirmed in time"
    expect(tab.locator("main")).to_contain_text(expired, timeout=2 * TIMEOUT_S * 1_000)
    tour.change("Start", "balance")
    tour.buyer.get_by_role("button", name="Try again").dblclick()
    expect(tour.buyer.locator("main")).to_contain_text(expired)


def test_tour_completes_a_stuck_payment_without_an_operator(tour: Tour) -> None:
    tour.open_cashier()
    tour.change("Stop", "inventory")
    tour.pay()
    tour.expect_attempts("Stuck")
    history = tour.console.url
    assert "operator" not in tour.console.locator("main").inner_text()
    tour.console.get_by_role("link", name="order.pay", exact=True).click()
    explanation = tour.console.get_by_label("Explanation")
    expect(explanation).to_contain_text("The call is retried when inventory is back.")
    tour.console.get_by_text("Timeline and payloads").click()
    tour.console.get_by_role("button", name="Show payloads and results").click()
    expect(tour.console.locator("dl.results")).to_contain_text(str(CUP))

    tour.change("Start", "inventory")

    tour.expect_one_payment()
    tour.console.goto(history)
    tour.expect_attempts("Cancelled", "Confirmed")


def test_tour_starts_a_payment_only_when_the_missed_inventory_is_back(tour: Tour) -> None:
    tour.open_cashier()
    tour.change("Stop", "inventory")
    tour.wait_until_missed("inventory")
    tour.pay()
    history = tour.console.url
    tour.console.goto("/")
    expect(tour.console.locator("main")).to_contain_text("PARTICIPANT_UNAVAILABLE")
    tour.console.goto(history)
    tour.expect_attempts()

    tour.change("Start", "inventory")

    tour.expect_one_payment()
    tour.expect_attempts("Confirmed")

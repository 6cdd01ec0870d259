"""The program of "Pay through a provider" ends each case of the guide with the rows it shows."""

import re
import shutil
import textwrap
from collections import Counter
from functools import partial

import httpx
import pytest
import trypact

from tests.support.pages import sections
from tests.support.repository import ROOT
from tests.support.sandbox import Sandbox
from tests.support.servers.process import free_address
from tests.support.waiting import SECONDS_MAX, wait_until

PAGE = "docs/how-to/pay-through-a-provider.md"
PROGRAMS = ROOT / "examples/payment"


@pytest.mark.reads_repository
def test_payment_page_quotes_its_program() -> None:
    lines = (PROGRAMS / "shop.py").read_text()
    blocks = sections(PAGE)["A payment provider"]
    quoted = [block.text for block in blocks if block.language == "python"]

    assert quoted
    for text in quoted:
        assert text in lines or textwrap.indent(text, "    ") in lines


def test_payment_page_cases_end_with_the_shown_rows(sandbox: Sandbox) -> None:
    table = re.findall(r"(?m)^\| `(\w+)` \| [^|]+ \| (\w+) \| (\w+) \|$", (ROOT / PAGE).read_text())
    xids = {card: f"order-{number}" for number, (card, _, _) in enumerate(table)}
    shop, provider = f"http://{free_address()}", f"http://{free_address()}"
    sandbox.environment |= {"SHOP_URL": shop, "PROVIDER_URL": provider}
    for program in PROGRAMS.glob("*.py"):
        shutil.copy(program, sandbox.folder)
    sandbox.start_coordinator()
    commands = sections(PAGE)["Run the payment example"][0].text.splitlines()
    *_, shop_process = [
        sandbox.terminal(re.sub(r"800\d", url.rpartition(":")[2], line), "Uvicorn running")
        for line, url in zip(commands, (provider, shop), strict=True)
    ]

    with httpx.Client(timeout=SECONDS_MAX) as http, trypact.SyncClient(sandbox.address) as client:

        def state_is_final(xid: str) -> bool:
            return http.get(f"{shop}/orders").json().get(xid) in ("paid", "cancelled")

        for card, xid in xids.items():
            url = f"{shop}/orders/{xid.removeprefix('order-')}"
            timeout = {"pay_within": 10} if card == "late" else {}
            http.put(url, params=timeout, json={"cents": 1200, "card": card}).raise_for_status()
        for xid in xids.values():
            wait_until(partial(state_is_final, xid))
        http.post(f"{provider}/approve/{xids['late']}/charge").raise_for_status()
        for xid in xids.values():
            wait_until(lambda xid=xid: client.get(xid).settled)

        orders = http.get(f"{shop}/orders").json()
        payments = {x: http.get(f"{provider}/payments/{x}/charge").json() for x in xids.values()}
        assert len(table) == 6
        assert {card: (orders[xid], payments[xid]["status"]) for card, xid in xids.items()} == {
            card: (order, payment) for card, order, payment in table
        }
        assert client.get(xids["declined"]).reason == "card_declined"
        number = xids["declined"].removeprefix("order-")
        again = http.put(f"{shop}/orders/{number}", json={"cents": 1200, "card": "declined"})
        assert (again.status_code, again.json()) == (409, {"detail": "card_declined"})

    def webhook_statuses() -> Counter[str]:
        return Counter(re.findall(r'POST /webhook \S+" (\d+)', shop_process.output))

    # Each card has one webhook, except that of `twice` and that of `lost`.
    wait_until(lambda: webhook_statuses().total() >= len(table))
    assert webhook_statuses() == {"200": len(table)}

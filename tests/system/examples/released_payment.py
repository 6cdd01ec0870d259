"""Runs the cases that the guide of 0.7.0 lists for its payment example, which 0.8.0 replaces."""

import re
import shutil
from collections import Counter
from functools import partial
from pathlib import Path

import httpx
import trypact

from tests.support.sandbox import Sandbox
from tests.support.servers.process import free_address
from tests.support.waiting import SECONDS_MAX, wait_until

PAGE = "docs/how-to/payment-providers.md"


def check_payment_cases(sandbox: Sandbox, tree: Path) -> None:
    """Check that the example of a tree ends each case with the rows that its guide shows."""
    page = (tree / PAGE).read_text()
    table = re.findall(r"(?m)^\| `(\w+)` \| [^|]+ \| (\w+) \| (\w+) \|$", page)
    xids = {card: f"order-{number}" for number, (card, _, _) in enumerate(table)}
    shop, provider = f"http://{free_address()}", f"http://{free_address()}"
    sandbox.environment |= {"SHOP_URL": shop, "PROVIDER_URL": provider}
    for program in tree.glob("examples/payment/*.py"):
        shutil.copy(program, sandbox.folder)
    sandbox.start_coordinator()
    commands = re.findall(r"(?m)^uvicorn .+", page)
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

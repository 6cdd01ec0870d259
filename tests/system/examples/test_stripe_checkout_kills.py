"""The rows of the example for Stripe Checkout agree with its payments, although processes die."""

import itertools
import json
import random
import sqlite3
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from threading import Event
from typing import Any

import httpx
import pytest
import stripe

from tests.support.repository import ROOT
from tests.support.servers.process import (
    BIN,
    ServerProcess,
    free_address,
    free_port,
    start_coordinator,
)
from tests.support.waiting import SECONDS_MAX, block_for, wait_until
from tests.system.examples.stripe_stand_in import SESSIONS, Object, Stripe, serving

pytestmark = pytest.mark.soak

SECRET, CENTS = "whsec_1", 1200
BUYERS, ROUNDS = 3, 3


class Shop:
    """The example's process, and a coordinator."""

    def __init__(self, account: Stripe, stripe_url: str, folder: Path) -> None:
        self.stripe = account
        self.folder = folder
        self.processes: dict[str, ServerProcess] = {}
        self._port, self._server = free_port(), free_address()
        self._variables = {
            "STRIPE_URL": stripe_url,
            "STRIPE_KEY": "sk_test_1",
            "STRIPE_WEBHOOK_SECRET": SECRET,
            "TRYPACT_SERVER": self._server,
            "XDG_CONFIG_HOME": str(folder),  # Stripe's library stores an id there.
            "no_proxy": "127.0.0.1",
        }

    def start(self, name: str) -> None:
        if name == "coordinator":
            journal = f"sqlite:///{self.folder}/journal.db"
            self.processes[name], _ = start_coordinator(journal, self._server)
        else:
            options = ("--app-dir", ROOT / "examples/stripe_checkout", "--port", str(self._port))
            command = [BIN / "uvicorn", "stripe_app:app", *options]
            self.processes[name] = ServerProcess(command, self._variables, self.folder)
            self.processes[name].wait_for("Uvicorn running")

    def send(self, method: str, path: str, **options: Any) -> httpx.Response:
        """Retry a request until its response is final."""

        def final_response() -> httpx.Response | None:
            url = f"http://127.0.0.1:{self._port}{path}"
            response = httpx.request(method, url, timeout=SECONDS_MAX, trust_env=False, **options)
            return None if response.is_server_error else response

        limits = {"period_s": 0.2, "seconds_max": 4 * SECONDS_MAX}
        return wait_until(final_response, ignoring=(httpx.TransportError,), **limits)

    def notify(self, kind: str, subject: Object) -> None:
        body = json.dumps({"object": "event", "type": kind, "data": {"object": subject}})
        signature = stripe.WebhookSignature.generate_signature_header(body, SECRET)
        self.send("POST", "/webhook", content=body, headers={"Stripe-Signature": signature})

    def buy(self, number: int) -> None:
        """Pay for an order. Withdraw each second one, and let its first refund fail."""
        send = partial(self.send, path=f"/orders/{number}", headers={"Buyer": "7"})
        with self.stripe.lock:
            self.stripe.errors[SESSIONS] += number % 5 == 0
        placed = send("PUT", json={"item": "tea"})
        if not placed.is_success:
            return
        with self.stripe.lock:
            (session,) = [s for s in self.stripe.sessions() if s["url"] == placed.json()["pay_at"]]
            self.stripe.complete(session, "succeeded")
        if number % 2 or not send("DELETE").is_success:
            self.notify("checkout.session.completed", session)
            return
        refunds = partial(self.stripe.refunds, session["payment_intent"])
        (refund,) = wait_until(refunds, seconds_max=4 * SECONDS_MAX)
        refund["status"] = "failed"
        self.notify("refund.failed", refund)

    def states(self) -> dict[str, str]:
        with closing(sqlite3.connect(self.folder / "stripe_shop.db")) as connection:
            return dict(connection.execute("SELECT xid, state FROM orders"))

    def wrong_orders(self) -> list[str]:
        states = self.states()
        kept = dict.fromkeys(states, 0)
        for session in self.stripe.sessions():
            kept[session["metadata"]["xid"]] += self.stripe.kept(session["payment_intent"])
        right = {("paid", CENTS), ("cancelled", 0)}
        return [xid for xid, state in states.items() if (state, kept[xid]) not in right]


@pytest.fixture
def shop(processes: None, tmp_path: Path) -> Iterator[Shop]:
    account = Stripe()
    with serving(account) as url:
        shop = Shop(account, url, tmp_path)
        try:
            shop.start("coordinator")
            shop.start("shop")
            yield shop
        finally:
            for process in shop.processes.values():
                process.kill()


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_stripe_example_survives_random_kills(shop: Shop) -> None:
    rng, numbers, has_ended = random.Random(1), itertools.count(1), Event()

    def keep_buying() -> None:
        while not has_ended.is_set():
            shop.buy(next(numbers))

    with ThreadPoolExecutor(BUYERS) as pool:
        buyers = [pool.submit(keep_buying) for _ in range(BUYERS)]
        try:
            for name in ["shop", "coordinator"] * ROUNDS:
                block_for(rng.uniform(2, 5))
                shop.processes[name].kill()
                shop.start(name)
        finally:
            has_ended.set()
    for buyer in buyers:
        buyer.result()

    wait_until(lambda: not shop.wrong_orders(), period_s=0.5, seconds_max=4 * SECONDS_MAX)
    assert set(shop.states().values()) == {"paid", "cancelled"}

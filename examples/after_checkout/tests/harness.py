"""What the tests do as buyers, as staff and as the network."""

from concurrent.futures import ThreadPoolExecutor

import httpx
import provider
import service
from app import app
from fastapi.testclient import TestClient
from trypact import Call, Kind, Operation, Refuse, new_xid

BUYER = 7
at_provider = TestClient(provider.app)


class Network:
    """Carries the shop's requests to the provider."""

    def __init__(self):
        self.is_down = False
        # By the end of a path: what happens once, when the provider gets a POST to that path.
        self.before = {}
        self.after = {}

    def carry(self, request):
        if self.is_down:
            raise httpx.ConnectError("the provider is down")
        endpoint = request.url.path.rpartition("/")[2] if request.method == "POST" else ""
        self.before.pop(endpoint, lambda: None)()
        reply = at_provider.request(
            request.method, request.url.path, content=request.content, headers=dict(request.headers)
        )
        self.after.pop(endpoint, lambda: None)()
        return httpx.Response(reply.status_code, content=reply.content)

    def lose_reply(self):
        raise httpx.ReadTimeout("the reply is lost")

    def go_down(self):
        self.is_down = True
        self.lose_reply()


class Shop:
    """Calls the routes. Each method returns the response, or the reason of a failure."""

    def __init__(self, env):
        self.env = env
        self.http = TestClient(app)

    def request(self, method, path, body=None, buyer=BUYER):
        reply = self.http.request(method, path, json=body, headers={"Buyer": str(buyer)})
        content = reply.json() if reply.content else None
        return content if reply.is_success else content["detail"]

    def place(self, number=1, pieces=2, item="tea", replaces=None, buyer=BUYER):
        body = {"item": item, "pieces": pieces, "replaces": replaces}
        return self.request("PUT", f"/orders/{number}", body, buyer)

    def status(self, number=1):
        return self.request("GET", f"/orders/{number}")

    def ship(self, number=1):
        return self.request("PUT", f"/staff/orders/order-{BUYER}-{number}/shipment")

    def refund(self, number, **body):
        """Refund a part of the buyer's first order."""
        return self.request("PUT", f"/staff/orders/order-{BUYER}-1/refunds/{number}", body)

    def pay(self, placed):
        """Return whether the order's page has taken a card. Its webhook waits for `advance`."""
        return at_provider.post(httpx.URL(placed["pay_at"]).path).is_success

    def authorized(self):
        assert self.pay(self.place())
        self.advance()

    def paid(self):
        """Place, pay and ship two pieces for 2,400 cents, and return the provider's payment."""
        self.authorized()
        assert self.ship()["state"] == "paid"
        return self.payments()[0]

    def advance(self, **time):
        """Deliver the webhooks, and let the time pass."""
        while provider.webhooks:
            assert self.request("POST", "/webhook", provider.webhooks.popleft()) is None
        self.env.advance(**time)

    def forget(self):
        """Let the coordinator's outcomes and the fence's rows pass their retention."""
        self.advance(days=150)
        skip_at_provider(days=150)
        self.sql("TRUNCATE trypact_fence")

    def payments(self):
        return [provider.find(each) for each in provider.payments]

    def stuck(self):
        open_ones = self.env.open_transactions()
        return [each.xid for each in open_ones if any(one.stuck for one in each.branches)]

    def sql(self, statement, **parameters):
        with service.engine.begin() as db:
            result = service.sql(db, statement, **parameters)
            return [tuple(row) for row in result] if result.returns_rows else None


def skip_at_provider(days):
    at_provider.post("/clock", params={"days": days})


def together(*requests):
    with ThreadPoolExecutor(len(requests)) as threads:
        return list(threads.map(lambda request: request(), requests))


def second_refusal(handler, first, second):
    """Run a Try while another has not committed yet, and return its refusal; None without one.

    The test kit runs one handler at a time, so it cannot show a missing row lock. Both Tries are
    called directly, and the rows of the first one stay.
    """

    def run(request, db):
        handler(Call(new_xid(), "b", "shop.any", Kind.TCC, Operation.TRY, request), db)

    waiting = "SELECT 1 FROM pg_locks WHERE pg_backend_pid() = ANY (pg_blocking_pids(pid))"
    with service.engine.connect() as one, service.engine.connect() as other:
        with ThreadPoolExecutor(1) as thread:
            run(first, one)
            running = thread.submit(run, second, other)
            while not (running.done() or service.sql(one, waiting).first()):
                pass
            one.commit()
        try:
            running.result()
        except Refuse as refusal:
            return refusal.reason
    return None

"""Checkout Sessions and refunds in Stripe's wire format, with the rules of its API reference.

stripe-mock keeps no state, so it cannot show what happens to a payment.
"""

import copy
import json
import secrets
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, urlsplit

CENTS_MIN = 50
SESSIONS, REFUNDS = "/v1/checkout/sessions", "/v1/refunds"
type Object = dict[str, Any]


class Request(NamedTuple):
    method: str
    path: str
    parameters: dict[str, str]


class Response(NamedTuple):
    status: int
    body: Object


def _error(status: int, code: str, kind: str = "invalid_request_error") -> Response:
    return Response(status, {"error": {"type": kind, "code": code, "message": code}})


class Stripe:
    """One account. Its public methods are the buyer, the bank and the shop's staff.

    Attributes:
        errors: for each path, the number of its next POST requests that fail with a 500.
        refund_status: the status with which each new refund begins.
        exchanges: all requests with their responses.
        lock: is held during each request.
    """

    def __init__(self) -> None:
        self.errors: Counter[str] = Counter()
        self.refund_status = "succeeded"
        self.exchanges: list[tuple[Request, Response]] = []
        self.lock = threading.Lock()
        self._objects: dict[str, Object] = {}
        self._first_uses: dict[str, tuple[Request, Response]] = {}

    def sessions(self) -> list[Object]:
        return self._all("checkout.session")

    def refunds(self, payment_id: str) -> list[Object]:
        return [each for each in self._all("refund") if each["payment_intent"] == payment_id]

    def complete(self, session: Object, status: str | None) -> None:
        """Submit a page. `status` is that of its payment, or None if a coupon has made it free."""
        assert session["status"] == "open"
        session.update(status="complete", url=None, payment_status="no_payment_required")
        if status:
            session["payment_intent"] = self._add("payment_intent", "pi")["id"]
            self.settle(session, status)

    def settle(self, session: Object, status: str) -> None:
        is_paid = status == "succeeded"
        session["payment_status"] = "paid" if is_paid else "unpaid"
        received = session["amount_total"] if is_paid else 0
        self._objects[session["payment_intent"]].update(status=status, amount_received=received)

    def refund(self, payment_id: str, cents: int, **metadata: str) -> Object:
        fields = {"payment_intent": payment_id, "amount": cents, "metadata": metadata}
        return self._add("refund", "re", status=self.refund_status, **fields)

    def kept(self, payment_id: str | None) -> int:
        """Return the cents of a payment that are neither refunded nor being refunded."""
        if payment_id is None:
            return 0
        refunds = self.refunds(payment_id)
        returned = [each for each in refunds if each["status"] not in ("failed", "canceled")]
        received: int = self._objects[payment_id]["amount_received"]
        return received - sum(each["amount"] for each in returned)

    def respond(self, request: Request, idempotency_key: str | None) -> Response:
        if idempotency_key in self._first_uses:
            first, response = self._first_uses[idempotency_key]
            return response if first == request else _error(400, "", "idempotency_error")
        if request.method == "POST" and self.errors[request.path]:
            self.errors[request.path] -= 1
            response = _error(500, "", "api_error")
        else:
            response = copy.deepcopy(self._execute(request))
        if idempotency_key:
            self._first_uses[idempotency_key] = request, response
        self.exchanges.append((request, response))
        return response

    def _execute(self, request: Request) -> Response:
        parameters = request.parameters
        metadata = {"xid": xid} if (xid := parameters.get("metadata[xid]")) else {}
        match request.method, request.path.split("/")[2:]:
            case "POST", ["checkout", "sessions"]:
                cents = int(parameters["line_items[0][price_data][unit_amount]"])
                return self._create_session(cents, metadata)
            case "POST", ["checkout", "sessions", session_id, "expire"]:
                session = self._objects[session_id]
                if session["status"] != "open":
                    return _error(400, "")
                session.update(status="expired", url=None)
                return Response(200, session)
            case "POST", ["pay", session_id]:  # For a buyer in another process.
                self.complete(self._objects[session_id], "succeeded")
                return Response(200, {})
            case "POST", ["refunds"]:
                payment_id = parameters["payment_intent"]
                if not (cents := self.kept(payment_id)):
                    return _error(400, "charge_already_refunded")
                return Response(200, self.refund(payment_id, cents, **metadata))
            case "GET", ["refunds"]:
                refunds = self.refunds(parameters["payment_intent"])
                return Response(200, {"object": "list", "has_more": False, "data": refunds})
            case "GET", [*_, object_id]:
                found = dict(self._objects[object_id])
                if (field := parameters.get("expand[0]")) and found[field]:
                    found[field] = self._objects[found[field]]
                return Response(200, found)
        return _error(404, "resource_missing")

    def _create_session(self, cents: int, metadata: dict[str, str]) -> Response:
        if cents < CENTS_MIN:
            return _error(400, "amount_too_small")
        session = self._add("checkout.session", "cs", amount_total=cents, metadata=metadata)
        session.update(status="open", payment_status="unpaid", payment_intent=None)
        session["url"] = f"https://pay.example/{session['id']}"
        return Response(200, session)

    def _add(self, kind: str, prefix: str, **fields: object) -> Object:
        object_id = f"{prefix}_{secrets.token_hex(8)}"
        return self._objects.setdefault(object_id, {"id": object_id, "object": kind, **fields})

    def _all(self, kind: str) -> list[Object]:
        return [each for each in list(self._objects.values()) if each["object"] == kind]


@contextmanager
def serving(stripe: Stripe, port: int = 0) -> Iterator[str]:
    """Serve an account on loopback, and yield its URL."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            url = urlsplit(self.path)
            form = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
            request = Request(self.command, url.path, dict(parse_qsl(form or url.query)))
            with stripe.lock:
                status, body = stripe.respond(request, self.headers.get("Idempotency-Key"))
            self.send_response(status)
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

        def do_POST(self) -> None:
            self.do_GET()

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", port), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


if __name__ == "__main__":
    with serving(Stripe(), port=int(sys.argv[1])):
        threading.Event().wait()

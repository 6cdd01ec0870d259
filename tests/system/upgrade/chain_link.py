"""One link of a chain of services, which runs with the SDK of either version.

The argument is the coordinator's address. `POST /start` opens a transaction, and `POST /join` joins
one. Both add a branch, and then call the first of the URLs in the body with the remaining ones.
"""

import json
import sys
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import trypact

client = trypact.SyncClient(sys.argv[1])


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        xid, urls = json.loads(self.rfile.read(int(self.headers["content-length"])))
        status, body = 200, ""
        try:
            if self.path == "/start":
                with client.transaction("order", xid=xid) as initiated:
                    pay_and_call(initiated, urls)
            elif self.path == "/join":
                with client.joined(self.headers.items()) as joined:
                    pay_and_call(joined, urls)
        except (trypact.TrypactError, OSError) as error:
            status, body = 409, str(error)
        self.send_response(status)
        self.end_headers()
        self.wfile.write(body.encode())


def pay_and_call(tx: Any, urls: list[str]) -> None:
    tx.require("bank")
    tx.try_("bank.freeze", {"amount": 1})
    if urls:
        call = tx.outgoing("call")
        body = json.dumps([tx.xid, urls[1:]]).encode()
        with urllib.request.urlopen(
            urllib.request.Request(urls[0], body, call.headers)
        ) as response:
            call.set_status(response.status)


if __name__ == "__main__":
    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    print(f"listening on http://127.0.0.1:{server.server_port}")
    server.serve_forever()

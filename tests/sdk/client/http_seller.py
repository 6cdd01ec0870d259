"""A web service that joins the transactions of its callers."""

import contextlib
import json
import threading
from collections.abc import Callable, Iterator
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import flask
import trypact
from werkzeug.serving import make_server

from tests.support.waiting import SECONDS_MAX
from tests.support.world import World


@contextlib.contextmanager
def serving(world: World, **views: Callable[[trypact.SyncClient], Any]) -> Iterator[str]:
    """Run a web service; each view gets a client for joining."""
    app = flask.Flask("seller")
    with trypact.SyncClient(world.endpoint, request_timeout=SECONDS_MAX) as client:
        for name, view in views.items():
            app.add_url_rule(f"/{name}", name, lambda view=view: view(client), methods=["POST"])
        server = make_server("127.0.0.1", 0, app, threaded=True)
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.port}"
        finally:
            server.shutdown()
            thread.join()


def post(url: str, amount: int, headers: dict[str, str]) -> int:
    """Send a request, and return the status of the response."""
    headers = {**headers, "Content-Type": "application/json"}
    try:
        with urlopen(Request(url, json.dumps(amount).encode(), headers)) as response:
            return int(response.status)
    except HTTPError as error:
        return error.code

"""An order service on Flask, whose handlers need the application context."""

import sys
from typing import Any
from wsgiref.simple_server import make_server

from flask import Flask, current_app
from sqlalchemy import create_engine
from trypact.contrib.flask import Trypact
from trypact.fence import SqlAlchemyFence

from tests.sdk.web.shops.orders import GATE, INSERT, URL, branches, participant_with, run_child

engine = create_engine(URL, pool_size=2, max_overflow=0)


def write(call: Any, connection: Any) -> None:
    connection.exec_driver_sql(current_app.config["INSERT"], (call.xid, str(call.operation)))


app = Flask(__name__)
app.config.update(INSERT=INSERT, TRUSTED_HOSTS=["shop.example"])
pact = Trypact(app, participants=[participant_with(SqlAlchemyFence(engine), write)])
app.post("/fork")(run_child)


@app.post("/<verb>/<xid>")
def order(verb: str, xid: str) -> str:
    def save(tx: object, connection: Any) -> None:
        connection.exec_driver_sql(INSERT, (xid, "order"))

    with engine.connect() as connection:
        connection.exec_driver_sql(GATE)
        pact.client.execute("order", branches(verb), xid=xid, store=save)
    return ""


@app.cli.command()
def request() -> None:
    assert app.test_client().get("http://shop.example/").status_code == 404


if __name__ == "__main__":
    server, port = sys.argv[1:]
    if server == "run":
        app.run(port=int(port), debug=True)
    else:
        if server == "started":
            pact.start_serving()
        try:
            make_server("127.0.0.1", int(port), app).serve_forever()
        except KeyboardInterrupt:
            sys.exit()

"""A Flask application with a participant; outcomes become HTTP status codes.

With `trypact dev` in another terminal:

    $ flask --app flask_app create-tables
    $ flask --app flask_app run --port 8000 &
    $ curl -s -X PUT localhost:8000/bookings/1 --json '{"seats": 2}'
    {"row":12,"state":"confirmed"}
    $ curl -s -X PUT localhost:8000/bookings/2 --json '{"seats": 20}'
    {"error":"sold_out"}
    $ curl -s -X PUT localhost:8000/bookings/1 --json '{"seats": 2}'
    {"row":12,"state":"confirmed"}
    $ curl -s -X PUT localhost:8000/bookings/1 --json '{"seats": 5}'
    {"error":"this id was used for another request, which has succeeded"}
"""

from typing import Any

import flask
import trypact
from sqlalchemy import Connection
from trypact import Call, tcc
from trypact.contrib.flask import Trypact
from trypact.fence import SqlAlchemyFence, sqlite_engine

fence = SqlAlchemyFence(sqlite_engine("flask_app.db"))
train = trypact.Participant("train", fence=fence)
app = flask.Flask(__name__)
pact = Trypact(app, participants=[train])
# Other names could be those of a web page that calls this machine (DNS rebinding).
app.config["TRUSTED_HOSTS"] = ["localhost", "127.0.0.1"]


@train.tcc("hold")
class Hold:
    def try_(self, call: Call[int], connection: Connection) -> int:
        if call.request <= 0:
            raise trypact.Refuse("invalid_amount")
        if call.request > 9:
            raise trypact.Refuse("sold_out")
        return 12

    def confirm(self, call: Call[int], connection: Connection) -> None: ...

    def cancel(self, call: Call[int], connection: Connection) -> None: ...


@app.put("/bookings/<int:number>")
def book(number: int) -> dict[str, Any]:
    held = tcc("train.hold", flask.request.json["seats"])
    # Derived from the booking id, so that a retried request holds no further seats.
    outcome = pact.client.execute("booking", [held], key=f"booking-{number}", timeout=10.0)
    return {"row": outcome.result(held, int), "state": outcome.state}


@app.cli.command("create-tables")
def create_tables() -> None:
    fence.create_tables()

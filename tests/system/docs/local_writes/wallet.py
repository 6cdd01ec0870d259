"""The wallet of the guide, inside Flask. It has one row for each payment."""

import os
from typing import Any

import flask
import trypact
from sqlalchemy import text
from trypact.fence import SqlAlchemyFence, postgresql_engine
from werkzeug.middleware.dispatcher import DispatcherMiddleware

app = flask.Flask(__name__)
app.config["CENTS_MAX"] = 1000
fence = SqlAlchemyFence(postgresql_engine(os.environ["DATABASE_URL"]))
wallet = trypact.Participant("wallet", fence=fence)


@wallet.tcc("pay")
class Pay:
    def try_(self, call: trypact.Call[Any], connection: Any) -> None:
        if call.request["cents"] > flask.current_app.config["CENTS_MAX"]:
            raise trypact.Refuse("no_money")
        insert = text("INSERT INTO payments VALUES (:xid, :basket, 'try')")
        connection.execute(insert, {"xid": call.xid, **call.request})

    def confirm(self, call: trypact.Call[Any], connection: Any) -> None:
        update = text("UPDATE payments SET status = :status WHERE xid = :xid")
        connection.execute(update, {"xid": call.xid, "status": str(call.operation)})

    cancel = confirm


application = DispatcherMiddleware(app, {"/trypact": wallet.wsgi(context=app.app_context)})

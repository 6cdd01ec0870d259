"""A participant inside a FastAPI application: the coordinator calls it at POST /trypact.

It charges a fee of 2 %. PORT and DATABASE_URL (SQLite or PostgreSQL) override the defaults. This
command registers it with `trypact dev`, and prints the value for TRYPACT_SIGNING_SECRET:

    trypact participant add fees --url http://127.0.0.1:8083/trypact --action charge:tcc

Then `python fastapi_participant.py` serves that URL. It also shows its totals:

    $ uvicorn fastapi_participant:app --port 8000 &
    $ curl -s localhost:8000/fees
    {"pending":0,"earned":0}
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

import trypact
import uvicorn
from fastapi import FastAPI
from sqlalchemy import Connection, text
from trypact import Call, statement
from trypact.fence import SqlAlchemyFence, postgresql_engine, sqlite_engine

DATABASE_URL = os.environ.get("DATABASE_URL", "sqlite:///fees.db")

engine = (sqlite_engine if DATABASE_URL.startswith("sqlite") else postgresql_engine)(DATABASE_URL)
fence = SqlAlchemyFence(engine)
fees = trypact.Participant("fees", fence=fence)


@dataclass
class Amount:
    cents: int


@fees.tcc("charge")
class Charge:
    def try_(self, call: Call[Amount], connection: Connection) -> Amount:
        if call.request.cents <= 0:
            raise trypact.Refuse("invalid_amount")
        fee = Amount(call.request.cents * 2 // 100)
        connection.execute(text("UPDATE fees SET pending = pending + :fee"), {"fee": fee.cents})
        return fee

    # `:try_cents` is the field `cents` of the Try's result.
    confirm = statement(
        "UPDATE fees SET pending = pending - :try_cents, earned = earned + :try_cents"
    )
    cancel = statement("UPDATE fees SET pending = pending - :try_cents")


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    # Not at import time, because a server may fork its workers after that.
    fence.create_tables()
    with engine.begin() as connection:
        columns = "id INTEGER PRIMARY KEY, pending BIGINT, earned BIGINT"
        connection.execute(text(f"CREATE TABLE IF NOT EXISTS fees ({columns})"))
        connection.execute(text("INSERT INTO fees VALUES (1, 0, 0) ON CONFLICT DO NOTHING"))
    yield


app = FastAPI(lifespan=lifespan)
# Verifies calls with TRYPACT_SIGNING_SECRET. If the coordinator can reach each web worker,
# `trypact.contrib.fastapi.Trypact` needs neither the secret nor the command.
app.add_route("/trypact", fees.asgi())


@app.get("/fees")
def totals() -> dict[str, int]:
    with engine.connect() as connection:
        return dict(connection.execute(text("SELECT pending, earned FROM fees")).one()._asdict())


if __name__ == "__main__":
    uvicorn.run(app, port=int(os.environ.get("PORT", "8083")))

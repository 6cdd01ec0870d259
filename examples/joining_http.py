"""An existing HTTP service as a participant: a request joins the caller's transaction.

It needs FastAPI, uvicorn and httpx. With `trypact dev` in another terminal:

    $ uvicorn joining_http:app --port 8000 &
    $ python joining_http.py localhost:8000
    in a transaction: seat 7
    confirmed, with branch call/hold
    refused: there is no such seat
"""

import os
import sys

import fastapi
import httpx
import trypact
from fastapi.middleware.trustedhost import TrustedHostMiddleware
from sqlalchemy import Connection
from trypact import Call
from trypact.contrib.fastapi import Trypact
from trypact.contrib.httpx import propagate
from trypact.fence import SqlAlchemyFence, sqlite_engine

COORDINATOR = os.environ.get("TRYPACT_SERVER", "127.0.0.1:7000")

# ---------------------------------------------------------------- the service

fence = SqlAlchemyFence(sqlite_engine("joining_http.db"))
theatre = trypact.Participant("theatre", fence=fence)


@theatre.tcc("hold")
class Hold:
    def try_(self, call: Call[int], connection: Connection) -> int:
        if not 1 <= call.request <= 9:
            raise trypact.Refuse("there is no such seat")
        return call.request

    def confirm(self, call: Call[int], connection: Connection) -> None: ...

    def cancel(self, call: Call[int], connection: Connection) -> None: ...


fence.create_tables()
app = fastapi.FastAPI()
pact = Trypact(app, participants=[theatre])
# Other names could be those of a web page that calls this machine (DNS rebinding).
app.add_middleware(TrustedHostMiddleware, allowed_hosts=["localhost", "127.0.0.1"])


@app.post("/seats/{number}/reserve")
@pact.joins
async def reserve(number: int, tx: trypact.JoinedTransaction) -> str:
    return f"seat {await tx.try_('theatre.hold', number)}"


# ---------------------------------------------------------------- its caller


def main() -> None:
    service = f"http://{sys.argv[1]}"
    http = propagate(httpx.Client(base_url=service, timeout=30), to=[service])
    with http, trypact.SyncClient(COORDINATOR) as initiator:
        with initiator.transaction("evening", requires=["theatre"]) as tx:
            print(f"in a transaction: {http.post('/seats/7/reserve').json()}")
        print(f"{tx.outcome.state}, with branch {tx.outcome.branches[0].id}")
        try:
            with initiator.transaction("evening", requires=["theatre"]):
                http.post("/seats/10/reserve")
        except trypact.TransactionCancelled as error:
            print(f"refused: {error.reason}")


if __name__ == "__main__":
    main()

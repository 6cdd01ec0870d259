"""A FastAPI application with a participant; outcomes become HTTP status codes.

With `trypact dev` in another terminal:

    $ uvicorn fastapi_app:app --port 8000 &
    $ curl -s -X PUT localhost:8000/orders/1 --json '{"quantity": 3}'
    {"state":"confirmed"}
    $ curl -s -X PUT localhost:8000/orders/2 --json '{"quantity": 30}'
    {"detail":"out_of_stock: there are 9"}
    $ curl -s -X PUT localhost:8000/orders/1 --json '{"quantity": 3}'
    {"state":"confirmed"}
    $ curl -s -X PUT localhost:8000/orders/1 --json '{"quantity": 4}'
    {"detail":"this id was used for another request, which has succeeded"}
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trypact
from fastapi import FastAPI
from fastapi.middleware.trustedhost import TrustedHostMiddleware
from pydantic import BaseModel, Field
from sqlalchemy import Connection
from trypact import Action, Call, tcc
from trypact.contrib.fastapi import Trypact
from trypact.fence import SqlAlchemyFence, sqlite_engine

fence = SqlAlchemyFence(sqlite_engine("fastapi_app.db"))
warehouse = trypact.Participant("warehouse", fence=fence)


class Order(BaseModel):
    quantity: int = Field(gt=0, strict=True)


RESERVE = Action("warehouse.reserve", request=Order)


@warehouse.tcc(RESERVE)
class Reserve:
    def try_(self, call: Call[Order], connection: Connection) -> None:
        if call.request.quantity > 9:
            raise trypact.Refuse("out_of_stock", "there are 9")

    def confirm(self, call: Call[Order], connection: Connection) -> None: ...

    def cancel(self, call: Call[Order], connection: Connection) -> None: ...


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    fence.create_tables()
    yield


app = FastAPI(lifespan=lifespan)
pact = Trypact(app, participants=[warehouse])
# Other names could be those of a web page that calls this machine (DNS rebinding).
app.add_middleware(TrustedHostMiddleware, allowed_hosts=["localhost", "127.0.0.1"])


@app.put("/orders/{number}")
async def place(number: int, order: Order) -> dict[str, str]:
    # Derived from the order id, so that a retried request reserves nothing twice.
    outcome = await pact.client.execute("order", [tcc(RESERVE, order)], key=f"order-{number}")
    return {"state": outcome.state}

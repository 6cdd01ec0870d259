"""An order service on FastAPI, whose engine works on one event loop only."""

from typing import Any

from fastapi import FastAPI
from sqlalchemy.ext.asyncio import create_async_engine
from trypact.contrib.fastapi import Trypact
from trypact.fence import AsyncSqlAlchemyFence

from tests.sdk.web.shops.orders import GATE, INSERT, URL, branches, participant_with

engine = create_async_engine(URL, pool_size=2, max_overflow=0)


async def write(call: Any, connection: Any) -> None:
    await connection.exec_driver_sql(INSERT, (call.xid, str(call.operation)))


app = FastAPI()
pact = Trypact(app, participants=[participant_with(AsyncSqlAlchemyFence(engine), write)])


@app.post("/{verb}/{xid}")
async def order(verb: str, xid: str) -> None:
    async def save(tx: object, connection: Any) -> None:
        await connection.exec_driver_sql(INSERT, (xid, "order"))

    async with engine.connect() as connection:
        await connection.exec_driver_sql(GATE)
        await pact.client.execute("order", branches(verb), xid=xid, store=save)

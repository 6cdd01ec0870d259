"""The database, the participant and the client that all jobs of the shop share."""

import os
from typing import Annotated, Any

import trypact
from fastapi import Depends, Header
from sqlalchemy import Connection, CursorResult, text
from trypact.contrib.fastapi import Trypact
from trypact.fence import SqlAlchemyFence, postgresql_engine

engine = postgresql_engine(os.environ["DATABASE_URL"])
shop = trypact.Participant("shop", fence=SqlAlchemyFence(engine))
pact = Trypact(participants=[shop])
client = pact.sync_client

# A real shop takes the buyer from the session, and admits only its staff to the routes in /staff.
Buyer = Annotated[int, Header()]


def order_xid(buyer: Buyer, number: int) -> str:
    return trypact.xid_of("order", buyer, number)


OwnOrder = Annotated[str, Depends(order_xid)]


def sql(db: Connection, statement: str, /, **parameters: object) -> CursorResult[*tuple[Any, ...]]:
    return db.execute(text(statement), parameters)

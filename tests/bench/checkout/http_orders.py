"""An order service that calls the stock, calls the wallet, and stores the order.

    python -m tests.bench.checkout.http_orders DATABASE_URL PORT VIEW STOCK WALLET [DBOS_URL]

STOCK and WALLET are ports, or the URLs of databases that a `def` view then changes itself. With the
URL of a system database, the three calls are idempotent steps of a workflow of DBOS. Without it,
nothing completes an order after a crash.
"""

import sys
import threading
from contextlib import nullcontext
from functools import cache
from typing import Any

import aiohttp
import httpx
from fastapi import FastAPI, HTTPException
from sqlalchemy import select
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from tests.bench.checkout.shop import (
    CONNECTIONS,
    KEEP_ALIVE_S,
    PRICE_CENTS,
    Amount,
    Order,
    change_account,
    engine_of,
    serve,
)

url, port, view, stock, wallet, *dbos_url = sys.argv[1:]
engine = engine_of(url, view)
own_databases = {each: engine_of(each) for each in (stock, wallet) if not each.isdigit()}
# Any other status is an error.
IS_DONE = {200: True, 409: False}

if dbos_url:
    from dbos import DBOS, SetWorkflowID

    settings = {"sys_db_pool_size": CONNECTIONS, "log_level": "WARNING"}
    DBOS(config={"name": "orders", "system_database_url": dbos_url[0], **settings})
    step = DBOS.step()
    workflow = DBOS.workflow()
    workflow_id = SetWorkflowID
else:
    step = workflow = lambda function: function
    workflow_id = nullcontext


def url_of(service: str, verb: str, key: int) -> str:
    query = f"?idempotency_key={verb}-{key}" if dbos_url else ""
    return f"http://127.0.0.1:{service}/{verb}{query}"


def response(order_id: int | None) -> Any:
    if order_id is None:
        raise HTTPException(409, "out_of_stock or insufficient_funds")
    return {"order": order_id}


# ---------------------------------------------------------------- def


@cache
def client_of(thread_id: int) -> httpx.Client:
    """Return one client for each thread, because a large shared pool of httpx costs much CPU."""
    limits = httpx.Limits(keepalive_expiry=KEEP_ALIVE_S)
    return httpx.Client(trust_env=False, verify=False, timeout=None, limits=limits)


@step
def call(service: str, verb: str, key: int, account: int, amount: int) -> bool:
    if service in own_databases:
        return change_account(
            own_databases[service], verb, Amount(account, amount), f"{verb}-{key}"
        )
    url = url_of(service, verb, key)
    reply = client_of(threading.get_ident()).put(url, json={"id": account, "n": amount})
    return IS_DONE[reply.status_code]


@step
def store(key: int, buyer: int, pieces: int) -> int:
    order = Order(key=key, buyer=buyer, pieces=pieces)
    with Session(engine, expire_on_commit=False) as session:
        try:
            with session.begin():
                session.add(order)
        except IntegrityError:
            return session.scalar(select(Order.id).filter_by(key=key))
    return order.id


@workflow
def checkout(key: int, buyer: int, item: int, pieces: int) -> int | None:
    if not call(stock, "take", key, item, pieces):
        return None
    if not call(wallet, "take", key, buyer, pieces * PRICE_CENTS):
        call(stock, "give_back", key, item, pieces)
        return None
    return store(key, buyer, pieces)


def place_order(key: int, buyer: int, item: int, pieces: int) -> Any:
    with workflow_id(f"order-{key}"):
        return response(checkout(key, buyer, item, pieces))


# ---------------------------------------------------------------- async


@cache
def async_client() -> aiohttp.ClientSession:
    return aiohttp.ClientSession(connector=aiohttp.TCPConnector(keepalive_timeout=KEEP_ALIVE_S))


@step
async def call_async(url: str, account: int, amount: int) -> bool:
    async with async_client().put(url, json={"id": account, "n": amount}) as reply:
        await reply.read()
        return IS_DONE[reply.status]


@step
async def store_async(key: int, buyer: int, pieces: int) -> int:
    order = Order(key=key, buyer=buyer, pieces=pieces)
    async with AsyncSession(engine, expire_on_commit=False) as session:
        try:
            async with session.begin():
                session.add(order)
        except IntegrityError:
            return await session.scalar(select(Order.id).filter_by(key=key))
    return order.id


@workflow
async def checkout_async(key: int, buyer: int, item: int, pieces: int) -> int | None:
    if not await call_async(url_of(stock, "take", key), item, pieces):
        return None
    if not await call_async(url_of(wallet, "take", key), buyer, pieces * PRICE_CENTS):
        await call_async(url_of(stock, "give_back", key), item, pieces)
        return None
    return await store_async(key, buyer, pieces)


async def place_order_async(key: int, buyer: int, item: int, pieces: int) -> Any:
    with workflow_id(f"order-{key}"):
        return response(await checkout_async(key, buyer, item, pieces))


if dbos_url:
    DBOS.launch()
app = FastAPI()
app.put("/orders/{key}", response_model=None)(place_order if view == "def" else place_order_async)
serve(app, port)

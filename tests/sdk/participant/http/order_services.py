"""Order services that are also participants, each with a route at a fixed URL.

`POST /VIEW/XID` reads from the database, and keeps the connection while it runs a transaction with
an action of its own process. The response has the error's class and message, or "confirmed". The
variables are NAME, COORDINATOR, DATABASE_URL and TRYPACT_SIGNING_SECRET.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from types import SimpleNamespace
from typing import Annotated, Any

import trypact
from sqlalchemy import create_engine, make_url, text
from trypact.fence import SqlAlchemyFence

NAME = os.environ["NAME"]
COORDINATOR = os.environ["COORDINATOR"]
DATABASE = make_url(os.environ["DATABASE_URL"]).set(drivername="postgresql+psycopg")
READ = "SELECT 1"
REPORTS = {"slow": "SELECT pg_sleep(4)", "locked": "TABLE reports"}
# A busy machine must not cancel an order.
TIMEOUT_S = 120

sync_client = trypact.SyncClient(COORDINATOR, request_timeout=TIMEOUT_S)
client = trypact.Client(COORDINATOR, request_timeout=TIMEOUT_S)
urlpatterns: list[Any] = []


def participant(name: str, fence: Any, execute: Callable[[Any, str], Any]) -> trypact.Participant:
    def statement(call: trypact.Call[Any]) -> str:
        return f"INSERT INTO effects VALUES ('{call.xid}', '{call.operation}')"

    def write(call: trypact.Call[Any], connection: Any) -> None:
        execute(connection, statement(call))

    async def write_async(call: trypact.Call[Any], connection: Any) -> None:
        await execute(connection, statement(call))

    handler: Any = write_async if fence.is_async else write
    fees = trypact.Participant(name, fence=fence)
    fees.tcc("charge")(SimpleNamespace(try_=handler, confirm=handler, cancel=handler))
    fees.saga("book", call_timeout=0.2)(SimpleNamespace(try_=handler, cancel=handler))
    fees.message("note")(handler)
    return fees


def execute_text(connection: Any, sql: str) -> Any:
    return connection.execute(text(sql))


def answer(order: Callable[[], object]) -> str:
    try:
        order()
    except trypact.TrypactError as error:
        return f"{type(error).__name__}: {error}"
    return "confirmed"


async def answer_async(order: Awaitable[object]) -> str:
    try:
        await order
    except trypact.TrypactError as error:
        return f"{type(error).__name__}: {error}"
    return "confirmed"


def charge(xid: str, name: str = NAME, **options: Any) -> None:
    sync_client.execute("order", [trypact.tcc(f"{name}.charge")], xid=xid, **options)


async def charge_async(xid: str, name: str = NAME) -> None:
    async with client.transaction("order", xid=xid) as tx:
        await asyncio.gather(tx.try_(f"{name}.charge"))


def book_briefly(xid: str) -> None:
    branches = [trypact.saga(f"{NAME}.book")]
    sync_client.execute("order", branches, xid=xid, timeout=3, wait_until="decided")


def note(xid: str) -> None:
    with sync_client.transaction("order", xid=xid) as tx:
        tx.message(f"{NAME}.note", on="any")


SYNC_VIEWS: dict[str, Callable[[str], None]] = {
    "sync": charge,
    "brief": book_briefly,
    "message": note,
    "begun": lambda xid: charge(xid, wait_until="begun"),
}


def flask_shop() -> Any:
    """Return an application with the route."""
    from flask import Flask
    from flask_sqlalchemy import SQLAlchemy
    from werkzeug.middleware.dispatcher import DispatcherMiddleware

    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = DATABASE
    db = SQLAlchemy(app)
    with app.app_context():
        fees = participant(NAME, SqlAlchemyFence(db.session), execute_text)
    app.wsgi_app = DispatcherMiddleware(app.wsgi_app, {"/trypact": fees.wsgi()})  # type: ignore[method-assign]

    @app.post("/async/<xid>")
    async def async_view(xid: str) -> str:
        return await answer_async(charge_async(xid))

    @app.post("/<view>/<xid>")
    def sync_view(view: str, xid: str) -> str:
        db.session.execute(text(READ))
        return answer(lambda: SYNC_VIEWS[view](xid))

    return app


def django_shop() -> None:
    """Configure a project with the route and two pools."""
    import django
    from asgiref.sync import sync_to_async
    from django.conf import settings
    from django.db import connection
    from django.http import HttpResponse
    from django.urls import path

    database = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": DATABASE.database,
        "USER": DATABASE.username,
        "HOST": DATABASE.host,
        "PORT": DATABASE.port,
        "OPTIONS": {"pool": {"timeout": TIMEOUT_S}},
    }
    databases = {"default": database, "fees": {**database}}
    settings.configure(ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__, DATABASES=databases)
    django.setup()
    from trypact.fence import DjangoFence

    def sync_view(request: Any, view: str, xid: str) -> Any:
        connection.cursor().execute(READ)
        return HttpResponse(answer(lambda: SYNC_VIEWS[view](xid)))

    async def async_view(request: Any, xid: str) -> Any:
        await sync_to_async(lambda: connection.cursor().execute(READ))()
        return HttpResponse(await answer_async(charge_async(xid)))

    fees = participant(
        NAME, DjangoFence(using="fees"), lambda handle, sql: handle.cursor().execute(sql)
    )
    urlpatterns.append(path("trypact", fees.django_view()))
    urlpatterns.append(path("async/<xid>", async_view))
    urlpatterns.append(path("<view>/<xid>", sync_view))


class FastApiShop:
    """An application with the route, and a participant over gRPC for each kind of pool."""

    def __init__(self) -> None:
        from psycopg_pool import ConnectionPool
        from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
        from sqlalchemy.orm import sessionmaker
        from trypact.fence import AsyncSqlAlchemyFence, PsycopgFence

        self._sessions = sessionmaker(create_engine(DATABASE, pool_timeout=TIMEOUT_S))
        self._async_sessions = async_sessionmaker(
            create_async_engine(DATABASE, pool_timeout=TIMEOUT_S)
        )
        self._pool = ConnectionPool(os.environ["DATABASE_URL"], timeout=TIMEOUT_S, open=True)
        fence_pool = ConnectionPool(os.environ["DATABASE_URL"], open=True)
        fence = SqlAlchemyFence(self._sessions)
        self._fees = participant(NAME, fence, execute_text)
        self._over_grpc = [
            participant("grpc", fence, execute_text),
            participant("async", AsyncSqlAlchemyFence(self._async_sessions), execute_text),
            participant("psycopg", PsycopgFence(fence_pool.connection), lambda c, s: c.execute(s)),
        ]

    def application(self) -> Any:
        from fastapi import FastAPI
        from fastapi.responses import PlainTextResponse

        @asynccontextmanager
        async def lifespan(app: FastAPI) -> AsyncIterator[None]:
            async with AsyncExitStack() as stack:
                for each in self._over_grpc:
                    await stack.enter_async_context(each.serve(coordinator=COORDINATOR))
                yield

        app = FastAPI(lifespan=lifespan, default_response_class=PlainTextResponse)
        app.add_route("/trypact", self._fees.asgi())

        # It runs the endpoints in another task than that of the server.
        @app.middleware("http")
        async def pass_on(request: Any, call_next: Any) -> Any:
            return await call_next(request)

        self._add_session_endpoints(app)
        self._add_other_endpoints(app)
        return app

    def _add_session_endpoints(self, app: Any) -> None:
        from fastapi import Depends

        def get_session() -> Iterator[Any]:
            with self._sessions() as session:
                yield session

        def sign_in(session: Annotated[Any, Depends(get_session)]) -> None:
            session.execute(text(READ))

        signed_in = [Depends(sign_in)]

        @app.post("/sync/{xid}", dependencies=signed_in)
        def sync_endpoint(xid: str) -> str:
            return answer(lambda: charge(xid))

        @app.post("/async/{xid}", dependencies=signed_in)
        async def async_endpoint(xid: str) -> str:
            return await answer_async(charge_async(xid))

        @app.post("/grpc/{xid}", dependencies=signed_in)
        def grpc_endpoint(xid: str) -> str:
            return answer(lambda: charge(xid, "grpc"))

        # With a dependency, a burst would block FastAPI's threads even without a transaction.
        @app.post("/session/{xid}")
        def session_endpoint(xid: str) -> str:
            with self._sessions() as session:
                session.execute(text(READ))
                return answer(lambda: charge(xid))

    def _add_other_endpoints(self, app: Any) -> None:
        @app.post("/async_session/{xid}")
        async def async_session_endpoint(xid: str) -> str:
            async with self._async_sessions() as session:
                await session.execute(text(READ))
                return await answer_async(charge_async(xid, "async"))

        @app.post("/psycopg/{xid}")
        def psycopg_endpoint(xid: str) -> str:
            with self._pool.connection() as connection:
                connection.execute(READ)
                return answer(lambda: charge(xid, "psycopg"))

        @app.post("/report/{kind}/{xid}")
        async def report_on_each_pool(kind: str) -> str:
            def read_in_session() -> None:
                with self._sessions() as session:
                    session.execute(text(REPORTS[kind]))

            def read_in_pool() -> None:
                with self._pool.connection() as connection:
                    connection.execute(REPORTS[kind])

            async with self._async_sessions() as session:
                await asyncio.gather(
                    session.execute(text(REPORTS[kind])),
                    asyncio.to_thread(read_in_session),
                    asyncio.to_thread(read_in_pool),
                )
            return "read"

"""The integrations beside an application's own lifespan and error handlers, in one process."""

import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest
import trypact
from fastapi import FastAPI, Response
from flask import Flask
from sqlalchemy import Engine
from trypact.contrib import fastapi, flask
from trypact.contrib.http import status_of
from trypact.errors import EndpointTaken, InvalidRequest, UnknownAction
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact.testing import Environment

from tests.support.servers.process import free_address, free_port
from tests.support.world import World

pytestmark = pytest.mark.long


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    engine = sqlite_engine(tmp_path / "shop.db")
    SqlAlchemyFence(engine).create_tables()
    yield engine
    engine.dispose()


def participant(engine: Engine, name: str = "shop") -> trypact.Participant[Any]:
    shop = trypact.Participant(name, fence=SqlAlchemyFence(engine))
    shop.saga("check", compensation=False, handler=lambda call, connection: None)
    return shop


def overloaded() -> str:
    raise trypact.Overloaded(retry_after=2)


async def get(app: FastAPI, path: str) -> httpx.Response:
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as http:
        return await http.get(f"http://shop{path}")


async def test_fastapi_serves_inside_each_run_of_its_own_lifespan(
    world: World, engine: Engine
) -> None:
    port = free_port()

    @asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, int]]:
        socket.create_server(("127.0.0.1", port)).close()
        yield {"own": 1}
        socket.create_server(("127.0.0.1", port)).close()
        await pact.client.ping()

    app = FastAPI(lifespan=lifespan)
    pact = fastapi.Trypact(
        app,
        participants=[participant(engine)],
        coordinator=world.endpoint,
        listen=f"127.0.0.1:{port}",
    )

    for _ in range(2):
        async with app.router.lifespan_context(app) as state:
            assert state == {"own": 1}
            assert (await pact.client.execute("order", [trypact.saga("shop.check")])).confirmed


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
async def test_fastapi_runs_event_handlers_that_are_added_later() -> None:
    app = FastAPI()
    events: list[str] = []
    fastapi.Trypact(app)
    app.on_event("startup")(lambda: events.append("startup"))
    app.on_event("shutdown")(lambda: events.append("shutdown"))

    async with app.router.lifespan_context(app):
        events.append("requests")

    assert events == ["startup", "requests", "shutdown"]


async def test_fastapi_answers_errors_unless_the_application_has_a_handler() -> None:
    app = FastAPI()
    mounted = FastAPI()
    app.add_exception_handler(trypact.TrypactError, lambda *_: Response(status_code=418))
    app.mount("/mounted", mounted)
    fastapi.Trypact(app).init_app(mounted)
    for each in (app, mounted):
        each.get("/")(overloaded)

    assert (await get(app, "/")).status_code == 418
    response = await get(app, "/mounted/")
    assert (response.status_code, response.headers["Retry-After"]) == (503, "2")


def test_flask_keeps_the_error_handler_of_the_application() -> None:
    app = Flask("shop")
    app.register_error_handler(trypact.TrypactError, lambda error: ("", 418))
    flask.Trypact().init_app(app)
    app.get("/")(overloaded)

    assert app.test_client().get("/").status_code == 418


@pytest.mark.parametrize(
    ("names", "message"), [("", "store requires a participant"), ("ab", "any of a, b; choose one")]
)
def test_store_is_rejected_unless_one_participant_fits(
    engine: Engine, names: str, message: str
) -> None:
    pact = flask.Trypact(participants=[participant(engine, name) for name in names])

    with pytest.raises(InvalidRequest, match=message):
        pact.client.execute("order", [trypact.tcc("bank.pay")], store=lambda tx, session: None)


def test_store_uses_the_participant_that_the_application_has_chosen(engine: Engine) -> None:
    stock, orders = participant(engine, "stock"), participant(engine, "orders")
    orders.local_commits()
    pact = flask.Trypact(participants=[stock, orders])

    with Environment([stock, orders]):
        outcome = pact.client.execute("order", [], store=lambda tx, session: 7)

    assert outcome.value == 7
    assert "local_commit" not in stock.actions


def test_store_is_rejected_when_two_participants_are_chosen(engine: Engine) -> None:
    participants = [participant(engine, name) for name in "abc"]
    for each in participants[1:]:
        each.local_commits()
    pact = flask.Trypact(participants=participants)

    with pytest.raises(InvalidRequest, match="any of b, c; choose one by creating"):
        pact.client.execute("order", [trypact.tcc("bank.pay")], store=lambda tx, session: None)


def test_status_of_logs_the_cause_that_its_answer_hides(caplog: pytest.LogCaptureFixture) -> None:
    status_of(trypact.Overloaded())
    status_of(UnknownAction("bank has no action misspelt"))

    assert caplog.messages == [
        "answering 503 because of UnknownAction: bank has no action misspelt"
    ]


@pytest.mark.parametrize("key", ["a key", "k" * 129])
async def test_status_of_answers_400_for_a_malformed_xid(world: World, key: str) -> None:
    async with trypact.Client(world.endpoint) as client:
        with pytest.raises(InvalidRequest) as of_execute:
            await client.execute("order", [trypact.tcc("bank.pay")], xid=key)
        with pytest.raises(InvalidRequest) as of_attempt:
            await client.attempt(key)

    assert status_of(of_execute.value).status == status_of(of_attempt.value).status == 400


async def test_servers_take_the_free_ports_of_a_range(engine: Engine) -> None:
    first = free_port()
    while (last := free_port()) != first + 1:
        first = last
    one, two, three = (
        participant(engine).serve(f"127.0.0.1:{first}-{last}", advertise="shop") for _ in range(3)
    )

    async with one, two:
        assert (one.endpoint, two.endpoint) == (f"shop:{first}", f"shop:{last}")
        with pytest.raises(EndpointTaken, match=f"{first}-{last}: .* twice as many"):
            await three.start()


@pytest.mark.parametrize(
    ("listen", "advertise", "message"),
    [
        ("0.0.0.0:7115-7100", None, "the lower port of its range first"),
        ("0.0.0.0:0-7100", None, "a port from 1 to 65535"),
        ("0.0.0.0:7100-65536", None, "a port from 1 to 65535"),
        ("0.0.0.0:7100-7115", "shop:7100", "a host without a port"),
        ("0.0.0.0:7100", "7100", "advertise must be HOST:PORT .*, got '7100'"),
        ("unix:/run/shop", "shop", "advertise must be HOST:PORT .*, got 'shop'"),
    ],
)
def test_invalid_addresses_are_rejected_before_the_start(
    listen: str, advertise: str | None, message: str
) -> None:
    with pytest.raises(InvalidRequest, match=message):
        fastapi.Trypact(listen=listen, advertise=advertise)


async def test_registration_names_the_remedy_for_an_unreachable_loopback_address(
    world: World, engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    # A coordinator on another machine finds no server at a loopback address either.
    shop = participant(engine)
    async with shop.serve(coordinator=world.endpoint, advertise=free_address()) as server:
        await server.wait_registered()

    assert "TRYPACT_PARTICIPANT_LISTEN" in caplog.text

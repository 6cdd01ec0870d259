"""The same joining views in each web framework, whose error handlers respond with 200.

`POST /STYLE/SCRIPT` runs a view of the style `sync`, `async` or `method`. It freezes the amounts of
the script in the bank, and ends as the script's name states. `POST /idle` has no parameter `tx`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated, Any

import fastapi
import flask
import flask.views
import trypact.django
from django import http, test, urls, views
from starlette.applications import Starlette
from starlette.endpoints import HTTPEndpoint
from starlette.responses import Response
from starlette.routing import Route
from starlette.testclient import TestClient
from trypact.contrib.fastapi import Trypact as AsgiTrypact
from trypact.contrib.flask import Trypact as FlaskTrypact
from trypact.django._service import service

from tests.support.django_stock import configure
from tests.support.world import freeze

if TYPE_CHECKING:
    # FastAPI must not need the annotation of `tx`.
    from trypact import JoinedTransaction

# Sends a request with a path and headers, and returns its status.
Post = Callable[[str, Mapping[str, str]], int]
AMOUNTS = {"skip": [], "busy": [], "refuse": [1, 1000]}
STATUSES = {"reject": 400, "busy": 503}

urlpatterns: list[Any] = []


def end(script: str) -> int:
    if script == "raise":
        raise KeyError("card")
    return STATUSES.get(script, 200)


def work(tx: trypact.SyncJoinedTransaction, script: str) -> int:
    for amount in AMOUNTS.get(script, [1]):
        tx.try_("bank.freeze", freeze(amount))
    return end(script)


async def work_async(tx: JoinedTransaction, script: str) -> int:
    for amount in AMOUNTS.get(script, [1]):
        await tx.try_("bank.freeze", freeze(amount))
    return end(script)


def sign_in(script: str) -> str:
    if script == "anonymous":
        raise KeyError("user")
    return script


@contextmanager
def calling(app: Starlette) -> Iterator[Post]:
    app.add_exception_handler(KeyError, lambda request, error: Response())
    with TestClient(app, raise_server_exceptions=False) as client:
        yield lambda path, headers: client.post(path, headers=headers).status_code


@contextmanager
def in_fastapi() -> Iterator[Post]:
    app = fastapi.FastAPI()
    pact = AsgiTrypact(app)

    @app.post("/sync/{script}")
    @pact.joins(requires=["bank"])
    def sync_view(tx: trypact.SyncJoinedTransaction, script: str, response: Response) -> None:
        response.status_code = work(tx, script)

    @app.post("/async/{script}")
    @pact.joins(requires=["bank"])
    async def async_view(
        checked: Annotated[str, fastapi.Depends(sign_in)], tx: JoinedTransaction
    ) -> Response:
        return Response(status_code=await work_async(tx, checked))

    class Seller:
        @pact.joins(requires=["bank"])
        async def sell(self, request: fastapi.Request, tx: JoinedTransaction) -> Response:
            return Response(status_code=await work_async(tx, request.path_params["script"]))

    @app.post("/unserializable", response_model=int)
    @pact.joins
    async def unserializable(tx: JoinedTransaction) -> Any:
        return await tx.try_("bank.freeze", freeze(1))

    @app.post("/stream")
    @pact.joins
    def stream(tx: trypact.SyncJoinedTransaction) -> Response:
        return fastapi.responses.StreamingResponse(str(work(tx, each)) for each in ["sell"])

    app.post("/method/{script}")(Seller().sell)
    app.post("/idle")(pact.joins(lambda: None))
    app.post("/wrapped")(pact.joins(lambda tx: work_async(tx, "sell")))
    with calling(app) as post, pact.sync_client:
        yield post


@contextmanager
def in_starlette() -> Iterator[Post]:
    pact = AsgiTrypact()

    @pact.joins(requires=["bank"])
    def sync_view(request: Any, tx: trypact.SyncJoinedTransaction) -> Response:
        return Response(status_code=work(tx, **request.path_params))

    @pact.joins(requires=["bank"])
    async def async_view(request: Any, tx: JoinedTransaction) -> Response:
        return Response(status_code=await work_async(tx, **request.path_params))

    class Seller(HTTPEndpoint):
        @pact.joins(requires=["bank"])
        async def post(self, request: Any, tx: JoinedTransaction) -> Response:
            return Response(status_code=await work_async(tx, **request.path_params))

    routes = [
        Route("/sync/{script}", sync_view, methods=["POST"]),
        Route("/async/{script}", async_view, methods=["POST"]),
        Route("/method/{script}", Seller),
        Route("/idle", pact.joins(lambda request: Response()), methods=["POST"]),
    ]
    app = Starlette(routes=routes)
    pact.init_app(app)
    with calling(app) as post, pact.sync_client:
        yield post


@contextmanager
def in_flask() -> Iterator[Post]:
    app = flask.Flask(__name__)
    app.register_error_handler(KeyError, lambda error: "")
    pact = FlaskTrypact(app)

    @app.post("/sync/<script>")
    @pact.joins(requires=["bank"])
    def sync_view(script: str, tx: trypact.SyncJoinedTransaction) -> Any:
        return "", work(tx, script)

    @app.post("/async/<script>")
    @pact.joins(requires=["bank"])
    async def async_view(script: str, tx: JoinedTransaction) -> Any:
        return flask.Response(status=await work_async(tx, script)), {"x-shop": "1"}

    class Seller(flask.views.MethodView):
        @pact.joins(requires=["bank"])
        def post(self, script: str, tx: trypact.SyncJoinedTransaction) -> Any:
            return "", f"{work(tx, script)} As scripted", {"x-shop": "1"}

    app.add_url_rule("/method/<script>", view_func=Seller.as_view("seller"))
    app.post("/idle")(pact.joins(lambda: ""))
    with pact.client:
        yield lambda path, headers: app.test_client().post(path, headers=headers).status_code


class Envelope:
    """A middleware of Django that responds to a KeyError with 200."""

    def __init__(self, get_response: Any) -> None:
        self._get_response = get_response

    def __call__(self, request: Any) -> Any:
        return self._get_response(request)

    def process_exception(self, request: Any, error: Exception) -> Any:
        return http.HttpResponse() if isinstance(error, KeyError) else None


@contextmanager
def in_django() -> Iterator[Post]:
    configure()
    # The clients of another test have another coordinator.
    service.cache_clear()
    joins = trypact.django.joins

    @joins(requires=["bank"])
    def sync_view(request: Any, script: str, tx: trypact.SyncJoinedTransaction) -> Any:
        return http.HttpResponse(status=work(tx, script))

    @joins(requires=["bank"])
    async def async_view(request: Any, script: str, tx: JoinedTransaction) -> Any:
        return http.HttpResponse(status=await work_async(tx, script))

    class Seller(views.View):  # type: ignore[misc]
        @joins(requires=["bank"])
        async def post(self, request: Any, script: str, tx: JoinedTransaction) -> Any:
            return http.HttpResponse(status=await work_async(tx, script))

    urlpatterns[:] = [
        urls.path("sync/<script>", sync_view),
        urls.path("async/<script>", async_view),
        urls.path("method/<script>", Seller.as_view()),
        urls.path("idle", joins(lambda request: http.HttpResponse())),
    ]
    middleware = [f"{__name__}.Envelope", "trypact.django.TrypactMiddleware"]
    with test.override_settings(ROOT_URLCONF=__name__, MIDDLEWARE=middleware, ALLOWED_HOSTS=["*"]):
        yield lambda path, headers: test.Client().post(path, headers=headers).status_code
    service().sync_client.close()
    service.cache_clear()

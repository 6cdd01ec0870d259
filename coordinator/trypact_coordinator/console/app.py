"""The routes of the console."""

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from functools import partial
from urllib.parse import urlencode, urlsplit

from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import PlainTextResponse, RedirectResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from trypact_coordinator.admin_client import AdminApiError
from trypact_coordinator.console.admin_api import AdminApi
from trypact_coordinator.console.bulk_jobs import BulkJobs
from trypact_coordinator.console.forms import own_address
from trypact_coordinator.console.guard import FormToken, Guard
from trypact_coordinator.console.pages.audit import audit, download_audit
from trypact_coordinator.console.pages.bulk import control_bulk, preview_bulk, show_bulk
from trypact_coordinator.console.pages.command import run_command, show_command
from trypact_coordinator.console.pages.coordinators import coordinators
from trypact_coordinator.console.pages.history import history
from trypact_coordinator.console.pages.overview import overview
from trypact_coordinator.console.pages.participants import participants
from trypact_coordinator.console.pages.pause import run_pause, show_pause
from trypact_coordinator.console.pages.sign_in import show_sign_in, sign_in, sign_out
from trypact_coordinator.console.pages.transaction import transaction
from trypact_coordinator.console.pages.transactions import transactions
from trypact_coordinator.console.rendering import FOLDER, THEMES, Renderer
from trypact_coordinator.console.sessions import Sessions
from trypact_coordinator.console.site import Site
from trypact_coordinator.console.sub_path import SubPath
from trypact_coordinator.console.submissions import Submissions

_YEAR_S = 365 * 86_400
# gRPC status -> HTTP status and title, for errors of the request and not of the coordinator.
_REJECTIONS = {
    "NOT_FOUND": (404, "Not found"),
    "INVALID_ARGUMENT": (400, "The request is not valid"),
    "PERMISSION_DENIED": (403, "Permission denied"),
}

Page = Callable[[Site, Request], Awaitable[Response]]


def console(api: AdminApi, user: str, public_url: str = "") -> Starlette:
    """Return the console as an ASGI application. Its shutdown closes the API's connection.

    Args:
        api: the coordinator.
        user: the name in the timeline for commands from this console.
        public_url: the URL of a reverse proxy in front of the console, if there is one.
    """
    root = urlsplit(public_url).path.rstrip("/")
    form_token = FormToken(public_url)
    sessions = Sessions(api, public_url)
    renderer = Renderer(form_token, user, root)
    site = Site(api, renderer, form_token, sessions, BulkJobs(), Submissions(), user)

    route = partial(_route, site)

    @contextlib.asynccontextmanager
    async def lifespan(_: Starlette) -> AsyncIterator[None]:
        yield
        await site.bulk_jobs.close()
        await api.close()

    app = Starlette(
        middleware=[Middleware(Guard, public_url=public_url), Middleware(SubPath, root=root)],
        lifespan=lifespan,
        exception_handlers={404: partial(_show_unknown_address, site)},
        routes=[
            route("/", overview),
            route("/transactions", transactions),
            route("/history", history),
            route("/transaction", transaction),
            route("/transaction", transaction, "POST"),
            route("/command/{name}", show_command, scope="operator"),
            # The coordinator, and not the console, checks a command's scope, so that it audits a
            # denial.
            route("/command/{name}", run_command, "POST"),
            route("/bulk", preview_bulk, scope="operator"),
            route("/bulk/job", show_bulk, scope="operator"),
            route("/bulk/job", control_bulk, "POST", scope="operator"),
            route("/participants", participants),
            route("/participants/{command}", show_pause, scope="operator"),
            route("/participants/{command}", run_pause, "POST"),
            route("/coordinators", coordinators),
            route("/audit", audit, scope="admin"),
            route("/audit.csv", download_audit, scope="admin"),
            route("/sign-in", show_sign_in, scope=""),
            route("/sign-in", sign_in, "POST", scope=""),
            route("/sign-out", sign_out, "POST", scope=""),
            Route("/theme", _set_theme),
            Route("/healthz", _show_health),
            Mount("/static", StaticFiles(directory=FOLDER / "static")),
            Route(root or "/", RedirectResponse("/", 303)),
        ],
    )
    # These redirects would name the host and the scheme behind a reverse proxy.
    app.router.redirect_slashes = False
    return app


def _route(site: Site, path: str, page: Page, method: str = "GET", scope: str = "viewer") -> Route:
    async def endpoint(request: Request) -> Response:
        session = request.state.session = site.sessions.find(request)
        # Only the script of an open page sends this header.
        is_live_update = "if-none-match" in request.headers
        api = session.api.for_live_update() if is_live_update else session.api
        try:
            if scope:
                session = request.state.session = await site.sessions.refreshed(request, api)
                await session.require(scope)
            return await page(replace(site, api=api), request)
        except AdminApiError as error:
            if error.status != "UNAUTHENTICATED":
                return _error_page(site, request, error)
            response = _redirect_to_sign_in(request)
            if session.name:
                site.sessions.end(request, response)
            return response

    return Route(path, endpoint, methods=[method])


def _redirect_to_sign_in(request: Request) -> Response:
    address = request.url.path + (f"?{request.url.query}" if request.url.query else "")
    return RedirectResponse(f"/sign-in?{urlencode({'next': address})}", 303)


def _error_page(site: Site, request: Request, error: AdminApiError) -> Response:
    status, title = _REJECTIONS.get(error.status, (503, ""))
    return site.renderer.page(
        request,
        "error",
        status,
        server=site.api.server,
        title=title,
        error=error,
        was_sent=request.method == "POST",
    )


async def _show_unknown_address(site: Site, request: Request, _: Exception) -> Response:
    request.state.session = site.sessions.find(request)
    error = AdminApiError("NOT_FOUND", "The console has no page at this address.")
    return _error_page(site, request, error)


async def _set_theme(request: Request) -> Response:
    """Keep the theme in a cookie, and return to the page."""
    response = RedirectResponse(own_address(request.query_params.get("back", "/")), 303)
    theme = request.query_params.get("to", "")
    response.set_cookie(
        "theme", theme if theme in THEMES else "", _YEAR_S, httponly=True, samesite="strict"
    )
    return response


async def _show_health(request: Request) -> Response:
    return PlainTextResponse("serving\n", headers={"cache-control": "no-store"})

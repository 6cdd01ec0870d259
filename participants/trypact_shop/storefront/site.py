"""The parts that all pages share: users, forms, notices and templates."""

import logging
import re
import unicodedata
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import grpc
from google.rpc import error_details_pb2, status_pb2
from grpc.aio import AioRpcError
from starlette.datastructures import FormData
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route
from starlette.templating import Jinja2Templates

from trypact_shop.contracts.amounts import typed_cents
from trypact_shop.contracts.errors import TRY_AGAIN, Invalid
from trypact_shop.runtime.calls.callers import UNRESTRICTED, Role, acting_for
from trypact_shop.storefront import work
from trypact_shop.storefront.control import Control
from trypact_shop.storefront.filters import FILTERS
from trypact_shop.storefront.forms import (
    NOTICE_KEYS,
    TOKEN_FIELD,
    FormTokens,
    Replies,
    Submissions,
)
from trypact_shop.storefront.limits import FIELD_BYTES_MAX, FIELDS_MAX
from trypact_shop.storefront.services import Rejected, Services
from trypact_shop.storefront.sign_ins import AREAS, SHOP, SignInCookies, User, area_of
from trypact_shop.v1 import order_pb2, return_pb2

logger = logging.getLogger(__name__)

FOLDER = Path(__file__).parent
# The header of the requests with which a page updates itself.
_REFRESH = "x-refresh"
# The HTTP status of a page whose data cannot be shown.
_STATUSES = {
    grpc.StatusCode.NOT_FOUND: 404,
    grpc.StatusCode.PERMISSION_DENIED: 403,
    grpc.StatusCode.UNAVAILABLE: 503,
    grpc.StatusCode.DEADLINE_EXCEEDED: 503,
}
# Errors of a form that its user can correct.
_CORRECTABLE = (
    grpc.StatusCode.ALREADY_EXISTS,
    grpc.StatusCode.FAILED_PRECONDITION,
    grpc.StatusCode.INVALID_ARGUMENT,
    grpc.StatusCode.NOT_FOUND,
    grpc.StatusCode.PERMISSION_DENIED,
    grpc.StatusCode.UNAUTHENTICATED,
)
# The length of an order number, which is the largest number of any form.
_NUMBER_DIGITS = 16
_LOCAL_PATH = re.compile(r"/|(/[\w-]+)+", re.ASCII)


@dataclass(slots=True)
class Visit:
    """A request with the user who is signed in to the area of its page.

    Attributes:
        form: the values that were sent.
        opened_as: the name of the user who has opened the form; empty for a guest.
        problem: why the form was rejected. The page shows it beside the form with its values.
    """

    request: Request
    user: User
    form: FormData = field(default_factory=FormData)
    opened_as: str = ""
    problem: str = ""

    def text(self, name: str) -> str:
        """Return a text of the form, without spaces around it."""
        return str(self.form.get(name, "")).strip()

    def number(self, name: str) -> int:
        """Return a whole number of the form; 0 if it is missing, malformed or too long."""
        return number(self.text(name))

    def count(self, name: str) -> int:
        """Return a number of the form for a field of 32 bits; 0 if missing. Raises Rejected."""
        text = self.text(name)
        if not re.fullmatch(r"[0-9]{0,9}", text):
            raise Rejected(f"{text} is not a valid number of {name}.")
        return number(text)

    def cents(self, name: str) -> int:
        """Return an amount that the form has in yuan, with or without its sign. Raises Rejected."""
        try:
            return typed_cents(name, self.text(name))
        except Invalid as error:
            raise Rejected(error.for_user) from None

    def path_number(self, name: str) -> int:
        """Return a whole number of the path; 0 if it is malformed or too long."""
        return number(self.request.path_params[name])

    def link_to_buyer(self, changed: order_pb2.Order | return_pb2.Return) -> None:
        """Link the next notice to the buyer's page of an order, if sample accounts are shown."""
        path = f"/orders/{changed.order_id}"
        self.request.session["next_page"] = (Role.BUYER, changed.buyer_user_id, path)

    def link_to_platform(self, path: str) -> None:
        """Link the next notice to a page of the platform, if sample accounts are shown."""
        self.request.session["next_page"] = (Role.PLATFORM, 0, path)

    def redirect(self, path: str, notice: str = "", *, is_toast: bool = False) -> Response:
        """Lead to a page, which shows the notice. A toast is brief, and does not move the page."""
        if notice:
            self.request.session["notice"] = notice
            self.request.session["is_toast"] = is_toast
        return RedirectResponse(path, 303)


Handler = Callable[[Visit], Awaitable[Response]]


class Site:
    """Serves pages with templates and the session of their user.

    Args:
        services: the shop's services.
        control: stops and starts services, under `trypact shop up`.
        sign_ins: the users of each browser.
        settings: more variables for the templates.
    """

    def __init__(
        self,
        services: Services,
        control: Control | None,
        sign_ins: SignInCookies,
        **settings: object,
    ) -> None:
        self.services = services
        self.control = control
        self.sign_ins = sign_ins
        self._tokens = FormTokens()
        self._submissions = Submissions()
        self._replies = Replies()
        self._templates = Jinja2Templates(FOLDER / "templates")
        self._templates.env.filters |= FILTERS
        self._templates.env.globals |= settings

    def page(
        self,
        path: str,
        show: Handler,
        act: Handler | None = None,
        *,
        is_public: bool = False,
        changes_account: bool = False,
        counts_clicks: bool = False,
        accepts_expired: bool = False,
    ) -> Route:
        """Return the route of a page.

        Unless the page `is_public`, it needs a sign-in to the area of its path. The pages of
        sellers and of the platform call the services for their user's role. `act` handles the
        page's forms. When it raises an error that the user can correct, `show` renders the page
        again with the problem and the values of the form. A double click runs a form once, unless
        `counts_clicks` or `is_public` is set. With `accepts_expired`, `act` needs no token if the
        browser reports this site as the form's origin. A form never runs for another account than
        the one that has opened it, unless `changes_account` is set.
        """
        if act is not None and not is_public and not counts_clicks:
            act = partial(self._act_once, act)
        check_form = partial(self._check_form, is_public=is_public, changes_account=changes_account)

        async def run(visit: Visit, handler: Handler) -> Response:
            if not (is_public or visit.user.user_id):
                return _to_sign_in(visit)
            is_staff = area_of(path) is not SHOP and visit.user.user_id
            with acting_for(visit.user.caller if is_staff else UNRESTRICTED):
                return await handler(visit)

        async def serve(request: Request) -> Response:
            visit = self._visit(request)
            if act is None or request.method != "POST":
                return self._replies.take(request) or await run(visit, show)
            is_accepted = accepts_expired and request.headers.get("sec-fetch-site") == "same-origin"
            try:
                rejection = await check_form(visit, needs_token=not is_accepted)
                response = rejection or await run(visit, partial(_act_or_show, act, show))
            except AioRpcError as error:
                response = await self.show_rpc_error(request, error)
            return self._replies.redirect_to(request, response)

        return Route(path, serve, methods=["GET", "POST"] if act else ["GET"])

    async def _check_form(
        self, visit: Visit, *, is_public: bool, changes_account: bool, needs_token: bool
    ) -> Response | None:
        """Read a form; return the response that rejects it, if any."""
        request = visit.request
        if not (is_public or visit.user.user_id):
            return _to_sign_in(visit, "You are signed out, so nothing was changed.")
        visit.form = await request.form(max_fields=FIELDS_MAX, max_part_size=FIELD_BYTES_MAX)
        name = self._tokens.user_of(request, visit.text(TOKEN_FIELD))
        visit.opened_as = name or ""
        if needs_token and (name is None or not (name or is_public)):
            expired = "The form has expired, so nothing was changed. Open its page again."
            return await self.show_error(request, 403, expired)
        has_guest = not (name and visit.user.user_id)
        if has_guest or changes_account or name == visit.user.name:
            return None
        notice = f"You opened that form as {name}, so nothing was changed. Sign in again first."
        return _to_sign_in(visit, notice)

    async def _act_once(self, act: Handler, visit: Visit) -> Response:
        return await self._submissions.once(visit.request, visit.form, partial(act, visit))

    async def render(
        self,
        visit: Visit,
        template: str,
        status_code: int = 200,
        *,
        listed_shops: Iterable[order_pb2.ShopOrder] = (),
        **context: Any,
    ) -> Response:
        """Render a template with the names of the shops, the size of the cart and the open work.

        Pages also work without these services. While inventory is down, the shops have the names
        that the orders in `listed_shops` keep.
        """
        context |= {"path": visit.request.url.path, "pieces": 0, "open_work": {}}
        # The page of an order passes the names that the shops had at the purchase.
        kept_names = context.get("shop_names", {})
        names = {shop.shop_id: shop.shop_name for shop in listed_shops if shop.shop_name}
        with suppress(AioRpcError):
            names |= await self.services.shop_names()
        context["shop_names"] = names | kept_names
        if buyer_id := self.sign_ins.user_of(visit.request, SHOP).user_id:
            with suppress(AioRpcError), acting_for(UNRESTRICTED):
                items = await self.services.cart(buyer_id)
                context["pieces"] = sum(item.quantity for item in items)
        if visit.user.user_id and area_of(visit.request.url.path) is not SHOP:
            with suppress(AioRpcError):
                context["open_work"] = await work.counts(self.services, visit.user.role)
        return await self._render(visit, template, status_code, **context)

    async def show_error(
        self, request: Request, status_code: int, details: str, *, offers_sign_in: bool = False
    ) -> Response:
        """Return a page that explains an error."""
        is_outage = status_code == 503
        context = {"details": details, "is_outage": is_outage, "offers_sign_in": offers_sign_in}
        return await self._render(self._visit(request), "error.html", status_code, **context)

    async def show_rpc_error(self, request: Request, error: Exception) -> Response:
        """Return a page that explains the error of a service."""
        assert isinstance(error, AioRpcError)  # noqa: S101 (the handler's type)
        status_code = _STATUSES.get(error.code(), 500)
        if status_code >= 500:
            logger.warning("%r failed: %s", request.url.path, error.details())
        return await self.show_error(request, status_code, _for_user(error))

    async def show_stopped(self, request: Request) -> Response:
        """Return the notice about stopped services, with which a page updates its own."""
        return await self._render(self._visit(request), "stopped.html", 200)

    def _visit(self, request: Request) -> Visit:
        return Visit(request, self.sign_ins.user_of(request, area_of(request.url.path)))

    async def _render(
        self, visit: Visit, template: str, status_code: int, **context: Any
    ) -> Response:
        request = visit.request
        context |= {
            "visit": visit,
            "user": visit.user,
            "area": area_of(request.url.path),
            "users": {area.name: self.sign_ins.user_of(request, area) for area in AREAS.values()},
            "service_states": await self.control.states() if self.control else {},
            TOKEN_FIELD: self._tokens.issue(request, visit.user.name),
        }
        # A notice is for the page that the user opens next, and not for one in another tab.
        if _REFRESH not in request.headers:
            context |= {name: request.session.pop(name, None) for name in NOTICE_KEYS}
        return self._templates.TemplateResponse(request, template, context, status_code=status_code)


class Pages:
    """The base class of a group of pages, which has the site and its services."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._services = site.services


def redirect(path: str, target: str) -> Route:
    """Return a route that leads to another page."""
    return Route(path, lambda request: RedirectResponse(target, 303))


async def _act_or_show(act: Handler, show: Handler, visit: Visit) -> Response:
    """Run a form; if it is rejected, show its page with the problem."""
    try:
        return await act(visit)
    except Rejected as rejected:
        visit.problem = str(rejected)
    except AioRpcError as error:
        visit.problem = problem_of(error)
    response = await show(visit)
    if response.status_code == 200:
        response.status_code = 422
    return response


def _to_sign_in(visit: Visit, notice: str = "") -> Response:
    return visit.redirect(f"/sign-in?{urlencode({'next': visit.request.url.path})}", notice)


def problem_of(error: AioRpcError) -> str:
    """Return why a service rejected the input of a user. Raises all other errors."""
    if error.code() not in _CORRECTABLE:
        raise error
    return _for_user(error)


def _for_user(error: AioRpcError) -> str:
    """Return the wording for users that a service has sent with its error, or a general one.

    The error's own message is never shown, because it can name addresses and settings.
    """
    trailer: Any = error.trailing_metadata() or {}
    wording = error_details_pb2.LocalizedMessage()
    for detail in status_pb2.Status.FromString(trailer.get("grpc-status-details-bin", b"")).details:
        detail.Unpack(wording)
    return wording.message or TRY_AGAIN


def local_path(path: str) -> str:
    """Return a path of this site, "/" for any other address."""
    return path if _LOCAL_PATH.fullmatch(path) else "/"


def order_number(text: str) -> int:
    """Return the number in a typed or pasted text, such as "No. 2701 0800"; 0 if there is none.

    The first whole order number counts, because an xid or a pasted line has further numbers.
    """
    groups = re.findall("[0-9]+", unicodedata.normalize("NFKC", text))
    whole = (group for group in groups if len(group) == _NUMBER_DIGITS)
    return number(next(whole, "".join(groups)).lstrip("0"))


def number(text: str) -> int:
    """Return a whole number; 0 if it is malformed or too long."""
    digits = text.removeprefix("-")
    return (
        int(text) if digits.isascii() and digits.isdigit() and len(digits) <= _NUMBER_DIGITS else 0
    )

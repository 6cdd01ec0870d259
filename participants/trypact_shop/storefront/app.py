"""The web application: the pages of all users with their session."""

import secrets

from grpc.aio import AioRpcError
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.middleware.sessions import SessionMiddleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from trypact_shop.runtime.web.http_server import SecurityHeaders
from trypact_shop.storefront.accounts import SAMPLES, Accounts
from trypact_shop.storefront.addresses import Addresses
from trypact_shop.storefront.control import Control
from trypact_shop.storefront.office import Office
from trypact_shop.storefront.orders import Orders
from trypact_shop.storefront.platform import Platform
from trypact_shop.storefront.services import Services
from trypact_shop.storefront.shopping import Shopping
from trypact_shop.storefront.sign_ins import SignInCookies
from trypact_shop.storefront.site import FOLDER, Site


def storefront(
    services: Services,
    payment_url: str,
    *,
    console_url: str = "",
    https: bool = False,
    sample_accounts: bool = False,
    control: Control | None = None,
) -> Starlette:
    """Return the web application.

    Sign-ins are kept in memory, so a restart signs all users out.

    Args:
        services: the shop's services.
        payment_url: the public URL of the payment participant.
        console_url: the URL of the coordinator's console, for links to transactions.
        https: whether browsers reach the pages by HTTPS; the cookies are Secure then.
        sample_accounts: whether pages have sign-in forms with the password of the sample accounts.
        control: stops and starts services; without it, the platform has no such page.
    """
    samples = SAMPLES if sample_accounts else None
    sign_ins = SignInCookies(https=https)
    site = Site(services, control, sign_ins, console_url=console_url, samples=samples)

    async def show_http_error(request: Request, error: Exception) -> Response:
        assert isinstance(error, HTTPException)  # noqa: S101 (the handler's type)
        return await site.show_error(request, error.status_code, error.detail)

    return Starlette(
        routes=[
            *Accounts(site).routes(),
            *Shopping(site).routes(),
            *Addresses(site).routes(),
            *Orders(site, payment_url).routes(),
            *Office(site).routes(),
            *Platform(site).routes(),
            Route("/stopped", site.show_stopped),
            Mount("/static", StaticFiles(directory=FOLDER / "static")),
        ],
        middleware=[
            Middleware(SecurityHeaders),
            Middleware(SessionMiddleware, secret_key=secrets.token_hex(), https_only=https),
        ],
        exception_handlers={AioRpcError: site.show_rpc_error, HTTPException: show_http_error},
    )

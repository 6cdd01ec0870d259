"""The HTTP endpoints: pages that lead buyers to a gateway, and the gateways' callbacks."""

import asyncio
import logging
from collections.abc import Mapping
from pathlib import Path
from urllib.parse import urlencode

from sqlalchemy import Engine, insert
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.templating import Jinja2Templates
lazy import segno

from trypact_shop.contracts.alipay_signing import printable, received_text
from trypact_shop.contracts.amounts import yuan
from trypact_shop.contracts.errors import (
    Invalid,
    NotAnswering,
    PreconditionFailed,
    ShopError,
)
from trypact_shop.participants.payment import payments
from trypact_shop.participants.payment.cashier import Cashier
from trypact_shop.participants.payment.gateways import Gateways, choose
from trypact_shop.participants.payment.links import PaymentLinks
from trypact_shop.participants.payment.tables import pay_log
from trypact_shop.runtime.web.http_server import SecurityHeaders, show_error, status_of

logger = logging.getLogger(__name__)

_TEMPLATES = Jinja2Templates(Path(__file__).with_name("templates"))
# The QR code is a data URL. A gateway redirects the form to hosts that the settings do not name.
_POLICY = {"img-src": "data:", "form-action": "https: http:"}
# The size limit of a logged callback, in characters.
_CONTENT_MAX = 10_000


def application(
    engine: Engine, cashier: Cashier, gateways: Gateways, links: PaymentLinks, return_url: str = ""
) -> Starlette:
    """Return the HTTP application. Buyers continue at `return_url` after a payment by QR code."""

    async def pay_order(request: Request) -> Response:
        try:
            return await _open_page(request, cashier, links, return_url)
        except ShopError as error:
            return _explain(request, error, return_url)

    async def notify(request: Request) -> Response:
        """Record a callback. It is answered after the commit."""
        name = choose(gateways, request.path_params.get("gateway", ""))
        body = received_text(await request.body())
        error = await asyncio.to_thread(
            receive_callback, engine, gateways, name, request.headers, body
        )
        if error:
            logger.warning("a callback of %s was rejected: %s", name, error)
        return gateways[name].answer(error)

    return Starlette(
        routes=[
            Route("/payOrder", pay_order),
            Route("/payed/notify", notify, methods=["POST"]),
            Route("/payed/notify/{gateway}", notify, methods=["POST"]),
            Mount("/static", StaticFiles(directory=Path(__file__).with_name("static"))),
        ],
        middleware=[Middleware(SecurityHeaders, _POLICY)],
        exception_handlers={ShopError: show_error},
    )


async def _open_page(
    request: Request, cashier: Cashier, links: PaymentLinks, return_url: str
) -> Response:
    """Answer with a form that leads the browser to the gateway, or with a QR code."""
    query = request.query_params
    text = query.get("orderSn", "")
    if not (text.isascii() and text.isdigit() and len(text) < 20):
        raise Invalid("orderSn", f"must be an order number, got {text!r}")
    links.verify(int(text), query.get("token", ""))
    try:
        row, page = await cashier.open(int(text), query.get("gateway", ""), query.get("trade", ""))
    except PreconditionFailed:
        # Nothing is left to pay, or not with this trade. The page of the order shows its status.
        return RedirectResponse(f"{return_url}?{urlencode({'out_trade_no': text})}", 303)
    if page.fields:
        return _TEMPLATES.TemplateResponse(request, "pay_order.html", {"page": page})
    context = {
        "amount": yuan(row.amount_cents),
        "code": _qr_code(page.url),
        "page": page,
        "trade": row.out_trade_no,
        "return_url": f"{return_url}?{urlencode({'out_trade_no': row.out_trade_no})}",
    }
    return _TEMPLATES.TemplateResponse(request, "scan_code.html", context)


def _explain(request: Request, error: ShopError, return_url: str) -> Response:
    """Return the page of an error. An outage's cause can name addresses, so it is only logged."""
    is_outage = isinstance(error, NotAnswering)
    if is_outage:
        logger.warning("the payment page is not available: %s", error)
    text = error.for_user if is_outage else str(error)
    context = {"text": text, "is_outage": is_outage, "return_url": return_url}
    return _TEMPLATES.TemplateResponse(request, "error.html", context, status_of(error))


def _qr_code(text: str) -> str:
    """Return the image of a QR code as a data URL."""
    return str(segno.make_qr(text).svg_data_uri(scale=6))


def receive_callback(
    engine: Engine, gateways: Gateways, name: str, headers: Mapping[str, str], body: str
) -> str:
    """Log a gateway's callback and record its payment in one local transaction.

    Returns why the callback was rejected, or an empty text.
    """
    error, receipt = "", None
    try:
        receipt = gateways[name].read_callback(headers, body)
    except Invalid as invalid:
        error = str(invalid)
    with engine.begin() as connection:
        if receipt is not None and not payments.receive(connection, receipt):
            error = f"there is no trade {receipt.out_trade_no} at {name}"
        connection.execute(
            insert(pay_log).values(
                gateway=name,
                out_trade_no=receipt.out_trade_no[:64] if receipt else "",
                # PostgreSQL cannot store the character 0.
                content=printable(body[:_CONTENT_MAX]).replace("\0", "\N{REPLACEMENT CHARACTER}"),
                error=error[:255],
            )
        )
    return error

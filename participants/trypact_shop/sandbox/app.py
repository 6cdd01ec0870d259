"""The sandbox as an HTTP application: the gateways' APIs, the cashier page and fault injection."""

from collections.abc import Sequence
from enum import StrEnum
from functools import partial
from pathlib import Path

import httpx
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse, RedirectResponse, Response
from starlette.routing import Route
from starlette.templating import Jinja2Templates

from trypact_shop.contracts.amounts import typed_cents, yuan
from trypact_shop.contracts.errors import Conflict, Invalid, ShopError
from trypact_shop.runtime.web.gateway_keys import GatewayKeys
from trypact_shop.runtime.web.http_server import show_error, status_of
from trypact_shop.sandbox.alipay import Alipay
from trypact_shop.sandbox.callbacks import Callbacks, Clock
from trypact_shop.sandbox.faults import CallbackFault, RefundFault, ResponseFault
from trypact_shop.sandbox.providers import Providers
from trypact_shop.sandbox.responses import Responses
from trypact_shop.sandbox.trades import Trades
from trypact_shop.sandbox.users import OPERATOR, Users
from trypact_shop.sandbox.wechat import WeChatPay


class Gateway:
    """The sandbox of Alipay, WeChat Pay, an SMS provider and the carriers.

    Args:
        keys: sign callbacks and responses, and verify requests.
        trades: the trades of both gateways.
        clock: the time and its passing.
        http: sends the callbacks.
        users: entries NAME:PASSWORD; without any, all unsigned requests are allowed.
    """

    def __init__(
        self,
        keys: GatewayKeys,
        trades: Trades,
        clock: Clock,
        http: httpx.AsyncClient,
        users: Sequence[str] = (),
    ) -> None:
        self._clock = clock
        self._templates = Jinja2Templates(Path(__file__).with_name("templates"))
        self.responses = Responses()
        known = Users(users)
        for_operator = partial(known.only, OPERATOR)
        self.providers = Providers(known)
        self.trades = trades
        shared = (keys.shop, self.trades, self.responses, clock.now)
        alipay = Alipay(keys.alipay, *shared)
        wechat = WeChatPay(keys.wechat, *shared, keys.wechat_secret)
        self.callbacks = Callbacks({alipay.name: alipay, wechat.name: wechat}, clock, http)
        self.app = Starlette(
            routes=[
                *alipay.routes,
                *wechat.routes,
                *self.providers.routes,
                Route("/cashier/{number}", for_operator(self._show_cashier)),
                Route("/cashier/{number}", for_operator(self._pay), methods=["POST"]),
                Route(
                    "/cashier/{number}/callback", for_operator(self._call_back), methods=["POST"]
                ),
                Route("/faults", for_operator(self._set_faults), methods=["POST"]),
                Route("/bill.csv", for_operator(self._show_bill)),
                Route(f"/{trades.bill_path}", self._show_bill),
            ],
            exception_handlers={ShopError: self._show_error},
        )

    async def _show_error(self, request: Request, error: Exception) -> Response:
        if not _is_browser(request):
            return show_error(request, error)
        context = {"problem": error}
        return self._templates.TemplateResponse(request, "page.html", context, status_of(error))

    async def _show_cashier(
        self, request: Request, status_code: int = 200, **context: object
    ) -> Response:
        now = self._clock.now()
        trade = self.trades.get(request.path_params["number"], now)
        context |= {
            "trade": trade,
            "amount": yuan(trade.total_cents),
            "minutes": max(0, int(trade.expires_at - now) // 60),
            "faults": list(CallbackFault),
            "form": await request.form(),
        }
        return self._templates.TemplateResponse(request, "cashier.html", context, status_code)

    async def _pay(self, request: Request) -> Response:
        """Pay the trade, and send its callbacks in the background."""
        form, number, now = await request.form(), request.path_params["number"], self._clock.now()
        try:
            fault = _choice(CallbackFault, "callback", form.get("callback", "none"))
            discount_cents = typed_cents("discount", str(form.get("discount") or "0"))
            excess_cents = 1 if fault == CallbackFault.AMOUNT else 0
            self.callbacks.start(self.trades.pay(number, now, discount_cents, excess_cents), fault)
        except (Invalid, Conflict) as error:
            if not _is_browser(request):
                raise
            # A Conflict is not shown: it is a double click or an old page, and the next page shows
            # the status.
            if isinstance(error, Invalid):
                return await self._show_cashier(request, status_of(error), problem=error)
        trade = self.trades.get(number, now)
        return_url = trade.return_url if trade.paid_at is not None else ""
        return RedirectResponse(return_url or f"/cashier/{number}", 303)

    async def _call_back(self, request: Request) -> Response:
        """Send one callback now; return the merchant's answer."""
        trade = self.trades.get(request.path_params["number"], self._clock.now())
        if trade.paid_at is None:
            raise Conflict(f"trade {trade.out_trade_no} is not paid")
        answer = await self.callbacks.send(trade)
        if _is_browser(request):
            return await self._show_cashier(request, answer=answer)
        return PlainTextResponse(answer)

    async def _set_faults(self, request: Request) -> Response:
        """Set the faults that affect all requests."""
        form = await request.form()
        fault = _choice(ResponseFault, "responses", form.get("responses", "none"))
        providers = _choice(ResponseFault, "providers", form.get("providers", "none"))
        refunds = _choice(RefundFault, "refunds", form.get("refunds", "none"))
        trades = form.get("trades", "always")
        if trades not in ("always", "paid"):
            raise Invalid("trades", f"must be always or paid, got {trades!r}")
        self.responses.fault = fault
        self.providers.responses.fault = providers
        self.trades.refund_fault = refunds
        self.trades.exist_only_when_paid = trades == "paid"
        return Response(status_code=204)

    async def _show_bill(self, request: Request) -> Response:
        gateway = request.query_params.get("gateway", "")
        return Response(self.trades.bill(gateway), media_type="text/csv; charset=utf-8")


def _is_browser(request: Request) -> bool:
    return "text/html" in request.headers.get("accept", "")


def _choice[ChoiceT: StrEnum](kind: type[ChoiceT], field: str, value: object) -> ChoiceT:
    try:
        return kind(str(value))
    except ValueError:
        raise Invalid(field, f"must be one of {', '.join(kind)}, got {value!r}") from None

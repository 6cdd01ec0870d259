"""A user of the storefront's pages without a browser."""

import html
import itertools
import re
from typing import Any

import httpx
from trypact_shop.demo.cluster import ShopCluster
from trypact_shop.v1 import balance_pb2, member_pb2

from tests.support.shop.buyer import RECIPIENT, TIMEOUT, Buyer

PASSWORD = "long enough"
_names = itertools.count(1)


def new_name() -> str:
    """The name for a new account."""
    return f"user {next(_names)}"


def register_seller(cluster: ShopCluster, *shop_ids: int) -> str:
    """Create the seller of these shops, by default of 11 and 12; return the name."""
    shop_ids = shop_ids or (11, 12)
    request = member_pb2.RegisterRequest(
        name=f"seller of {shop_ids}",
        password=PASSWORD,
        role=member_pb2.ROLE_SELLER,
        shop_ids=shop_ids,
    )
    cluster.member.Register(request, timeout=TIMEOUT)
    return request.name


def register_platform(cluster: ShopCluster) -> str:
    """Create the account of the platform, if there is none; return its name."""
    request = member_pb2.RegisterRequest(
        name="the platform", password=PASSWORD, role=member_pb2.ROLE_PLATFORM
    )
    cluster.member.Register(request, timeout=TIMEOUT)
    return request.name


class StorefrontUser:
    """Has cookies, follows links, and sends forms with their token."""

    def __init__(self, url: str) -> None:
        # A connection that is idle for 5 s could be reused just as the server closes it.
        limits = httpx.Limits(keepalive_expiry=1)
        self.http = httpx.Client(
            limits=limits, base_url=url, follow_redirects=True, trust_env=False, timeout=60
        )
        self.page = ""

    def open(self, path: str) -> str:
        return self._show(self.http.get(path))

    def post(self, path: str, **fields: str) -> str:
        return self._show(self.send(path, fields | {"form_token": self.token()}))

    def click(self, label: str, **typed: str) -> str:
        """Send the last form of the page with this button: its hidden fields, and those typed."""
        button = re.compile(f"<button([^>]*)>{re.escape(label)}</button>")
        *_, form = filter(button.search, re.findall("<form.*?</form>", self.page, re.DOTALL))
        fields: dict[str, list[str]] = {}
        for tag in (*re.findall('<input type="hidden"[^>]*', form), *button.findall(form)):
            for name, value in re.findall('name="([^"]*)" value="([^"]*)"', tag):
                fields.setdefault(name, []).append(html.unescape(value))
        (path,) = re.findall('^<form[^>]* action="([^"]*)"', form) or [self.path]
        return self._show(self.send(path, fields | typed))

    def send(self, path: str, fields: dict[str, Any]) -> httpx.Response:
        return self.http.post(path, data=fields)

    def register(self) -> None:
        """Create an account, which signs the user in."""
        self.name = new_name()
        self.post("/sign-in", name=self.name, password=PASSWORD, register="yes")
        assert self.name in self.page

    def user_id(self, cluster: ShopCluster) -> int:
        """The id of the registered user."""
        request = member_pb2.SignInRequest(name=self.name, password=PASSWORD)
        return cluster.member.SignIn(request, timeout=TIMEOUT).user_id

    def pay_in(self, cluster: ShopCluster, money_cents: int = 5_000, coins: int = 0) -> int:
        """Pay into the account of the user; return the user's id."""
        user_id = self.user_id(cluster)
        request = balance_pb2.DepositRequest(user_id=user_id, money_cents=money_cents, coins=coins)
        cluster.balance.Deposit(request, timeout=TIMEOUT)
        return user_id

    def place_order(self, goods: Buyer, pieces: int = 2) -> None:
        """Order goods; the page of the order is open afterwards."""
        self.post("/cart", sku_id=str(goods.sku_id), add=str(pieces))
        self.open("/checkout")
        self.post("/checkout", token=self.hidden("token"), **RECIPIENT)

    def token(self) -> str:
        """The token of the session's forms."""
        if 'name="form_token"' not in self.page:
            self.open("/sign-in")
        return token_of(self.page)

    def hidden(self, name: str) -> str:
        """The value of a hidden field."""
        return _hidden(self.page, name)

    def problem(self) -> str:
        """The text beside a rejected form."""
        return self._text_of("alert")

    def notice(self) -> str:
        """The text that confirms a form."""
        return self._text_of("status")

    def _text_of(self, role: str) -> str:
        _, _, rest = self.page.partition(f'role="{role}">')
        return html.unescape(rest.partition("</p>")[0])

    def _show(self, response: httpx.Response) -> str:
        self.status = response.status_code
        self.path = response.url.path
        self.page = response.text
        return self.page


def token_of(page: str) -> str:
    """The token of the forms of a page."""
    return _hidden(page, "form_token")


def _hidden(page: str, name: str) -> str:
    (value,) = set(re.findall(f'name="{name}" value="([^"]*)"', page))
    return str(value)

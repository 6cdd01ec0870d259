"""The storefront against other sites, guessed passwords and curious users."""

from collections.abc import AsyncIterator
from pathlib import Path
from urllib.parse import quote

import httpx
import pytest
from trypact_shop import seed
from trypact_shop.contracts.validation import LINES_MAX, RATING_CHARACTERS_MAX
from trypact_shop.demo.cluster import ShopCluster
from trypact_shop.participants import payment
from trypact_shop.storefront.app import storefront as application
from trypact_shop.storefront.limits import FAILED_SIGN_INS_MAX, FIELD_BYTES_MAX, FIELDS_MAX
from trypact_shop.storefront.services import Services
from trypact_shop.storefront.sign_ins import AREAS, SHOP
from trypact_shop.storefront.site import FOLDER

from tests.shop.storefront_user import (
    PASSWORD,
    StorefrontUser,
    new_name,
    register_platform,
    register_seller,
    token_of,
)
from tests.support.hostile_requests import ALL, find_faults, paths_of
from tests.support.shop.buyer import RECIPIENT, Buyer

pytestmark = [pytest.mark.processes, pytest.mark.parametrize("cluster", ["sqlite"], indirect=True)]


@pytest.fixture
async def guest(
    cluster: ShopCluster, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[httpx.AsyncClient]:
    """A client of a storefront in this process, with an address of its own."""
    for variable, value in cluster.environment().items():
        monkeypatch.setenv(variable, value)
    async with Services() as services:
        app = application(services, "http://127.0.0.1:1", https=True)
        transport = httpx.ASGITransport(app, client=("192.0.2.7", 1))
        async with httpx.AsyncClient(
            transport=transport, base_url="https://shop.test", follow_redirects=True
        ) as client:
            yield client


def test_storefront_rejects_every_form_without_the_token_of_its_session(
    seller: StorefrontUser, platform: StorefrontUser
) -> None:
    routes = application(Services(), "").routes
    paths = [route.path for route in routes if "POST" in (getattr(route, "methods", None) or ())]
    assert len(paths) > 5
    for path in paths:
        user = platform if path.startswith("/platform") else seller
        for fields in ({}, {"form_token": "another"}):
            response = user.http.post(path.replace("{order_id}", "1"), data=fields)
            assert (response.status_code, "form has expired" in response.text) == (403, True)
    assert "seller of" in seller.open("/")


def test_form_of_another_account_never_runs_for_the_user_who_has_signed_in_since(
    user: StorefrontUser,
) -> None:
    user.open("/sign-in")
    of_guest = user.token()
    user.register()
    first_name, of_first = user.name, user.token()
    user.register()

    responses = [
        user.http.post("/addresses", data=RECIPIENT | {"form_token": token})
        for token in (of_guest, of_first, of_first.rpartition(".")[0] + f".{quote(user.name)}")
    ]

    assert [each.status_code for each in responses] == [403, 200, 403]
    assert f"You opened that form as {first_name}, so nothing was changed" in responses[1].text
    assert RECIPIENT["address"] not in user.open("/addresses")
    same_origin = {"sec-fetch-site": "same-origin"}
    page = user.http.post("/sign-out", data={"form_token": of_first}, headers=same_origin).text
    assert f"signed out as {first_name}. Another tab is signed in as {user.name}." in page
    user.open("/addresses")
    assert user.path == "/addresses"


@pytest.mark.soak
def test_tab_with_an_expired_form_signs_out_but_no_other_site_does(
    user: StorefrontUser,
) -> None:
    user.register()
    form = {"form_token": "from before a restart"}

    def sign_out_from(site: str) -> httpx.Response:
        return user.http.post("/sign-out", data=form, headers={"sec-fetch-site": site})

    assert [sign_out_from(site).status_code for site in ("same-site", "cross-site")] == [403, 403]
    assert user.name in user.open("/")
    assert "You are signed out" in sign_out_from("same-origin").text
    assert user.name not in user.open("/")


def test_storefront_escapes_the_texts_of_users(user: StorefrontUser) -> None:
    name = f"<img src=x> {new_name()}"
    user.post("/sign-in", name=name, password="long enough", register="yes")

    assert "&lt;img src=x&gt;" in user.page
    assert "<img src=x>" not in user.page


@pytest.mark.soak
def test_storefront_rejects_large_forms(user: StorefrontUser) -> None:
    user.post("/sign-in", name="a" * FIELD_BYTES_MAX, password="long enough")

    assert (user.status, "Field exceeded maximum size" in user.page) == (400, True)


@pytest.mark.soak
def test_storefront_accepts_the_largest_forms_of_its_pages(user: StorefrontUser) -> None:
    fields = {
        "form_token": user.token(),
        "text": "🍵" * RATING_CHARACTERS_MAX,
        "item": ["1"] * LINES_MAX,
        "pieces": ["1"] * LINES_MAX,
        **dict.fromkeys(
            ("action", "shop_order_id", "version", "reason", "note", "keeps_goods"), "1"
        ),
    }
    assert user.http.post("/sign-in", data=fields).status_code == 422


@pytest.mark.soak
@pytest.mark.parametrize(("fields", "status"), [(FIELDS_MAX, 422), (FIELDS_MAX + 1, 400)])
def test_storefront_limits_the_fields_of_a_form(
    user: StorefrontUser, fields: int, status: int
) -> None:
    form = {"form_token": user.token(), "item": ["1"] * (fields - 1)}
    assert user.http.post("/sign-in", data=form).status_code == status


@pytest.mark.soak
def test_storefront_rejects_multipart_forms(user: StorefrontUser) -> None:
    body = '--b\r\nContent-Disposition: form-data; name="form_token"\r\n\r\n+2AA-\r\n--b--\r\n'
    headers = {"content-type": "multipart/form-data; boundary=b; charset=utf-7"}
    assert user.http.post("/sign-in", content=body, headers=headers).status_code == 415


@pytest.mark.parametrize("path", ["/", "/orders", "/orders/x/y", "/static/shop.css"])
def test_storefront_sends_security_headers_with_every_response(
    user: StorefrontUser, path: str
) -> None:
    headers = user.http.get(path, follow_redirects=False).headers

    policy = headers["content-security-policy"]
    assert "default-src 'none'" in policy
    assert "frame-ancestors 'none'" in policy
    assert "unsafe" not in policy
    assert headers["x-content-type-options"] == "nosniff"
    assert headers["referrer-policy"] == "same-origin"
    assert headers["cache-control"] == ("no-cache" if "static" in path else "no-store")


async def test_storefront_protects_its_cookies(
    guest: httpx.AsyncClient, user: StorefrontUser
) -> None:
    page = await guest.get("/sign-in")
    form = {"name": new_name(), "password": PASSWORD, "register": "yes"}
    signed_in = await guest.post("/sign-in", data=form | {"form_token": token_of(page.text)})
    for response in (page, signed_in.history[0]):
        cookie = response.headers["set-cookie"].lower()
        assert {"httponly", "samesite=lax", "secure"} <= set(cookie.split("; "))
    plain = user.http.get("/sign-in").headers["set-cookie"].lower()
    assert {"httponly", "samesite=lax"} <= set(plain.split("; "))


@pytest.mark.soak
async def test_storefront_limits_failed_sign_ins_of_an_address(
    guest: httpx.AsyncClient, user: StorefrontUser
) -> None:
    page = (await guest.get("/sign-in")).text
    form = {"name": "buyer", "password": "guessed password", "form_token": token_of(page)}
    pages = [(await guest.post("/sign-in", data=form)).text for _ in range(FAILED_SIGN_INS_MAX)]
    assert all("The name or the password is wrong" in page for page in pages)

    refused = await guest.post("/sign-in", data=form | {"register": "yes"})

    assert "too many failed attempts" in refused.text
    user.register()


@pytest.mark.soak
def test_storefront_hides_the_sample_accounts_by_default(user: StorefrontUser) -> None:
    assert seed.PASSWORD not in user.open("/sign-in")


@pytest.mark.soak
@pytest.mark.parametrize("path", ["/sign-out", "/sign-in"])
async def test_storefront_rejects_a_copied_cookie_when_its_sign_in_has_ended(
    user: StorefrontUser, guest: httpx.AsyncClient, path: str
) -> None:
    user.register()
    copied = {"cookie": f"{SHOP.cookie}={user.http.cookies[SHOP.cookie]}"}

    def status() -> int:
        url = user.http.base_url.join("/orders")
        return httpx.get(url, headers=copied, trust_env=False, timeout=60).status_code

    assert status() == 200
    # Another instance, or the same one after a restart.
    assert (await guest.get("/orders", headers=copied)).url.path == "/sign-in"

    user.post(path, name=user.name, password=PASSWORD)

    assert status() == 303


def test_storefront_rejects_a_sign_in_in_the_cookie_of_another_role(
    user: StorefrontUser, platform: StorefrontUser
) -> None:
    user.register()
    _, office, of_platform = AREAS.values()
    buyer_id, platform_id = (
        user.http.cookies[SHOP.cookie],
        platform.http.cookies[of_platform.cookie],
    )

    for area, sign_in_id in ((office, buyer_id), (of_platform, buyer_id), (office, platform_id)):
        moved = {"cookie": f"{area.cookie}={sign_in_id}"}
        response = user.http.get(area.home, headers=moved, follow_redirects=False)
        assert response.headers.get("location", "").startswith("/sign-in"), area.name


def test_shop_servers_reject_foreign_host_names(cluster: ShopCluster, storefront: str) -> None:
    gateway = cluster.children.all["gateway"].endpoint
    for url in (storefront, f"http://{cluster.payment_http}", f"http://{gateway}"):
        response = httpx.get(url, headers={"host": "evil.example"}, trust_env=False, timeout=60)
        assert response.status_code == 421, url


@pytest.mark.soak
@pytest.mark.parametrize(
    ("role", "requests_max"),
    [
        ("buyer", 3),
        *((role, ALL) for role in ("buyer", "office", "platform")),
    ],
)
async def test_storefront_survives_hostile_values(
    cluster: ShopCluster,
    guest: httpx.AsyncClient,
    user: StorefrontUser,
    role: str,
    requests_max: int,
) -> None:
    goods = Buyer(cluster)
    user.register()
    user.place_order(goods)
    order_id = user.path.rpartition("/")[2]
    user.post("/cart", sku_id=str(goods.sku_id), add="1")
    name = user.name
    if role != "buyer":
        name = register_seller(cluster) if role == "office" else register_platform(cluster)
    token = token_of((await guest.get("/sign-in")).text)
    form = {"name": name, "password": PASSWORD, "next": "/orders", "form_token": token}
    assert (await guest.post("/sign-in", data=form)).url.path == "/orders"
    paths = [
        path
        for path in paths_of(
            application(Services(), ""), order_id=order_id, sku_id=str(goods.sku_id)
        )
        if path.startswith(f"/{role}" if role != "buyer" else "/")
    ]
    # /sign-out comes last, because the other paths need the sign-in.
    paths.sort(key=lambda path: "/sign-" in path)

    assert await find_faults(guest, paths, FOLDER, requests_max) == {}


@pytest.mark.soak
@pytest.mark.parametrize("requests_max", [6, ALL])
async def test_payment_pages_survive_hostile_values(
    cluster: ShopCluster, requests_max: int
) -> None:
    paths = ["/payOrder", "/payOrder?orderSn=1", "/static/{}", "/payed/notify"]
    paths += ["/payed/notify/wechat", "/payed/notify/{}"]
    url = f"http://{cluster.payment_http}"
    async with httpx.AsyncClient(base_url=url, trust_env=False, timeout=60) as client:
        assert await find_faults(client, paths, Path(payment.__file__).parent, requests_max) == {}

"""The console under a path of another site, behind nginx."""

import re
from collections.abc import AsyncIterator
from html import unescape
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

import httpx
import pytest
import pytest_asyncio
from starlette.routing import Route
from trypact_coordinator.console.admin_api import AdminApi
from trypact_coordinator.console.app import console
from trypact_coordinator.console.rendering import FOLDER
from trypact_coordinator.settings import check_public_url

from tests.support.console import Browser, console_of, execute_until_stuck
from tests.support.harness import Harness
from tests.support.servers.nginx import nginx

ROOT = "/tools/trypact"
ORIGIN = "https://tools.example"


@pytest_asyncio.fixture(params=["", "/"], ids=["path is passed on", "path is removed"])
async def proxied(request: pytest.FixtureRequest, harness: Harness) -> AsyncIterator[Browser]:
    """A browser without `Sec-Fetch-Site`, behind an nginx that replaces `Host`."""
    async with console_of(harness, f"{ORIGIN}{ROOT}/") as url:
        location = f"location {ROOT}/ {{ proxy_pass {url}{request.param}; }}"
        with nginx(f"{location} location / {{ return 410; }}") as proxy:
            headers = {"origin": ORIGIN}
            async with httpx.AsyncClient(base_url=proxy, headers=headers, timeout=60) as client:
                yield Browser(client)


def requests_of(html: str) -> list[tuple[str, str, dict[str, str]]]:
    """Return the method, the address and the fields of each link, file and form of a page."""
    links = re.findall(r'(?:href|src)="([^"#][^"]*)"', html)
    found: list[tuple[str, str, dict[str, str]]] = [("GET", unescape(each), {}) for each in links]
    for tag, body in re.findall(r"<form([^>]*)>(.*?)</form>", html, re.DOTALL):
        (action,) = re.findall(r'action="([^"]*)"', tag)
        values = re.findall(r'name="(\w+)"[^>]* value="([^"]*)"', body)
        fields = {name: unescape(value) for name, value in reversed(values)} | {"reason": "test"}
        found.append(("POST" if 'method="post"' in tag else "GET", unescape(action), fields))
    return found


async def crawl(client: httpx.AsyncClient) -> set[tuple[str, str]]:
    """Send each kind of request that the pages contain; return the methods and paths."""
    waiting, seen = requests_of(f'href="{ROOT}/"'), set()
    while waiting:
        # Forms change the pages, so they are sent last, and the sign-out at the very end.
        waiting.sort(key=lambda each: (each[0], each[1].endswith("/sign-out")))
        method, address, fields = waiting.pop(0)
        assert address.startswith(f"{ROOT}/")
        url = urlsplit(address)
        kind = method, url.path.removeprefix(ROOT), *dict(parse_qsl(url.query))
        if kind in seen:
            continue
        seen.add(kind)
        if method == "POST":
            response = await client.post(address, data=fields)
        else:
            response = await client.get(address, params=fields or None)
        # An earlier command can make a later command impossible.
        assert response.status_code in (200, 303, 409), (method, address, response.text)
        assert all(f"; Path={ROOT};" in each for each in response.headers.get_list("set-cookie"))
        if response.is_redirect:
            waiting.append(("GET", response.headers["location"], {}))
        elif "html" in response.headers["content-type"]:
            waiting += requests_of(response.text)
    patterns = {"/command": "/command/{name}", "/participants": "/participants/{command}"}
    return {(method, patterns.get(path.rpartition("/")[0], path)) for method, path, *_ in seen}


@pytest.mark.one_case
@pytest.mark.nginx
async def test_console_keeps_every_link_form_and_redirect_under_its_path(
    harness: Harness, proxied: Browser
) -> None:
    await execute_until_stuck(harness, "a/../b", labels={"order": "17"})
    _, secret = await harness.coordinator.tokens.create("ada", ["admin"], "test")
    form = (await proxied.client.get(f"{ROOT}/transactions?q=a%2Fb")).headers["location"]
    signed_in = await proxied.submit(form, secret=secret)
    assert signed_in.headers["location"] == f"{ROOT}/transactions?q=a%2Fb"
    (cookie,) = proxied.client.cookies.jar
    assert (cookie.path, cookie.secure) == (ROOT, True)
    # This nginx has no TLS.
    cookie.secure = False

    reached = await crawl(proxied.client)

    api = AdminApi(harness.server.address)
    routes = [each for each in console(api, "ada").routes if isinstance(each, Route)]
    await api.close()
    expected = {(method, each.path) for each in routes for method in each.methods or ()}
    missing = {each for each in expected - reached if each[0] != "HEAD"}
    assert missing <= {("GET", "/healthz"), ("GET", "/sign-in"), ("POST", "/sign-in")}
    assert ("GET", "/static/console.css") in reached
    assert "trypact-console" not in proxied.client.cookies
    proxied.client.headers["origin"] = "https://evil.example"
    assert (await proxied.submit(form, secret=secret)).status_code == 403


async def test_console_answers_its_path_without_a_slash_and_unknown_addresses(
    harness: Harness,
) -> None:
    async with (
        console_of(harness, ORIGIN + ROOT) as url,
        httpx.AsyncClient(base_url=url, timeout=60) as client,
    ):
        bare, unknown = await client.get(ROOT), await client.get(f"{ROOT}/none")

    assert (bare.status_code, bare.headers["location"]) == (303, f"{ROOT}/")
    assert unknown.status_code == 404
    assert all(address.startswith(f"{ROOT}/") for _, address, _ in requests_of(unknown.text))


@pytest.mark.parametrize("template", sorted(FOLDER.glob("templates/*")), ids=lambda path: path.name)
def test_template_starts_each_address_with_the_root(template: Path) -> None:
    """Covers the links that the crawled pages show only in other states."""
    others = r'\b(?:href|src|action)="(?!\{\{ root \}\}|#)[^"]*"'

    assert re.findall(others, template.read_text()) == []


@pytest.mark.parametrize("path", ["/a?b", "#a", "//a", "/a/../b", "/a;b", "/static/a"])
def test_public_url_is_rejected_when_the_console_cannot_use_its_path(path: str) -> None:
    with pytest.raises(ValueError, match="must"):
        check_public_url(ORIGIN + path)

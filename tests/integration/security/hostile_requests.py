"""Sends hostile values in the path, query, form, headers and cookies of each route."""

import html
import random
import re
from collections.abc import Mapping
from pathlib import Path
from urllib.parse import quote_from_bytes, urlsplit

import httpx
from starlette.applications import Starlette
from starlette.routing import Mount, Route

HOSTILE = (
    *(b"", b"//[", b"http://[", b"//evil.example", b"/\\evil.example", b"/\t/evil.example"),
    *(
        b"\x00",
        b"a\r\nb: c",
        b"\xff\xfe",
        b"\xed\xa0\x80",
        "²٣🍵".encode(),
        b"%",
        b"'\"<{{",
        b"../..",
    ),
    *(b"-1", b"0", b"2147483648", b"9" * 16, b"9" * 19, b"9" * 5_000, b"1e999", b"nan", b"0.001"),
    *(b"0000-00-00", b"0001-01-01", b"9999-12-31", b"[" * 2_000, b"null", b"[]", b"{}", b'{"a":1}'),
)
_HEADERS = (
    *("accept", "authorization", "content-type", "if-modified-since", "if-none-match", "origin"),
    *("range", "referer", "wechatpay-signature", "wechatpay-timestamp", "x-forwarded-for"),
)
# The names of fields and parameters, in templates and in Python.
_NAME = re.compile(r'(?:name=|\.(?:get|getlist|text|number|count)\()"(\w+)"')
_FIELD = re.compile(r'name="(\w+)"[^>]*? value="([^"]*)"')
_FORM = "application/x-www-form-urlencoded"


def paths_of(app: Starlette, **parameters: str) -> list[str]:
    """The paths of all routes: with the given parameters, and with `{}` for a hostile one."""
    paths = [route.path for route in app.routes if isinstance(route, Route)]
    paths += [f"{route.path}/{{}}" for route in app.routes if isinstance(route, Mount)]
    valid = [re.sub(r"\{(\w+)\}", lambda name: parameters.get(name[1], "{}"), p) for p in paths]
    return sorted({*valid, *(re.sub(r"\{\w+\}", "{}", path) for path in paths)})


async def find_faults(
    client: httpx.AsyncClient, paths: list[str], source: Path, rounds: int
) -> dict[str, str]:
    """Return a request for each exception, status 500 and redirect to another site.

    Args:
        client: with the cookies of its user.
        paths: see `paths_of`. A path may have a query.
        source: the folder of the application, in which the names of its fields are searched.
        rounds: the number of GET and of POST requests for each path.
    """
    names, chance, faults = _names_in(source), random.Random(1), {}
    for path in paths:
        page = (await client.get(path)).text
        fields = [(name, html.unescape(text).encode()) for name, text in _FIELD.findall(page)]
        on_page = sorted(set(_NAME.findall(page)) & set(names)) or names
        for number in range(2 * rounds):
            value = chance.choice(HOSTILE)
            # Most values stay valid, so that a request passes the first checks.
            values = dict(chance.sample(fields, len(fields)))
            changed = {chance.choice(on_page): value}
            if chance.random() < 0.5:
                some = chance.sample(names, len(names) // chance.choice((1, 4, 16)))
                changed |= dict.fromkeys(some, value[:100])
            tokens = {name: values[name] for name in ("token", "form_token") if name in values}
            request = _request(
                client, path, values | changed | tokens, value, chance, is_post=number % 2 == 1
            )
            if fault := await _fault_of(client, request):
                faults[f"{request.method} {path}: {fault}"[:300]] = repr(value[:40])
    return faults


def _names_in(source: Path) -> list[str]:
    files = (file for file in source.rglob("*") if file.suffix in (".py", ".html"))
    return sorted({name for file in files for name in _NAME.findall(file.read_text())})


def _request(
    client: httpx.AsyncClient,
    path: str,
    values: Mapping[str, bytes],
    value: bytes,
    chance: random.Random,
    *,
    is_post: bool,
) -> httpx.Request:
    form = "&".join(f"{name}={quote_from_bytes(each)}" for name, each in values.items())
    path, _, query = path.replace("{}", quote_from_bytes(value, "")).partition("?")
    headers = httpx.Headers({"content-type": _FORM})
    line = re.sub(rb"[\x00\r\n]", b"", value).strip()
    if chance.random() < 0.3:
        headers = httpx.Headers([(chance.choice(_HEADERS).encode(), line)])
    elif chance.random() < 0.1:
        cookies = (b"%s=%s" % (name, line) for name in (b"session", b"theme", b"trypact-console"))
        return httpx.Request(
            "GET", client.base_url.join(path), headers={b"cookie": b";".join(cookies)}
        )
    url = f"{path}?{form}&{query}"
    if not is_post:
        return client.build_request("GET", url, headers=headers)
    content = value if chance.random() < 0.1 else form.encode()
    return client.build_request("POST", url, headers=headers, content=content)


async def _fault_of(client: httpx.AsyncClient, request: httpx.Request) -> str:
    cookies = httpx.Cookies(client.cookies)
    try:
        response = await client.send(request, follow_redirects=False)
    except Exception as error:
        return repr(error)
    finally:
        client.cookies = cookies
    target = re.sub(r"[\t\r\n]", "", response.headers.get("location", "")).replace("\\", "/")
    if target.startswith("//") or urlsplit(target).hostname not in (None, client.base_url.host):
        return f"redirects to {target}"
    return f"500 {response.text[-300:]}" if response.status_code == 500 else ""

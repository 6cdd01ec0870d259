"""Sends hostile values in the path, query, form, body, headers and cookies of each route."""

import html
import itertools
import random
import re
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote_from_bytes, urlencode, urlsplit

import httpx
from starlette.applications import Starlette
from starlette.routing import Mount, Route

HOSTILE = (
    *(b"", b"//[", b"http://[", b"//evil.example", b"/\\evil.example", b"/\t/evil.example"),
    *(b"\x00", b"a\r\nb: c", b"\xff\xfe", b"\xed\xa0\x80", "²٣🍵".encode(), b"%'\"<{{", b"../.."),
    *(b"-1", b"2147483648", b"9" * 16, b"9" * 19, b"9" * 5_000, b"1e999", b"9999-12-31"),
    *(b"[" * 2_000, b"[]", b'{"a":1}', b"application/openmetrics-text;version=x;escaping"),
)
# More than the requests for any path.
ALL = 10_000
_HEADERS = (
    *(b"accept", b"authorization", b"if-modified-since", b"if-none-match", b"origin", b"range"),
    *(b"referer", b"wechatpay-signature", b"wechatpay-timestamp", b"x-forwarded-for"),
)
_FORM = {b"content-type": b"application/x-www-form-urlencoded"}
_TOKENS = {"token", "form_token"}
# The names of fields and parameters, in templates and in Python.
_NAME = re.compile(r'(?:name=|\.(?:get|getlist|text|number|count)\()"(\w+)"')
_FIELD = re.compile(r'name="(\w+)"[^>]*? value="([^"]*)"')


def paths_of(app: Starlette, **parameters: str) -> list[str]:
    """The paths of all routes: with the given parameters, and with `{}` for a hostile one."""
    paths = [route.path for route in app.routes if isinstance(route, Route)]
    paths += [f"{route.path}/{{}}" for route in app.routes if isinstance(route, Mount)]
    valid = [re.sub(r"\{(\w+)\}", lambda name: parameters.get(name[1], "{}"), p) for p in paths]
    return sorted({*valid, *(re.sub(r"\{\w+\}", "{}", path) for path in paths)})


async def find_faults(
    client: httpx.AsyncClient, paths: list[str], source: Path, requests_max: int
) -> dict[str, str]:
    """Return the exceptions, statuses 500 and redirects to other sites, each with its value.

    Args:
        client: with the cookies of its user.
        paths: see `paths_of`. A path may have a query.
        source: the folder of the application, in which the names of its fields are searched.
        requests_max: for each path; they are chosen at random.
    """
    names, chance, faults = _names_in(source), random.Random(1), {}
    for path in paths:
        page = (await client.get(path)).text
        fields = [(name, html.unescape(text).encode()) for name, text in _FIELD.findall(page)]
        on_page = names & set(_NAME.findall(page))
        cases = [
            (value, *request)
            for value in HOSTILE
            # A page has several values for some names, such as one for each button.
            for request in _requests(
                path, value, dict(chance.sample(fields, len(fields))), names, on_page
            )
        ]
        for value, method, url, headers, body in chance.sample(
            cases, min(requests_max, len(cases))
        ):
            request = client.build_request(method, url, headers=headers, content=body)
            if fault := await _fault_of(client, request):
                faults[f"{method} {path}: {fault}"[:300]] = repr(value[:40])
    return faults


def _names_in(source: Path) -> set[str]:
    files = (file for file in source.rglob("*") if file.suffix in (".py", ".html"))
    return {name for file in files for name in _NAME.findall(file.read_text())} - _TOKENS


def _requests(
    path: str, value: bytes, valid: dict[str, bytes], names: set[str], on_page: set[str]
) -> Iterator[tuple[str, str, dict[bytes, bytes], bytes]]:
    """Yield the method, the URL, the headers and the body of each request with a value."""
    url = path.replace("{}", quote_from_bytes(value, ""))
    line = re.sub(rb"[\x00\r\n]", b"", value).strip()[:500]
    everywhere = dict.fromkeys(sorted(names), value[:100])
    bare, _, query = url.partition("?")
    yield "GET", f"{bare}?{urlencode(everywhere)}&{query}", {}, b""
    cookies = b";".join(
        b"%s=%s" % (name, line) for name in (b"session", b"theme", b"trypact-console")
    )
    yield "GET", url, dict.fromkeys(_HEADERS, line) | {b"cookie": cookies}, b""
    yield "POST", url, dict.fromkeys(_HEADERS, line) | _FORM, value
    # A form with one hostile field passes the checks of the other fields.
    for changed in itertools.chain([everywhere], ({name: value} for name in sorted(on_page))):
        yield "POST", url, _FORM, urlencode(valid | changed).encode()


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

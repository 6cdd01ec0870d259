"""`trypact conformance URL` finds the faults in a participant's check of signatures."""

import contextlib
import json
from collections.abc import AsyncIterator, Callable, Mapping

import pytest
import standardwebhooks
from aiohttp import test_utils, web
from trypact._concurrency.clock import now_us
from trypact._shared.protocol import signatures

from tests.support.cli import run
from tests.timeouts import LONG_S

SECRET = "whsec_c2VjcmV0IG9mIHRoZSBtYWlsIHNlcnZpY2U="
KEY = signatures.key_of(SECRET)
LONG_TIMEOUT = ("--request-timeout", f"{LONG_S}s")

Check = Callable[[dict[str, str], bytes], object]


def with_the_official_library(headers: dict[str, str], body: bytes) -> object:
    return standardwebhooks.Webhook(SECRET).verify(body, headers)


def only_if_present(headers: dict[str, str], body: bytes) -> None:
    if signatures.SIGNATURE in headers:
        signatures.verify([KEY], headers, body, now_us() / 1e6)


def without_the_time(headers: dict[str, str], body: bytes) -> None:
    signatures.verify([KEY], headers, body, int(headers[signatures.TIMESTAMP]))


def only_the_first(headers: dict[str, str], body: bytes) -> None:
    first = headers.get(signatures.SIGNATURE, "").partition(" ")[0]
    signatures.verify([KEY], headers | {signatures.SIGNATURE: first}, body, now_us() / 1e6)


def without_a_call_key(headers: dict[str, str], body: bytes) -> None:
    """An instance that has not registered cannot tell another key from its own."""
    try:
        signatures.verify([KEY], headers, body, now_us() / 1e6)
    except signatures.InvalidSignature:
        if signatures.SIGNATURE not in headers:
            raise
        raise web.HTTPServiceUnavailable from None


@contextlib.asynccontextmanager
async def mail_service(check: Check) -> AsyncIterator[str]:
    async def deliver(request: web.Request) -> web.Response:
        headers: Mapping[str, str] = request.headers
        try:
            check({name.lower(): value for name, value in headers.items()}, await request.read())
        except signatures.InvalidSignature, standardwebhooks.WebhookVerificationError:
            return web.Response(status=401)
        if (await request.json())["operation"] != "deliver":
            return web.json_response({"error": "no_handler"}, status=500)
        return web.json_response({"ok": None})

    application = web.Application()
    application.router.add_post("/trypact", deliver)
    async with test_utils.TestServer(application) as server:
        yield str(server.make_url("/trypact"))


@pytest.mark.parametrize(
    ("check", "failing"),
    [
        (with_the_official_library, []),
        (without_a_call_key, []),
        (lambda *_: None, ["unsigned-call", "wrong-signature", "replayed-call"]),
        (only_if_present, ["unsigned-call"]),
        (without_the_time, ["replayed-call"]),
        (only_the_first, ["two-signatures"]),
    ],
)
async def test_conformance_finds_a_faulty_signature_check(check: Check, failing: list[str]) -> None:
    async with mail_service(check) as url:
        options = ("--kind", "message", "--waive", "probe", "--waive", "restart", "-o", "json")
        result = await run("conformance", url, "mail.send", *options, *LONG_TIMEOUT, secret=SECRET)

    rows = json.loads(result.out)
    assert [row["case"] for row in rows if row["status"] == "failed"] == failing
    assert result.code == bool(failing)
    assert {row["status"] for row in rows if row["case"].startswith(("inspect", "skip"))} == {
        "not applicable"
    }


async def test_conformance_table_fits_80_columns() -> None:
    async with mail_service(with_the_official_library) as url:
        arguments = ("conformance", url, "mail.send", "--kind", "message")
        result = await run(*arguments, *LONG_TIMEOUT, secret=SECRET, columns="80")

    assert "wrong-signature" in result.out.split()
    assert max(map(len, result.out.splitlines())) <= 80


@pytest.mark.parametrize(
    ("secret", "arguments", "error"),
    [
        ("", ["http://127.0.0.1:1"], "set TRYPACT_SIGNING_SECRET"),
        ("whsec_%", ["http://127.0.0.1:1"], "no base64 text"),
        (SECRET, ["http://127.0.0.1:99999"], "valid host or port"),
        (SECRET, ["http://ada:hunter2@127.0.0.1:1"], "must not contain a password"),
        (SECRET, ["http://127.0.0.1:1", "--payload", "text"], "is not valid JSON"),
    ],
)
async def test_conformance_rejects_invalid_arguments_for_a_url(
    secret: str, arguments: list[str], error: str
) -> None:
    result = await run("conformance", *arguments, "mail.send", secret=secret)

    assert (result.code, error in result.error) == (2, True)

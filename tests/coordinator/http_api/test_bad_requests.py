"""Invalid and hostile requests get a clear response, and decide nothing."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator

import httpx
import pytest
from trypact._shared.protocol import limits

from tests.support.harness import Harness
from tests.support.http_api import JSON, ORDER, RESERVE, connect, head, problem
from tests.support.servers.nginx import nginx

pytestmark = pytest.mark.long

BODY = json.dumps(ORDER).encode()
CHUNKED = "transfer-encoding: chunked"


def order(**fields: object) -> bytes:
    return json.dumps({"name": "order", "branches": [{**RESERVE, **fields}]}).encode()


def with_payload(payload: bytes) -> bytes:
    return order(payload="P").replace(b'"P"', payload)


# A body -> a part of the error.
INVALID = {
    b"": "name is required",
    BODY[:-1]: "body is not valid JSON: Expecting ',' delimiter: line 1",
    BODY + BODY: "body is not valid JSON",
    b"[]": "body must be an object, got an array",
    b'{"name": "\xff"}': "body is not valid UTF-8 at byte 10",
    BODY.decode().encode("utf-16"): "body is not valid UTF-8",
    b'{"name": "a", "name": "b"}': "body has the key 'name' twice",
    b'{"name": "a\\u0000"}': "name must not contain NUL",
    b'{"name": "a", "labels": {"\\ud800": 1}}': "labels must not contain NUL or an unpaired",
    b'{"name": "a", "\\ud800": 1}': "\\ud800 is not a known field",
    b'{"name": "a", "metadata": {"k": 1}}': "metadata[k] must be a string, got an integer",
    b'{"name": "a", "timeout_ms": 1.5}': "timeout_ms must be an integer, got a number with a",
    b'{"name": "a", "timeout_ms": 9223372036854775808}': "timeout_ms must fit into 64 bits",
    b'{"name": "a", "branches": null}': "branches must be an array, got null",
    b'{"name": "a", "branches": []}': "branches must have 1 to 256 items, got 0",
    order(paylod=1): (
        "branches[0].paylod is not a known field; the fields are id, action, topic, payload"
    ),
    order(kind="TCC"): "branches[0].kind must be one of tcc, saga, message, notice, got 'TCC'",
    order(attempts_max=2**31): "branches[0].attempts_max must fit into 32 bits",
    order(action="stock.take"): "stock",
    order(payload="x" * limits.PAYLOAD_BYTES_MAX): (
        "branches[0].payload must be at most 262144 bytes, got 262146"
    ),
    with_payload(b'[{"a": 1, "\\u0061": 2}]'): "body has the key 'a' twice",
    with_payload(b'"\\ud800"'): "branches[0].payload must not contain an unpaired",
    with_payload(b'{"\\ud800": 1, "a": 1}'): "branches[0].payload must not contain an unpaired",
    with_payload(b"NaN"): "body contains NaN",
    with_payload(b"1" * 5000): "body has a number with too many digits",
    with_payload(b"1e" + b"9" * 30): "body has a number with too many digits",
    with_payload(b"[" * 66 + b"]" * 66): "branches[0].payload is nested too deeply",
    with_payload(b"[" * 50_000 + b"]" * 50_000): "is nested too deeply",
}


@pytest.fixture(params=["direct", pytest.param("nginx", marks=pytest.mark.nginx)])
async def client(
    request: pytest.FixtureRequest, http: httpx.AsyncClient
) -> AsyncIterator[httpx.AsyncClient]:
    """A client of the coordinator, or of an nginx in front of it."""
    with contextlib.ExitStack() as stack:
        if request.param == "nginx":
            target = f"proxy_pass http://127.0.0.1:{http.base_url.port};"
            url = stack.enter_context(nginx(f"client_max_body_size 0; location / {{ {target} }}"))
            http.base_url = httpx.URL(f"{url}/v1/transactions/")
        yield http


async def test_invalid_request_names_its_fault(harness: Harness, client: httpx.AsyncClient) -> None:
    for body, expected in INVALID.items():
        response = await client.put("t", content=body, headers=JSON)
        assert problem(response)[0] == 400, body[:80]
        assert expected in response.json()["detail"]

    form = await client.put("t", data={"name": "order"})
    assert problem(form) == (415, "INVALID_ARGUMENT")
    assert "-H 'Content-Type: application/json'" in form.json()["detail"]
    assert problem(await client.put("t", content=BODY))[0] == 415
    zipped = await client.put("t", content=BODY, headers={**JSON, "content-encoding": "gzip"})
    assert problem(zipped)[0] == 415
    too_large = BODY.ljust(limits.HTTP_BODY_BYTES_MAX + 1)
    assert problem(await client.put("t", content=too_large, headers=JSON)) == (
        413,
        "LIMIT_EXCEEDED",
    )
    for path in ("t?until=never", "t?x", "t/branches/b?until=begun", "a%20b", "%FF", "x" * 129, ""):
        assert problem(await client.put(path, json=ORDER))[0] == 400, path
    for path in ("t/", "t/x", "t/branches", "t/branches/a/b", "t/commit/x", "../other/t"):
        assert problem(await client.put(path, json=ORDER))[0] == 404, path
    assert (await client.head("t")).status_code == 405
    deleted = await client.delete("t")
    assert (problem(deleted)[0], deleted.headers["allow"]) == (405, "PUT, GET")
    assert problem(await client.get("t")) == (404, "UNKNOWN_TRANSACTION")
    assert harness.coordinator.stats.batch_records.count == 0

    largest = await client.put("a%2Fb%25", content=too_large[:-1], headers=JSON)
    assert (largest.json()["xid"], largest.json()["state"]) == ("a/b%", "confirmed")


@pytest.mark.parametrize(
    ("start", "repeated", "status"),
    [
        (head(CHUNKED), b"10000\r\n" + b" " * 0x10000 + b"\r\n", 413),
        (head("content-length: 99999999999"), b" " * 0x10000, 413),
        (head()[:-2] + b"x: ", b"x" * 4096, 431),
        (head()[:-2], b"x: y\r\n" * 512, 431),
        (b"PUT /v1/transactions/", b"x" * 4096, 431),
        (head(CHUNKED) + b"0\r\n", b"x: y\r\n" * 512, 431),
    ],
    ids=["chunks", "body", "header", "headers", "path", "trailers"],
)
async def test_endless_request_is_rejected_and_closed(
    http: httpx.AsyncClient, start: bytes, repeated: bytes, status: int
) -> None:
    async with connect(http) as connection:
        connection.send(start)
        sent = 0
        while not connection.closed.is_set():
            await connection.send_and_wait(repeated)
            sent += len(repeated)
            assert sent < 16 * limits.HTTP_BODY_BYTES_MAX

        assert connection.statuses() == [status]
    assert (await http.get("t")).status_code == 404


async def test_headers_are_limited_exactly(http: httpx.AsyncClient) -> None:
    for room, status in ((-200, 404), (1, 431)):
        headers = {"x": "x" * (limits.HTTP_HEAD_BYTES_MAX + room)}
        assert problem(await http.get("t", headers=headers))[0] == status


async def test_slow_or_malformed_request_is_rejected_and_closed(
    http: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "HTTP_SEND_MS_MAX", 50)
    for sent, status in {
        head()[:-2]: 408,
        head(f"content-length: {len(BODY) + 1}") + BODY: 408,
        head(CHUNKED) + b"%x\r\n%s\r\n" % (len(BODY), BODY): 408,
        head(CHUNKED) + b"%x\r\n%s\r\nzz\r\n" % (len(BODY), BODY): 400,
        head(CHUNKED, f"content-length: {len(BODY)}") + BODY: 400,
        b"\x16\x03\x01\x02\x00": 400,
        b"CONNECT example:443 HTTP/1.1\r\n\r\n": 400,
    }.items():
        async with connect(http) as connection:
            connection.send(sent)
            await connection.closed.wait()
        assert connection.statuses() == [status], sent
        assert b"application/problem+json" in connection.received
    monkeypatch.undo()
    assert (await http.get("t")).status_code == 404


async def test_body_is_read_when_the_client_offers_http2(http: httpx.AsyncClient) -> None:
    """As java.net.http.HttpClient does by default."""
    offer = {"connection": "Upgrade, HTTP2-Settings", "upgrade": "h2c", "http2-settings": "AA"}

    async def chunks() -> AsyncIterator[bytes]:
        yield BODY

    for xid, content in (("1", BODY), ("2", chunks())):
        response = await http.put(xid, content=content, headers=JSON | offer)
        assert response.json()["state"] == "confirmed"
    assert (await http.get("1", headers=offer)).status_code == 200


async def test_pipelined_requests_are_limited(http: httpx.AsyncClient) -> None:
    get = b"GET /v1/transactions/t HTTP/1.1\r\n\r\n"
    async with connect(http) as few, connect(http) as many:
        few.send(get * 3 + get.replace(b"\r\n", b"\r\nconnection: close\r\n", 1))
        many.send(get * 1000)
        await asyncio.gather(few.closed.wait(), many.closed.wait())
    assert few.statuses() == [404] * 4
    assert len(many.statuses()) < 1000

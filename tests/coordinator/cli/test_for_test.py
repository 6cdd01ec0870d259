"""`trypact dev --for-test` and `/testing/advance`, as a library's test package uses them."""

import asyncio
import contextlib
from collections import Counter
from datetime import UTC, datetime

import httpx
import pytest
import pytest_asyncio
from aiohttp import web
from trypact_coordinator.journal.wall_clock import wall_clock_us

from tests.support.cli import run_process, start
from tests.support.http_participant import Service, deployed
from tests.support.waiting import SECONDS_MAX

pytestmark = [pytest.mark.processes, pytest.mark.asyncio(loop_scope="module")]

MINUTE_MS = 60_000
DAY_MS = 24 * 60 * MINUTE_MS
HOLD = {"action": "shop.hold"}
SEAT = {"action": "shop.seat"}
PAY = {"action": "shop.pay"}
ACTIONS = [
    *({"verb": verb, "kinds": ["tcc"]} for verb in ("hold", "seat", "pay", "credit")),
    {"verb": "remind", "kinds": ["message"]},
    {"verb": "book", "kinds": ["tcc", "message"], "rate_limit": {"name": "api", "per_second": 0.1}},
]


class Shop:
    """A participant whose payments are pending until their xid is in `paid`, and a client."""

    def __init__(self, http: httpx.AsyncClient) -> None:
        self.http = http
        self.paid: set[str] = set()
        # The number of calls for each xid, verb and operation.
        self.calls: Counter[tuple[str, str, str]] = Counter()

    async def respond(self, request: web.Request) -> web.Response:
        call = await request.json()
        if "xid" not in call:
            return web.json_response({"error": "no_handler"}, status=500)
        xid, verb, operation = call["xid"], call["action"].partition(".")[2], call["operation"]
        self.calls[xid, verb, operation] += 1
        match verb, operation:
            case "pay", "try" if xid not in self.paid:
                return web.json_response({"pending": True, "result": "page"}, status=202)
            case "credit", "try":
                return web.Response(status=503, headers={"retry-after": "60"})
            case "seat", "try":
                expires_at = datetime.fromtimestamp(wall_clock_us() / 1e6 + 600, UTC)
                return web.json_response({"ok": None, "expires_at": expires_at.isoformat()})
        return web.json_response({"ok": None})

    async def order(self, xid, minutes, *branches, until="begun"):
        body = {"name": "order", "timeout_ms": minutes * MINUTE_MS, "branches": branches}
        placed = await self.http.put(f"/v1/transactions/{xid}?until={until}", json=body)
        assert placed.is_success, placed.text

    async def post(self, xid, path, **body):
        return await self.http.post(f"/v1/transactions/{xid}/{path}", json=body)

    async def advance(self, ms):
        assert (await self.http.post(f"/testing/advance?ms={ms}")).status_code == 204

    async def get(self, xid):
        return (await self.http.get(f"/v1/transactions/{xid}")).json()

    async def state(self, xid):
        return (await self.get(xid))["state"]


@contextlib.asynccontextmanager
async def for_test(*flags, **options):
    """Yield the process and its URL."""
    process = await start("dev", "--for-test", *flags, **options)
    log = asyncio.create_task(process.stderr.read())
    try:
        url = (await process.stdout.readline()).decode().strip()
        assert url, await log
        yield process, url
    finally:
        process.stdin.close()
        await process.wait()
        await log


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shop():
    async with (
        for_test("--heartbeat-timeout", "1h") as (_, url),
        Service() as service,
        httpx.AsyncClient(base_url=url, trust_env=False, timeout=SECONDS_MAX) as http,
    ):
        shop = Shop(http)
        service.gateway = shop.respond
        instance = {"url": service.url, "actions": ACTIONS}
        registered = await http.put("/v1/participants/shop/instances/1-a?revision=1", json=instance)
        registered.raise_for_status()
        yield shop


async def test_advance_expires_an_unpaid_order_only_at_its_deadline(shop):
    await shop.order("unpaid", 30, HOLD, PAY)

    await shop.advance(29 * MINUTE_MS)
    assert await shop.state("unpaid") == "trying"
    await shop.advance(MINUTE_MS)

    order = await shop.get("unpaid")
    assert order["state"] == "cancelled"
    assert "deadline passed" in order["reason"]
    assert shop.calls["unpaid", "hold", "cancel"] == 1


async def test_advance_applies_the_retention_from_the_close_of_each_order(shop):
    await shop.order("older", 30, HOLD, until="settled")
    await shop.advance(6 * DAY_MS)
    await shop.order("newer", 30, HOLD, until="settled")

    async def kept():
        orders = [await shop.get(xid) for xid in ("older", "newer")]
        return [(order.get("decision"), len(order.get("branches", ()))) for order in orders]

    await shop.advance(DAY_MS - MINUTE_MS)
    assert await kept() == [("confirm", 1), ("confirm", 1)]
    await shop.advance(2 * MINUTE_MS)
    assert await kept() == [("confirm", 0), ("confirm", 1)]
    await shop.advance(90 * DAY_MS)
    assert await kept() == [(None, 0), ("confirm", 0)]


async def test_advance_polls_a_paid_order_whose_webhook_is_lost(shop):
    await shop.order("lost", 30, HOLD, PAY, until="pending")
    shop.paid.add("lost")

    await shop.advance(31 * MINUTE_MS)

    assert await shop.state("lost") == "confirmed"


async def test_advance_runs_each_retry(shop):
    await shop.order("retries", 20, {"action": "shop.credit"})

    await shop.advance(31 * MINUTE_MS)

    assert await shop.state("retries") == "cancelled"
    assert shop.calls["retries", "credit", "try"] == 20


async def test_advance_delivers_a_delayed_message_when_it_is_due(shop):
    reminder = {"action": "shop.remind", "kind": "message", "delay_ms": 45 * MINUTE_MS}
    await shop.order("reminded", 1, HOLD, reminder)

    await shop.advance(31 * MINUTE_MS)
    assert shop.calls["reminded", "remind", "deliver"] == 0
    await shop.advance(14 * MINUTE_MS)

    assert shop.calls["reminded", "remind", "deliver"] == 1


async def test_advance_does_not_expire_the_reservations_of_later_orders(shop):
    await shop.advance(DAY_MS)

    await shop.order("later", 1, SEAT, HOLD | {"after": ["seat"]}, until="settled")

    assert await shop.state("later") == "confirmed"


async def test_advance_by_zero_runs_the_calls_that_wait_for_a_rate_limit(shop):
    book = {"action": "shop.book"}
    await shop.order("limited", 30, book, book | {"id": "mail", "kind": "message"})

    await shop.advance(0)

    assert [shop.calls["limited", "book", each] for each in ("try", "confirm", "deliver")] == [
        1
    ] * 3


async def test_advance_by_zero_waits_for_the_cancels_of_a_withdrawn_order(shop):
    await shop.order("withdrawn", 30, HOLD, PAY, until="pending")
    await shop.post("withdrawn", "rollback?until=decided")

    await shop.advance(0)

    assert await shop.state("withdrawn") == "cancelled"


async def test_advance_by_zero_runs_the_call_of_each_wake(shop):
    await shop.order("woken", 30, HOLD, PAY, until="pending")
    for _ in range(2):
        await shop.post("woken", "branches/pay/wake")
        await shop.advance(0)
    assert shop.calls["woken", "pay", "try"] >= 3

    shop.paid.add("woken")
    await shop.post("woken", "branches/pay/wake")
    await shop.advance(0)

    assert await shop.state("woken") == "confirmed"


async def test_advance_ages_the_expiry_of_a_reservation(shop):
    await shop.order("seated", 5, SEAT, PAY, until="pending")
    await shop.advance(4 * MINUTE_MS)

    beyond = await shop.post("seated", "extend", timeout_ms=12 * MINUTE_MS)
    within = await shop.post("seated", "extend", timeout_ms=9 * MINUTE_MS)

    assert (beyond.json()["code"], within.status_code) == ("NOT_EXTENDABLE", 200)
    await shop.advance(5 * MINUTE_MS)
    assert await shop.state("seated") == "cancelled"


async def test_advance_keeps_the_last_poll_of_an_extended_order(shop):
    await shop.order("extended", 30, HOLD, PAY, until="pending")
    await shop.advance(20 * MINUTE_MS)
    await shop.post("extended", "extend", timeout_ms=14 * DAY_MS)

    await shop.advance(14 * DAY_MS - 25 * MINUTE_MS)
    await shop.order("extended", 30, HOLD, PAY, until="pending")
    assert await shop.state("extended") == "trying"
    shop.paid.add("extended")
    await shop.advance(10 * MINUTE_MS)

    assert await shop.state("extended") == "confirmed"


@pytest.mark.parametrize("ms", ["", "-1", "1.5", "\u0661", "9" * 11, "9" * 5000], ids=len)
async def test_advance_rejects_an_invalid_duration(shop, ms):
    rejected = await shop.http.post("/testing/advance", params={"ms": ms})

    assert rejected.status_code == 400
    assert "from 0 to 3 years" in rejected.text


async def test_advance_rejects_a_web_page(shop):
    rejected = await shop.http.post("/testing/advance?ms=1", headers={"origin": "http://127.0.0.1"})

    assert rejected.status_code == 403


async def test_ordinary_coordinator_does_not_advance(tmp_path):
    async with (
        deployed(tmp_path, http_listen="127.0.0.1:0") as site,
        httpx.AsyncClient(trust_env=False, verify=False) as http,
    ):
        assert (await http.post(f"{site.server.http_url}/testing/advance?ms=1")).status_code == 404


async def test_coordinator_ignores_variables_and_ends_with_its_stdin(tmp_path):
    variables = {"TRYPACT_JOURNAL": "sqlite:///real.db", "TRYPACT_CA": "missing.pem"}

    async with for_test(cwd=tmp_path, variables=variables) as (process, url):
        assert url.startswith("http://127.0.0.1:")

    assert (process.returncode, await process.stdout.read()) == (0, b"")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.one_case
@pytest.mark.parametrize(
    ("flags", "problem"),
    [
        ("--journal sqlite:///real.db", "journal must be memory:"),
        ("--insecure --listen 0.0.0.0:0", "listen must be a loopback address"),
        ("--insecure --http-listen 0.0.0.0:0", "http-listen must be a loopback address"),
    ],
)
async def test_coordinator_rejects_the_settings_of_a_real_one(tmp_path, flags, problem):
    ended = await run_process("dev", "--for-test", *flags.split(), cwd=tmp_path)

    assert problem in ended.error
    assert list(tmp_path.iterdir()) == []

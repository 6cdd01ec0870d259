"""The examples' stand-in provider is as strict as a real one, so a wrong shop fails with it."""

import runpy
from collections.abc import AsyncIterator

import httpx
import pytest

from tests.support.repository import ROOT

pytestmark = pytest.mark.long

ORDER = {"cents": 1200, "metadata": {"xid": "order-1"}}
KEY = {"Idempotency-Key": "order-1/pay"}


@pytest.fixture
async def provider() -> AsyncIterator[httpx.AsyncClient]:
    names = runpy.run_path(str(ROOT / "examples/payment/provider.py"))
    app = names["app"]
    # The shop acknowledges each webhook.
    names["notify"].__globals__["shop"] = httpx.AsyncClient(
        transport=httpx.MockTransport(lambda _: httpx.Response(204)), base_url="http://shop"
    )
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://pay") as http:
        yield http


async def create(provider: httpx.AsyncClient) -> dict[str, str]:
    return (await provider.post("/payments", json=ORDER, headers=KEY)).raise_for_status().json()


async def test_provider_rejects_a_key_for_another_endpoint_or_body(
    provider: httpx.AsyncClient,
) -> None:
    payment = await create(provider)
    await provider.post(payment["url"], params={"card": "lost"})

    refund = await provider.post(f"/payments/{payment['id']}/refund", headers=KEY)
    cheaper = await provider.post("/payments", json=ORDER | {"cents": 1}, headers=KEY)

    assert (refund.status_code, cheaper.status_code) == (400, 400)
    assert (await provider.get(f"/payments/{payment['id']}")).json()["status"] == "paid"


async def test_provider_replays_the_first_response_until_its_key_expires(
    provider: httpx.AsyncClient,
) -> None:
    payment = await create(provider)
    await provider.post(payment["url"], params={"card": "lost"})
    assert await create(provider) == payment

    await provider.post("/clock?hours=25")

    assert (await create(provider))["id"] != payment["id"]


async def test_provider_ignores_the_order_of_parameters(provider: httpx.AsyncClient) -> None:
    """The order of Java's `Map.of` changes with each start of the shop."""
    payment = await create(provider)

    again = await provider.post("/payments", json=dict(reversed(ORDER.items())), headers=KEY)

    assert again.json() == payment


async def test_provider_replays_an_error(provider: httpx.AsyncClient) -> None:
    payment = await create(provider)
    refund, key = f"/payments/{payment['id']}/refund", {"Idempotency-Key": "refund"}
    unpaid = await provider.post(refund, headers=key)
    await provider.post(payment["url"], params={"card": "lost"})

    paid = await provider.post(refund, headers=key)

    assert (unpaid.status_code, paid.status_code) == (400, 400)


async def test_provider_rejects_closing_or_charging_an_expired_page(
    provider: httpx.AsyncClient,
) -> None:
    path = f"/payments/{(await create(provider))['id']}"
    await provider.post("/clock?hours=25")

    closing = await provider.post(f"{path}/close")
    charge = await provider.post(f"{path}/charge", json={"card": "lost"})

    assert (closing.status_code, charge.status_code) == (400, 400)
    assert (await provider.get(path)).json()["status"] == "closed"


async def test_provider_replays_a_500_for_its_key_only(provider: httpx.AsyncClient) -> None:
    await provider.post("/error?xid=order-1")

    responses = [await provider.post("/payments", json=ORDER, headers=KEY) for _ in range(2)]
    other = await provider.post("/payments", json=ORDER, headers={"Idempotency-Key": "other"})

    seen = [(each.status_code, each.headers.get("Idempotent-Replayed")) for each in responses]
    assert (seen, other.status_code) == ([(500, None), (500, "true")], 200)


async def test_provider_rejects_an_amount_below_its_minimum(provider: httpx.AsyncClient) -> None:
    responses = [await provider.post("/payments", json=ORDER | {"cents": n}) for n in (49, 50)]

    assert [each.status_code for each in responses] == [400, 200]


async def test_provider_cannot_close_a_debit(provider: httpx.AsyncClient) -> None:
    payment = await create(provider)
    await provider.post(payment["url"], params={"card": "debit"})

    assert (await provider.post(f"/payments/{payment['id']}/close")).status_code == 400


async def test_provider_replays_a_refund_that_has_failed(provider: httpx.AsyncClient) -> None:
    payment = await create(provider)
    path, key = f"/payments/{payment['id']}", {"Idempotency-Key": "refund"}
    await provider.post(payment["url"], params={"card": "lost"})
    await provider.post(f"{path}/refund", headers=key)
    await provider.post(f"/bank/{payment['id']}?fails=true")

    replayed = (await provider.post(f"{path}/refund", headers=key)).json()
    current = (await provider.get(path)).json()

    assert (replayed["status"], current["status"], current["refunds"]) == ("refunded", "paid", 1)

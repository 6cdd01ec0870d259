"""Each test gets empty tables, a coordinator of its own, and the provider without a network."""

import os

# The tests delete all rows, so they must not run on the database of a shop.
os.environ["DATABASE_URL"] = os.environ["TEST_DATABASE_URL"]

import books
import httpx
import limits
import payments
import provider
import pytest
import service
from harness import Network, Shop


@pytest.fixture
def network(monkeypatch):
    for kept in (provider.payments, provider.refunds, provider.responses, provider.webhooks):
        kept.clear()
    network = Network()
    transport = httpx.MockTransport(network.carry)
    client = httpx.Client(base_url="http://provider", transport=transport)
    monkeypatch.setattr(payments, "provider", client)
    return network


@pytest.fixture
def shop(trypact_env, network):
    """Open the shop, whose rows must agree with the provider's money at the end of the test."""
    with trypact_env(service.shop) as env:
        shop = Shop(env)
        shop.sql("TRUNCATE orders, purchases, subscriptions, trypact_fence CASCADE")
        for item, free in books.STOCK.items():
            shop.sql("UPDATE stock SET free = :free WHERE item = :item", item=item, free=free)
        yield shop
        shop.advance(minutes=2)
        assert books.differences(shop.sql, shop.payments(), limits.PIECES_PER_BUYER) == []

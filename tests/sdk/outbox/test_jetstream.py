"""The publisher and the subscription of NATS, when a server reports an error or is down."""

import asyncio
import contextlib

import nats
import pytest
from nats.errors import Error as NatsError
from trypact.outbox import (
    Delivered,
    Failed,
    JetStreamPublisher,
    JetStreamSubscription,
    Message,
    Unknown,
    connect_nats,
)

from tests.support.servers.nats import NatsServer
from tests.support.servers.process import free_port
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.nats
TOPIC = "order.paid"
LOGIN = {"user": "shop", "password": "first"}
QUICKLY = {"reconnect_time_wait": 0.05}


def password(text):
    return f"authorization {{ users: [{{user: shop, password: {text}}}] }}"


@pytest.fixture
def server():
    """A server that ends its connections with an error when their password changes."""
    server = NatsServer(configuration=password("first"))
    yield server
    server.remove()


async def delivered(publisher, message):
    while await publisher.publish([message]) != [Delivered()]:
        pass


async def test_client_reconnects_after_an_error_of_the_server(server):
    has_failed = asyncio.Event()

    async def on_error(error):
        has_failed.set()

    async with (
        asyncio.timeout(SECONDS_MAX),
        await connect_nats(server.url, error_cb=on_error, **LOGIN, **QUICKLY) as client,
    ):
        await client.jetstream().add_stream(name="orders", subjects=[TOPIC])
        server.configure(password("second"))
        await has_failed.wait()
        server.configure(password("first"))
        await delivered(JetStreamPublisher(client.jetstream()), Message(TOPIC, 17))
        delivery = await anext(aiter(JetStreamSubscription(client, TOPIC, "mail")))
    assert delivery.message.read() == 17


async def test_subscription_ends_quietly_when_you_close_a_client_that_had_an_error(server):
    errors = asyncio.Queue()
    async with asyncio.timeout(SECONDS_MAX):
        client = await connect_nats(server.url, error_cb=errors.put, **LOGIN, **QUICKLY)
        await client.jetstream().add_stream(name="orders", subjects=[TOPIC])
        server.configure(password("second"))
        while not isinstance(client.last_error, NatsError):
            await errors.get()
        server.configure(password("first"))
        await delivered(JetStreamPublisher(client.jetstream()), Message(TOPIC, 17))
        async for _ in JetStreamSubscription(client, TOPIC, "mail"):
            await client.close()


async def test_subscription_raises_if_another_client_has_closed_itself(server):
    async with asyncio.timeout(SECONDS_MAX), await nats.connect(server.url, **LOGIN) as client:
        await client.jetstream().add_stream(name="orders", subjects=[TOPIC])
        await delivered(JetStreamPublisher(client.jetstream()), Message(TOPIC, 17))
        deliveries = aiter(JetStreamSubscription(client, TOPIC, "mail"))
        await anext(deliveries)
        server.configure(password("second"))
        with pytest.raises(ConnectionError, match="closed after nats: authorization failed"):
            await anext(deliveries)


@pytest.fixture
def cluster():
    routes = {name: f"nats://127.0.0.1:{free_port()}" for name in "abc"}
    shared = ("--cluster_name", "test", "--routes", ",".join(routes.values()))
    servers = {name: NatsServer("-n", name, "--cluster", routes[name], *shared) for name in routes}
    yield servers
    for server in servers.values():
        server.remove()


@pytest.mark.soak
async def test_stream_whose_server_is_down_is_not_taken_for_missing(cluster):
    urls = [server.url for server in cluster.values()]
    async with asyncio.timeout(SECONDS_MAX), await connect_nats(urls, **QUICKLY) as client:
        stream, publisher = None, JetStreamPublisher(client.jetstream())
        while stream is None:
            # Creating the stream fails until the servers have elected a leader.
            with contextlib.suppress(NatsError):
                stream = await client.jetstream().add_stream(name="orders", subjects=[TOPIC])
        await delivered(publisher, Message(TOPIC, 1))

        cluster[stream.cluster.leader].kill()
        results = []
        while Unknown("the stream 'orders' is unavailable") not in results:
            results += await publisher.publish([Message(TOPIC, 2)])
        assert {type(result) for result in results} == {Unknown}
        (misspelt,) = await publisher.publish([Message("order.payed", 3)])
    assert isinstance(misspelt, Failed)

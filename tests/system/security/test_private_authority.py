"""Each TLS client that Python's `ssl` verifies accepts an authority from `openssl req -x509`."""

import asyncio
import ssl
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial

import pytest
import redis
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from sqlalchemy import event
from sqlalchemy.ext.asyncio import create_async_engine
from trypact import outbox
from trypact._drivers.sqlalchemy.driver_differences import engine_driver
from trypact._shared.protocol.certificate import ClientTls
from trypact.fence import RedisFence
from trypact.v1.participant_pb2 import BranchCall
from trypact.v1.transaction_pb2 import BRANCH_KIND_TCC
from trypact_coordinator.cli.certificates import write_certificates
from trypact_coordinator.core.transaction import Operation
from trypact_coordinator.journal.mysql.url import parse_url
from trypact_coordinator.server.monitoring.webhook import Webhook
from trypact_coordinator.testing.conformance.http_target import HttpTarget
from trypact_shop.runtime.persistence.redis_storage import async_client
from trypact_shop.runtime.web.http_client import http_client

from tests.support.waiting import SECONDS_MAX

HOST = "127.0.0.1"


def write_ordinary_certificates(folder, host):
    """Write `ca.pem`, which has no keyUsage, and a server's certificate that it has signed."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=shop authority")
    validity = datetime(2020, 1, 1, tzinfo=UTC), datetime(2120, 1, 1, tzinfo=UTC)
    authority = (
        x509.CertificateBuilder(name, name, key.public_key(), 1, *validity)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem, plain = serialization.Encoding.PEM, serialization.NoEncryption()
    folder.mkdir()
    (folder / "ca.pem").write_bytes(authority.public_bytes(pem))
    (folder / "ca.key").write_bytes(
        key.private_bytes(pem, serialization.PrivateFormat.PKCS8, plain)
    )
    write_certificates(folder, (host,))
    return folder


async def open_with(context, port):
    _, writer = await asyncio.open_connection(HOST, port, ssl=context)
    writer.close()


async def participant(port, ca):
    await open_with(ClientTls(ca).http_context(print), port)


async def mysql_journal(port, ca):
    await open_with(parse_url(f"mysql://shop@{HOST}/journal?ssl_ca={ca}").arguments["ssl"], port)


async def open_with_engine(port, url, **options):
    engine = create_async_engine(url, connect_args=options)
    engine_driver(engine.driver, True).prepare_engine(engine.sync_engine)
    contexts = []

    @event.listens_for(engine.sync_engine, "do_connect")
    def take_context(dialect, record, arguments, options):
        contexts.append(options["ssl"])
        raise InterruptedError

    with suppress(InterruptedError):
        await engine.connect()
    await open_with(contexts[0], port)


async def asyncmy_engine(port, ca):
    await open_with_engine(port, f"mysql+asyncmy://shop@{HOST}:{port}/shop?ssl_ca={ca}")


async def asyncpg_engine(port, ca):
    await open_with_engine(port, f"postgresql+asyncpg://shop@{HOST}:{port}/shop", ssl=True)


async def webhook(port, ca):
    await Webhook(f"https://{HOST}:{port}/").send("1", 1, {})


async def conformance(port, ca):
    target = HttpTarget(f"https://{HOST}:{port}/", b"key")
    try:
        await target.call(Operation.TRY, BranchCall(action="stock.reserve", kind=BRANCH_KIND_TCC))
    finally:
        await target.close()


async def nats(port, ca):
    await outbox.connect_nats(f"tls://{HOST}:{port}", tls_handshake_first=True)


async def nats_with_own_context(port, ca):
    tls = partial(ssl.create_default_context, cafile=ca)
    await outbox.connect_nats(f"tls://{HOST}:{port}", tls=tls, tls_handshake_first=True)


async def rabbitmq(port, ca):
    await outbox.connect_rabbitmq(f"amqps://{HOST}:{port}/?cafile={ca}")


async def redis_publisher(port, ca):
    async with redis.asyncio.Redis.from_url(f"rediss://{HOST}:{port}?ssl_ca_certs={ca}") as client:
        await outbox.RedisPublisher(client).publish([outbox.Message("order.paid", {})])


async def redis_cluster(port, ca):
    client = redis.asyncio.RedisCluster(HOST, port, ssl=True, ssl_ca_certs=ca)
    try:
        await outbox.RedisPublisher(client).publish([outbox.Message("order.paid", {})])
    finally:
        await client.aclose()


async def redis_sentinel(port, ca):
    tls = {"ssl": True, "ssl_ca_certs": ca}
    sentinels = redis.asyncio.Sentinel([(HOST, port)], sentinel_kwargs=tls, **tls)
    async with sentinels.master_for("shop") as client:
        await outbox.RedisPublisher(client).publish([outbox.Message("order.paid", {})])


async def redis_fence(port, ca):
    with redis.Redis.from_url(f"rediss://{HOST}:{port}?ssl_ca_certs={ca}") as client:
        await asyncio.to_thread(lambda: RedisFence(client).create_tables())


async def shop_redis(port, ca):
    async with async_client(f"rediss://{HOST}:{port}?ssl_ca_certs={ca}") as client:
        await client.ping()


async def shop_provider(port, ca):
    async with http_client() as client:
        await client.get(f"https://{HOST}:{port}/")


async def completes_handshake(client, served, trusted, monkeypatch):
    """Return whether the first connection of a client accepts the certificate in `served`."""
    monkeypatch.setenv("SSL_CERT_FILE", str(trusted / "ca.pem"))
    monkeypatch.setenv("no_proxy", HOST)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(served / "server.pem", served / "server.key")
    results = asyncio.Queue()

    async def serve(reader, writer):
        try:
            await writer.start_tls(context)
            results.put_nowait(True)
        except OSError:
            results.put_nowait(False)
        writer.transport.abort()

    async with await asyncio.start_server(serve, HOST) as server:
        port = server.sockets[0].getsockname()[1]
        connecting = asyncio.create_task(client(port, str(trusted / "ca.pem")))
        try:
            return await asyncio.wait_for(results.get(), SECONDS_MAX)
        finally:
            # The server speaks no protocol, so each client fails or retries.
            connecting.cancel()
            await asyncio.gather(connecting, return_exceptions=True)


@pytest.mark.parametrize(
    "client",
    [
        participant,
        mysql_journal,
        asyncmy_engine,
        asyncpg_engine,
        webhook,
        conformance,
        nats,
        nats_with_own_context,
        rabbitmq,
        redis_publisher,
        redis_cluster,
        redis_sentinel,
        redis_fence,
        shop_redis,
        shop_provider,
    ],
    ids=lambda client: f"{client.__name__}_client",
)
async def test_client_accepts_an_ordinary_authority_but_verifies_chain_and_name(
    client, tmp_path, monkeypatch
):
    own = write_ordinary_certificates(tmp_path / "own", HOST)
    other = write_ordinary_certificates(tmp_path / "other", "elsewhere.test")

    assert await completes_handshake(client, own, own, monkeypatch)
    assert not await completes_handshake(client, own, other, monkeypatch)
    assert not await completes_handshake(client, other, other, monkeypatch)


async def strict_redis(port, ca):
    await redis_publisher(port, f"{ca}&ssl_include_verify_flags=VERIFY_X509_STRICT")


async def strict_rabbitmq(port, ca):
    context = ssl.create_default_context(cafile=ca)
    await outbox.connect_rabbitmq(f"amqps://{HOST}:{port}/", ssl_context=context)


@pytest.mark.parametrize("client", [strict_redis, strict_rabbitmq])
async def test_client_keeps_the_verification_flags_of_the_application(
    client, tmp_path, monkeypatch
):
    own = write_ordinary_certificates(tmp_path / "own", HOST)

    assert not await completes_handshake(client, own, own, monkeypatch)

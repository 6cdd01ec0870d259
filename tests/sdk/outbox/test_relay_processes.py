"""The relay in the processes of `trypact outbox relay`, `trypact dev` and its `--for-test`."""

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families
from sqlalchemy import create_engine
from trypact.outbox import _test_relay
from trypact.outbox._test_relay import ExclusiveRelay, RelayFailed
from trypact_coordinator.cli.certificates import write_certificates

from tests.sdk.outbox.subscribers import Subscriber, publish
from tests.support.cli import run, serving, start
from tests.support.outbox import OutboxDatabase
from tests.support.servers.process import (
    BIN,
    ServerProcess,
    free_address,
    free_port,
    start_coordinator,
)
from tests.support.servers.proxy import Proxy
from tests.support.waiting import SECONDS_MAX, until

pytestmark = pytest.mark.processes


def url_of(shop: OutboxDatabase) -> str:
    """Return the URL as a user writes it, without a driver."""
    url = shop.engine.url
    return url.set(drivername=url.get_backend_name()).render_as_string(hide_password=False)


@contextlib.asynccontextmanager
async def subscribed(folder: Path, coordinator: str) -> AsyncIterator[Subscriber]:
    tracking = Subscriber("tracking", folder)
    async with tracking.participant.serve(coordinator=coordinator, grace=0.1) as server:
        await server.wait_registered()
        yield tracking


async def scrape(address: str) -> dict[str, float]:
    async with httpx.AsyncClient(trust_env=False, timeout=SECONDS_MAX) as http:
        families = text_string_to_metric_families(
            (await http.get(f"http://{address}/metrics")).text
        )
    return {
        " ".join([sample.name, *sample.labels.values()]): sample.value
        for family in families
        for sample in family.samples
    }


@pytest.mark.soak
async def test_relay_with_tls_and_a_token_outlasts_outages_and_stops_at_sigterm(
    shop: OutboxDatabase, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_certificates(tmp_path, ("127.0.0.1",))
    (tmp_path / "admin").write_text("a" * 32)
    address, socket = free_address(), f"{tmp_path}/admin.sock"
    secure = ["--tls-cert", f"{tmp_path}/server.pem", "--tls-key", f"{tmp_path}/server.key"]
    secure += ["--admin-token-file", f"{tmp_path}/admin", "--admin-socket", socket]
    authority = {"TRYPACT_CA": f"{tmp_path}/ca.pem"}

    async with contextlib.AsyncExitStack() as stack:

        async def coordinator() -> ServerProcess:
            journal = f"sqlite:///{tmp_path}/journal.db"
            process, _ = await asyncio.to_thread(start_coordinator, journal, address, {}, secure)
            stack.callback(process.kill)
            return process

        first = await coordinator()
        scope = ("--scope", "initiator:order.*")
        token = (await run("token", "create", "relay", *scope, server=f"unix:{socket}")).out
        for name, value in {**authority, "TRYPACT_TOKEN": "a" * 32}.items():
            monkeypatch.setenv(name, value)
        tracking = await stack.enter_async_context(subscribed(tmp_path, address))
        proxy = await stack.enter_async_context(Proxy(shop.engine.url.port or free_port()))
        relay = ServerProcess(
            [BIN / "trypact", "outbox", "relay", "--server", address],
            authority
            | {"TRYPACT_TOKEN": token, "TRYPACT_OUTBOX_DATABASE": proxy.url(url_of(shop))},
        )
        stack.callback(relay.kill)
        publish(shop, "a", 1, 2)
        await until(lambda: tracking.received == {"a": [1, 2]})

        first.kill()
        publish(shop, "a", 3, 4)
        if shop.engine.name != "sqlite":
            port, proxy.target = proxy.target, free_port()
            proxy.close_connections()
            await until(lambda: "outbox database error" in relay.output)
            proxy.target = port
        await coordinator()
        await until(lambda: tracking.received == {"a": [1, 2, 3, 4]})

        assert await asyncio.to_thread(relay.stop) == 0
        assert "Traceback" not in relay.output


@pytest.mark.soak
async def test_relay_serves_the_gauges_of_its_outbox(shop: OutboxDatabase) -> None:
    publish(shop, "a", 1)
    publish(shop, "b", 2, topic="order.payed")
    with shop.engine.begin() as connection:
        connection.exec_driver_sql(
            "UPDATE trypact_outbox SET state = 'SKIPPED', due_at = NULL, updated_at = 1e18, "
            "no_subscriber = TRUE WHERE message_key = 'b'"
        )
        connection.exec_driver_sql("UPDATE trypact_outbox SET created_at = 1")

    async def gauges(*options: str, containing: str) -> dict[str, float]:
        address = free_address()
        command = [BIN / "trypact", "outbox", "relay", "--database", url_of(shop), "--name=orders"]
        relay = ServerProcess([*command, "--metrics-listen", address, *options])
        try:
            await asyncio.to_thread(relay.wait_for, containing)
            return await scrape(address)
        finally:
            relay.kill()

    with empty_server() as server:
        found, missing = await asyncio.gather(
            gauges("--server", server, containing="has not accepted a report"),
            gauges("--server", server, "--table=absent", containing="orders cannot be read"),
        )

    assert found.pop("trypact_outbox_oldest_message_age_seconds orders") > 300
    assert found.pop("trypact_purge_lag_seconds relay") < 3_600
    assert found == {
        "trypact_relay_up orders": 1,
        "trypact_outbox_open_messages orders": 1,
        "trypact_outbox_dead_messages orders": 0,
        "trypact_outbox_skipped_events order.payed orders": 1,
    }
    assert missing == {"trypact_relay_up orders": 0}


@contextlib.contextmanager
def empty_server() -> Iterator[str]:
    """Yield the address of a gRPC server without services, which fails each request at once."""
    server = grpc.server(ThreadPoolExecutor(1))
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    yield f"127.0.0.1:{port}"
    server.stop(None).wait()


async def test_dev_relays_the_events_of_a_database(shop: OutboxDatabase, tmp_path: Path) -> None:
    flags = ("--relay", url_of(shop), "--http-listen=off", "--console-listen=off")
    async with serving(tmp_path / "journal.db", *flags, command="dev") as dev:
        async with subscribed(tmp_path, dev.address) as tracking:
            publish(shop, "a", 1, 2)
            await until(lambda: tracking.received == {"a": [1, 2]})

        assert re.search(rf"(?m)^relay +\S*{shop.engine.url.database}$", dev.output)
        assert (await dev.stop()).code == 0


async def test_advance_of_a_test_waits_for_the_events_that_can_be_applied(
    shop: OutboxDatabase, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with contextlib.AsyncExitStack() as stack:
        process = await start("dev", "--for-test")
        stack.push_async_callback(process.communicate, b"")
        url = (await process.stdout.readline()).decode().strip()
        while not (found := re.match(rb"listening on (\S+)", await process.stderr.readline())):
            assert not process.stderr.at_eof()
        address = found[1].decode()
        http = httpx.AsyncClient(base_url=url, trust_env=False, timeout=SECONDS_MAX)
        await stack.enter_async_context(http)
        tracking = await stack.enter_async_context(subscribed(tmp_path, address))
        (tmp_path / "empty.db").touch()
        for body, status, text in (
            ({"url": "sqlite://"}, 400, "the body must be"),
            ({"database": "jdbc:postgresql://db/shop"}, 400, "database "),
            ({"database": f"sqlite:///{tmp_path}/empty.db"}, 409, "no such table"),
            ({"database": url_of(shop)}, 204, ""),
            ({"database": url_of(shop)}, 204, ""),
        ):
            response = await http.post("/testing/relay", json=body)
            assert (response.status_code, text in response.text) == (status, True), response.text

        tracking.failing_keys.add("b")
        for key in "ab":
            publish(shop, key, 1, 2, 3)
        assert (await http.post("/testing/advance?ms=0")).text == ""
        assert tracking.received == {"a": [1, 2, 3]}

        tracking.failing_keys.clear()
        assert (await http.post("/testing/advance?ms=3600000")).text == ""
        assert tracking.received == {"a": [1, 2, 3], "b": [1, 2, 3]}

        if shop.engine.name != "sqlite":
            monkeypatch.setattr(_test_relay, "LOCK_WAIT_S", 0.1)
            with pytest.raises(RelayFailed, match="another test's relay"):
                await ExclusiveRelay(create_engine(shop.engine.url), address).__aenter__()

    assert process.returncode == 0
    monkeypatch.undo()
    async with ExclusiveRelay(create_engine(shop.engine.url), address) as next_tests:
        assert not await next_tests.flush()

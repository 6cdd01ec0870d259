"""A relay copies each event for its subscribers, with a real coordinator and real databases."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import grpc
import pytest
import trypact
from click.testing import CliRunner
from msgspec.structs import replace
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from trypact._shared.protocol.limits import TOPIC_BYTES_MAX
from trypact.contrib import _gauge_query as gauge_query
from trypact.contrib.otel import observe_messages
from trypact.outbox import BranchPublisher, EventPublisher, Message, Relay, State, _branches, _relay
from trypact.outbox._cli import outbox as command
from trypact.outbox._message import OPEN_STATES
from trypact.outbox._relay_service import RelayService
from trypact.outbox._tables import CALLS_BEFORE_WAITING
from trypact_coordinator.bootstrap import RunningServer, running
from trypact_coordinator.core.events import Ok, SkipCommand, Unknown
from trypact_coordinator.settings import Settings

from tests.sdk.outbox.subscribers import Subscriber, publish
from tests.support.cli import run
from tests.support.outbox import OutboxDatabase
from tests.support.waiting import SECONDS_MAX, until

pytestmark = pytest.mark.long

DAY_S = 86_400


class World:
    """A coordinator, its subscribers, and a relay that the test steps."""

    def __init__(
        self,
        shop: OutboxDatabase,
        server: RunningServer,
        client: trypact.Client,
        stack: contextlib.AsyncExitStack,
        folder: Path,
    ) -> None:
        self.shop, self.server, self.client = shop, server, client
        self._stack, self.folder = stack, folder
        self.relay = shop.relay(publisher=EventPublisher(client))

    async def subscriber(
        self, name: str, *topics: str, is_down: bool = False, verb: str = ""
    ) -> Subscriber:
        subscriber = Subscriber(name, self.folder, *topics, verb=verb)
        async with contextlib.AsyncExitStack() as stack:
            serving = subscriber.participant.serve(coordinator=self.server.address, grace=0.1)
            await (await stack.enter_async_context(serving)).wait_registered()
            if not is_down:
                self._stack.push_async_exit(stack.pop_all())
        return subscriber

    def rows(self, *states: State) -> list[Any]:
        with self.shop.engine.connect() as connection:
            return self.shop.outbox.entries(connection, states or OPEN_STATES, limit=1_000)

    async def relay_until_open(self, count: int, relay: Relay | None = None) -> None:
        """Relay until only this many rows are open."""

        async def is_done() -> bool:
            has_progressed = await (relay or self.relay).flush()
            return not has_progressed and len(self.rows()) == count

        await until(is_done)

    def command(self, *arguments: str) -> str:
        url = self.shop.engine.url.render_as_string(hide_password=False)
        return CliRunner().invoke(command, [*arguments, "--database", url]).output


@pytest.fixture
async def world(
    shop: OutboxDatabase, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[World]:
    monkeypatch.setattr(_branches, "_CHECK_PAUSES_S", [0.005])
    settings = Settings(
        listen="127.0.0.1:0",
        journal="memory:",
        shutdown_grace_ms=1,
        admin_socket=str(tmp_path / "admin.sock"),
    )
    async with contextlib.AsyncExitStack() as stack:
        server = await stack.enter_async_context(running(settings))
        client = await stack.enter_async_context(trypact.Client(server.address))
        yield World(shop, server, client, stack, tmp_path)


@pytest.mark.parametrize("publisher", [EventPublisher, BranchPublisher])
async def test_each_subscriber_gets_the_events_of_a_key_once_and_in_order(
    world: World, publisher: type[BranchPublisher]
) -> None:
    tracking = await world.subscriber("tracking")
    invoices = await world.subscriber("invoices", "order.paid")
    keys = ("17", "é" * 55, "é" * 64)
    for number in range(4):
        for key in keys:
            publish(world.shop, key, number, topic=("order.paid", "order.shipped")[number % 2])

    await world.relay_until_open(0, world.shop.relay(publisher=publisher(world.client)))

    assert tracking.received == {key: [0, 1, 2, 3] for key in keys}
    assert invoices.received == {key: [0, 2] for key in keys}


@pytest.mark.parametrize("shop", ["postgresql"], indirect=True)
async def test_relay_advances_a_sequence_that_is_behind_before_it_copies(world: World) -> None:
    tracking = await world.subscriber("tracking")
    for number in range(3):
        publish(world.shop, "17", number)
    with world.shop.engine.begin() as connection:
        connection.exec_driver_sql("SELECT setval('trypact_outbox_seq_seq', 1, false)")

    await world.relay_until_open(0)

    assert tracking.received == {"17": [0, 1, 2]}


async def test_half_of_an_emoji_arrives_as_a_replacement_character(world: World) -> None:
    tracking = await world.subscriber("tracking")
    notes = {
        "Python \ufffd": ("Python \ud83d", 1),
        "\ufffd😀\ufffd \\ud83d": rb'["\uDE00\ud83d\ude00\ud83d \\ud83d",1]',
    }
    with world.shop.engine.begin() as connection:
        for payload in notes.values():
            world.shop.outbox.publish(connection, "order.paid", "a", payload)
        # MariaDB lets the routine store a surrogate without an escape.
        id_ = world.shop.outbox.publish(connection, "order.paid", "a")
        table = world.shop.outbox.table
        connection.execute(
            table.update().where(table.c.id == id_).values(payload=b'["\xed\xa0\xbd",1]')
        )

    await world.relay_until_open(0)

    assert tracking.received == {note: [1] for note in (*notes, "\ufffd")}


async def test_failing_copy_holds_only_its_subscribers_key_until_its_branch_is_skipped(
    world: World,
) -> None:
    tracking, invoices = await world.subscriber("tracking"), await world.subscriber("invoices")
    invoices.failing_keys.add("a")
    for key in "ab":
        publish(world.shop, key, 1, 2)

    await world.relay_until_open(2)

    assert tracking.received == {"a": [1, 2], "b": [1, 2]}
    assert invoices.received == {"b": [1, 2]}
    failing, blocked = world.rows()
    assert (failing.key, failing.state, blocked.state) == ("invoices/a", State.SENT, State.NEW)
    assert failing.last_error == f"see `trypact tx explain {failing.id}`"

    invoices.failing_keys.clear()
    skip = SkipCommand(actor="ann", reason="corrected by hand", branch_id="message")
    await world.server.coordinator.operators.run_command(failing.id, skip)
    await world.relay_until_open(0)

    assert invoices.received == {"a": [2], "b": [1, 2]}


async def test_renamed_action_gets_the_waiting_events_that_the_old_one_has_not_applied(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic, driver = "t" * TOPIC_BYTES_MAX, world.server.coordinator._driver
    old = Subscriber("mail", world.folder, topic)
    old.failing_keys.add("failed")
    on_answer, answer_types = driver.on_answer, set()

    def lose_old_answers(xid: str, event: Any) -> None:
        answer_types.add(type(event.answer))
        is_old = (tx := driver.peek(xid)) and tx.branches[0].spec.action == "mail.update"
        on_answer(xid, replace(event, answer=Unknown("lost")) if is_old else event)

    monkeypatch.setattr(driver, "on_answer", lose_old_answers)
    async with old.participant.serve(coordinator=world.server.address, grace=0.1) as server:
        await server.wait_registered()
        for key in ("applied", "failed"):
            publish(world.shop, key, 1, 2, topic=topic)
        await world.relay_until_open(4)
        # The stop would roll back a handler that has run but not committed.
        await until(lambda: Ok in answer_types)

    new = await world.subscriber("mail", topic, verb="renamed")
    await world.relay_until_open(0)

    assert old.received == {"applied": [1]}
    assert new.received == {"applied": [2], "failed": [1, 2]}


async def test_rejected_copy_is_never_dead_but_reported_and_can_be_skipped_by_its_action(
    world: World,
) -> None:
    await world.subscriber("retired", is_down=True)
    publish(world.shop, "a", 1)
    await world.relay.publish_batch()
    removed = await run("participant", "remove", "retired", server=world.server.address)
    assert removed.code == 0, removed.err

    for _ in range(5):
        await world.relay.flush()

    (copy,) = world.rows()
    assert (copy.state, copy.failures, copy.due_at is None) == (State.FAILED, 5, False)
    service = RelayService(world.shop.engine, world.shop.outbox, world.server.address, "orders")
    async with service._client:
        with world.shop.engine.connect() as connection:
            await service._send(service._read(connection))
    stuck = await run("tx", "stuck", server=world.server.address)
    assert "Events of orders are rejected by the coordinator" in stuck.err
    assert "UnknownParticipant" in world.command("list", "--state", "FAILED")
    assert world.command("skip", "--topic", "retired.update") == "1 message skipped\n"
    assert world.rows() == []
    assert "no such message" in world.command("resend", "--topic", "retired.update")


async def test_event_without_a_subscriber_is_skipped_reported_and_can_be_resent(
    world: World, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gauge_query, "QUERY_TIMEOUT_S", SECONDS_MAX)
    shop, reader = world.shop, InMemoryMetricReader()
    provider = MeterProvider([reader], shutdown_on_exit=False)
    observe_messages({"orders": (shop.engine, shop.outbox)}, provider)

    async def skipped() -> dict[str, int]:
        (resource,) = (await asyncio.to_thread(reader.get_metrics_data)).resource_metrics
        return {
            point.attributes["topic"]: point.value
            for metric in resource.scope_metrics[0].metrics
            if metric.name == "trypact.outbox.skipped_events"
            for point in metric.data.data_points
        }

    tracking = await world.subscriber("tracking")
    publish(shop, "a", 1, 2, topic="order.packed")
    publish(shop, "a", 3)
    await world.relay_until_open(0)

    assert tracking.received == {"a": [3]}
    assert "its topic has no subscriber: order.packed" in caplog.text
    assert await skipped() == {"order.packed": 2}

    shop.pass_time(7 * DAY_S - 1)
    await world.relay._purge()
    assert await skipped() == {}
    packing = await world.subscriber("packing", "order.packed")
    assert world.command("resend", "--topic", "order.packed") == "2 messages will be sent again\n"
    await world.relay_until_open(0)

    assert packing.received == {"a": [1, 2]}


class Freezing(EventPublisher):
    """Stops after it has listed the subscribers, as a process that is frozen."""

    def __init__(self, client: trypact.Client) -> None:
        super().__init__(client)
        self.frozen, self.thawed = asyncio.Event(), asyncio.Event()

    async def publish(self, messages: Sequence[Message], /) -> Any:
        results = await super().publish(messages)
        self.frozen.set()
        await self.thawed.wait()
        return results


async def test_frozen_relay_writes_no_copy_behind_those_of_later_events(world: World) -> None:
    tracking, publisher = await world.subscriber("tracking"), Freezing(world.client)
    publish(world.shop, "a", 1, 2)
    frozen = asyncio.create_task(world.shop.relay(publisher=publisher).publish_batch())
    await publisher.frozen.wait()
    assert await world.relay.drain() == 0

    world.shop.pass_time(2 * SECONDS_MAX)
    await world.relay_until_open(0)
    # Otherwise the derived id of the copy would hide a second insert.
    await world.shop.relay(publisher=publisher, retention=0)._purge()
    publisher.thawed.set()
    await frozen

    assert tracking.received == {"a": [1, 2]}
    assert world.rows() == []


async def test_relays_of_a_broker_and_of_events_leave_each_others_rows_alone(world: World) -> None:
    shop, tracking = world.shop, await world.subscriber("tracking")
    ids = ["event", "Event 1", "events", "copy.1", "TRYPACT.COPY.1"]
    broker = shop.relay(retention=DAY_S)

    publish(shop, "a", 1)
    assert await broker.drain() == 0
    await world.relay.publish_batch()
    assert await broker.drain() == 0
    shop.add(*(Message("tracking.update", ("b", 1), id=id_) for id_ in ids))
    await world.relay_until_open(len(ids))
    await broker.drain()

    assert tracking.received == {"a": [1]}
    assert [message.id for batch in shop.publisher.batches for message in batch] == ids

    shop.pass_time(8 * DAY_S)
    await world.relay._purge()
    assert [row.id for row in world.rows(State.DELIVERED)] == ids
    publish(shop, "a", 2)
    await world.relay_until_open(0)
    shop.pass_time(2 * DAY_S)
    await broker._purge()
    assert [row.key for row in world.rows(State.DELIVERED)] == ["a", "tracking/a"]


async def test_events_wait_while_the_token_is_wrong_or_lacks_their_topic(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def token(scope: str) -> str:
        name = scope.replace(":", "-").replace(".", "-")
        socket = f"unix:{tmp_path}/admin.sock"
        return (await run("token", "create", name, "--scope", scope, server=socket)).out.strip()

    monkeypatch.setenv("TRYPACT_TOKEN", await token("admin"))
    tracking = await world.subscriber("tracking")
    publish(world.shop, "a", 1)
    for wrong, error, failures in (
        ("trypact_wrong", "Unauthenticated", 0),
        (await token("initiator:order.shipped"), "initiator:order.paid", 4),
    ):
        monkeypatch.setenv("TRYPACT_TOKEN", wrong)
        for _ in range(4):
            await world.relay.flush()

        (event,) = world.rows()
        assert (event.failures, error in event.last_error) == (failures, True), event
        assert event.due_at is not None

    monkeypatch.setenv("TRYPACT_TOKEN", await token("initiator:order.paid"))
    await world.relay_until_open(0)

    assert tracking.received == {"a": [1]}


async def test_events_wait_while_the_coordinator_cannot_list_subscribers(world: World) -> None:
    old = grpc.aio.server()
    port = old.add_insecure_port("127.0.0.1:0")
    await old.start()
    tracking = await world.subscriber("tracking")
    publish(world.shop, "a", 1)
    async with trypact.Client(f"127.0.0.1:{port}", request_timeout=0.05) as client:
        relay = world.shop.relay(publisher=EventPublisher(client))
        for _ in range(4):
            await relay.flush()
    await old.stop(None)

    (event,) = world.rows()
    assert (event.failures, "subscribers cannot be listed" in event.last_error) == (0, True)
    await world.relay_until_open(0)
    assert tracking.received == {"a": [1]}


async def test_events_do_not_wait_for_the_calls_of_a_subscriber_that_is_down(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    class HangingForTheDead(EventPublisher):
        hangs = False

        async def publish(self, messages: Sequence[Message], /) -> Any:
            if self.hangs and messages[0].topic == "dead.update":
                await released.wait()
            return await super().publish(messages)

    released, publisher = asyncio.Event(), HangingForTheDead(world.client)
    await world.subscriber("dead", is_down=True)
    tracking = await world.subscriber("tracking")
    relay = world.shop.relay(publisher=publisher, batch_size=4, publish_timeout=DAY_S)
    for key in range(20):
        publish(world.shop, str(key), 1)
    await world.relay_until_open(20, relay)

    publisher.hangs = True
    monkeypatch.setattr(_relay, "_BATCH_WAIT_S", DAY_S)
    monkeypatch.setattr(_branches, "_CHECK_PAUSES_S", [0.01] * 3_000)
    world.shop.pass_time(60)
    publish(world.shop, "hot", 1, 2, 3)
    async with relay:
        try:
            await until(lambda: tracking.received.get("hot") == [1, 2, 3])
        finally:
            monkeypatch.setattr(_branches, "_CHECK_PAUSES_S", [])
            released.set()


async def test_relay_pauses_its_checks_of_waiting_copies_but_sends_new_ones(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Recording(EventPublisher):
        async def publish(self, messages: Sequence[Message], /) -> Any:
            checked.extend(one for one in messages if one.key.startswith("tracking/bad"))
            return await super().publish(messages)

    checked: list[Message] = []
    tracking = await world.subscriber("tracking")
    tracking.failing_keys.update(f"bad {number}" for number in range(20))
    for key in tracking.failing_keys:
        publish(world.shop, key, 1)
    for _ in range(CALLS_BEFORE_WAITING):
        await world.relay.flush()

    monkeypatch.setattr(_relay, "OUTAGE_DELAY_MAX_S", DAY_S)
    monkeypatch.setattr(_relay, "_BATCHES_MAX", 1)
    monkeypatch.setattr(_branches, "_CHECK_PAUSES_S", [0.01] * 3_000)
    world.shop.pass_time(60)
    pauses = {"retry_initial": DAY_S, "retry_max": DAY_S}
    async with world.shop.relay(publisher=Recording(world.client), batch_size=4, **pauses):
        await until(lambda: checked)
        publish(world.shop, "good", 1, 2, 3)
        await until(lambda: tracking.received.get("good") == [1, 2, 3])

    assert len(checked) == 4

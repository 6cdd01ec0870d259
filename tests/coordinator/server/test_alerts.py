"""Notifications about stuck transactions and outages, received by an HTTP server."""

import asyncio
import base64
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs
from trypact.v1 import admin_pb2, initiator_pb2, transaction_pb2
from trypact_coordinator.core.transaction import Kind
from trypact_coordinator.ports import HTTP_INSTANCE, Alert, Instance, OutageAlert
from trypact_coordinator.server.monitoring import alerts as module
from trypact_coordinator.server.monitoring.alerts import Alerts
from trypact_coordinator.server.monitoring.metrics import Metrics
from trypact_coordinator.server.monitoring.webhook import Webhook

from tests.support.console import execute_until_stuck
from tests.support.harness import (
    MESSAGE,
    SETTINGS,
    Harness,
    branch,
    refused,
    registration,
    run_harness,
)
from tests.support.metrics_client import Scrape
from tests.support.repository import ROOT
from tests.support.scripted_participant import errs, refuses
from tests.support.servers.webhook import WebhookReceiver, webhook_receiver
from tests.support.waiting import last_for

pytestmark = pytest.mark.long

DECIDED = initiator_pb2.WAIT_UNTIL_DECIDED
MINUTE, HOUR = 60_000_000, 3_600_000_000
KEY = b"k" * 32
SECRET = f"whsec_{base64.b64encode(KEY).decode()}"


class SetClock:
    """The journal's time, set by the test."""

    def __init__(self) -> None:
        self.us = 1_800_000_000_000_000

    def now(self) -> int:
        return self.us


@pytest.fixture
async def harness() -> AsyncIterator[Harness]:
    async with run_harness() as started:
        yield started


@pytest.fixture
def receiver() -> Iterator[WebhookReceiver]:
    with webhook_receiver() as started:
        yield started


@pytest.fixture
def clock() -> SetClock:
    return SetClock()


def new_alerts(harness: Harness, clock: SetClock, receiver: WebhookReceiver) -> Alerts:
    """Return the alerts of a coordinator that has just started."""
    coordinator, webhook = harness.coordinator, Webhook(receiver.url, SECRET)
    storage = coordinator._journal.objects
    return Alerts(storage, coordinator, clock, webhook, "https://console.example/")


async def settle(harness: Harness, xid: str, branch_id: str = "money") -> None:
    request = admin_pb2.SkipBranchRequest(xid=xid, branch_id=branch_id, reason="paid in cash")
    await harness.admin.SkipBranch(request)


async def test_cause_has_one_signed_notification_for_all_its_transactions(
    harness: Harness, clock: SetClock, receiver: WebhookReceiver
) -> None:
    for number in range(4):
        await execute_until_stuck(harness, f"order-{number}")
    alerts = new_alerts(harness, clock, receiver)

    await alerts.check()
    (sent,) = receiver.take_all()

    assert sent.headers["webhook-signature"] == sent.signature(KEY)
    assert sent.json["event"] == "begun"
    assert sent.json["transactions"] == 4
    assert sent.json["xids"] == ["order-3", "order-2", "order-1"]
    summary = "inventory refused Confirm: card 4711 has expired (one example; numbers may differ)"
    assert sent.json["summary"] == summary
    assert "trypact tx" in sent.json["explanation"]
    (cause,) = await harness.coordinator.operators.causes()
    assert (
        sent.json["url"] == f"https://console.example/transactions?view=stuck&q=cause%3D{cause.id}"
    )
    assert sent.json["cause"] == cause.id
    assert "order-1 and 1 more. See `trypact tx causes`." in sent.json["text"]
    assert sent.json["text"].startswith(f"{summary}. 4 transactions are stuck since 20")
    clock.us += 3 * HOUR
    await alerts.check()
    assert receiver.take_all() == []


async def test_cause_is_repeated_after_four_hours_and_resolved_once(
    harness: Harness, clock: SetClock, receiver: WebhookReceiver
) -> None:
    await execute_until_stuck(harness, "a/../b")
    alerts = new_alerts(harness, clock, receiver)
    events = []

    async def check(after: int) -> None:
        clock.us += after
        await alerts.check()
        events.append([each.json["event"] for each in receiver.take_all()])

    for after in (0, 4 * HOUR - 1, 1, HOUR):
        await check(after)
    await settle(harness, "a/../b")
    for after in (MINUTE - 1, 1, MINUTE, 5 * HOUR):
        await check(after)

    assert events == [["begun"], [], ["lasting"], [], [], ["resolved"], [], []]
    assert await harness.coordinator._journal.objects.all(Alert) == []


async def test_failing_call_is_notified_after_two_minutes_and_a_refusal_at_once(
    harness: Harness, clock: SetClock, receiver: WebhookReceiver
) -> None:
    stopped = errs(transaction_pb2.FAILURE_UNREACHABLE, "it has stopped")
    harness.participant.on("gift", "Confirm", *[stopped] * 100)
    await harness.execute(branch("gift"), xid="failing", wait_until=DECIDED)
    while not await harness.coordinator.operators.causes():
        await last_for(0.01)
    await execute_until_stuck(harness, "refused")
    alerts, notified = new_alerts(harness, clock, receiver), []
    began_at = (await harness.coordinator.initiators.get("failing")).created_at

    for age in (0, 2 * MINUTE - 1, 3 * MINUTE):
        clock.us = began_at + age
        await alerts.check()
        notified.append([xid for each in receiver.take_all() for xid in each.json["xids"]])

    assert notified == [["refused"], [], ["failing"]]


async def test_notification_explains_the_transaction_that_needs_an_operator(
    harness: Harness, clock: SetClock, receiver: WebhookReceiver
) -> None:
    stopped = errs(transaction_pb2.FAILURE_UNREACHABLE, "it has stopped")
    harness.participant.on("gift", "Confirm", *[stopped] * 1_000)
    for xid in "old", "young":
        await harness.execute(branch("gift"), xid=xid, wait_until=DECIDED)
        while not (await harness.coordinator.initiators.get(xid)).stuck:
            await last_for(0.01)
    while [each.transactions for each in await harness.coordinator.operators.causes()] != [2]:
        await last_for(0.01)
    clock.us = (await harness.coordinator.initiators.get("young")).created_at + 2 * MINUTE - 1

    await new_alerts(harness, clock, receiver).check()

    (sent,) = receiver.take_all()
    assert sent.json["xids"] == ["young", "old"]
    assert sent.json["explanation"].startswith("Transaction old ")
    assert "An operator is needed" in sent.json["explanation"]


async def test_restarted_coordinator_repeats_no_notification(
    harness: Harness, clock: SetClock, receiver: WebhookReceiver
) -> None:
    await execute_until_stuck(harness, "x")
    await new_alerts(harness, clock, receiver).check()

    await new_alerts(harness, clock, receiver).check()

    assert [each.json["url"] for each in receiver.take_all()] == [
        "https://console.example/transaction?xid=x"
    ]


async def test_one_of_several_coordinators_sends_a_notification(
    harness: Harness, clock: SetClock, receiver: WebhookReceiver
) -> None:
    await execute_until_stuck(harness, "x")
    several = [new_alerts(harness, clock, receiver) for _ in range(5)]

    await asyncio.gather(*(alerts.check() for alerts in several))

    assert len(receiver.take_all()) == 1


async def test_notification_is_repeated_with_the_same_id_after_a_crash_while_it_was_sent(
    harness: Harness, clock: SetClock, receiver: WebhookReceiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    await execute_until_stuck(harness, "x")
    send = Webhook.send

    async def send_and_crash(webhook: Webhook, *message: object) -> None:
        await send(webhook, *message)  # type: ignore[arg-type]
        raise asyncio.CancelledError

    with monkeypatch.context() as patched:
        patched.setattr(Webhook, "send", send_and_crash)
        with pytest.raises(asyncio.CancelledError):
            await new_alerts(harness, clock, receiver).check()
    restarted = new_alerts(harness, clock, receiver)
    await restarted.check()
    (first,) = receiver.take_all()

    clock.us += module.CLAIM_US
    await restarted.check()

    assert [each.id for each in receiver.take_all()] == [first.id]


@pytest.mark.one_case
@pytest.mark.parametrize("status", [404, 500, 303])
async def test_failed_notification_is_retried_with_backoff(
    harness: Harness, clock: SetClock, receiver: WebhookReceiver, status: int
) -> None:
    await execute_until_stuck(harness, "x")
    alerts, ids = new_alerts(harness, clock, receiver), []
    receiver.status = status
    for delay_s in (10, 20, 40):
        await alerts.check()
        ids += [each.id for each in receiver.take_all()]
        clock.us += delay_s * 1_000_000 - 1
        await alerts.check()
        assert receiver.take_all() == []
        clock.us += 1

    receiver.status = 200
    await alerts.check()

    ids += [each.id for each in receiver.take_all()]
    assert [len(ids), len(set(ids))] == [4, 1]


async def test_notification_is_retried_at_each_check_and_logged_once_when_the_receiver_is_down(
    harness: Harness, clock: SetClock, receiver: WebhookReceiver
) -> None:
    await execute_until_stuck(harness, "x")
    alerts = new_alerts(harness, clock, receiver)
    receiver.status = 502

    with capture_logs() as logged:
        for _ in range(3):
            await alerts.check()

    assert len(receiver.take_all()) == 3
    assert [each["event"] for each in logged].count("alert not sent; will retry") == 1


@pytest.mark.parametrize("status", [200, 404])
async def test_log_has_the_response_without_the_token_of_the_url(
    harness: Harness, clock: SetClock, receiver: WebhookReceiver, status: int
) -> None:
    await execute_until_stuck(harness, "x")
    receiver.url += "?key=693a91f6-7aa1"
    receiver.status, receiver.body = status, b"errcode 93000: invalid key 693a91f6-7aa1"

    with capture_logs() as logged:
        await new_alerts(harness, clock, receiver).check()

    (line,) = [each for each in logged if each["event"].startswith("alert")]
    assert line["response"].endswith(": errcode 93000: invalid key ***")


async def test_second_cause_is_notified_a_minute_later(
    harness: Harness, clock: SetClock, receiver: WebhookReceiver
) -> None:
    await execute_until_stuck(harness, "x")
    harness.participant.on("gift", "Confirm", refuses("<!channel> & more"))
    await harness.execute(branch("gift"), xid="y", wait_until=DECIDED)
    stuck = admin_pb2.ListTransactionsRequest(filter="stuck=true")
    while len((await harness.admin.ListTransactions(stuck)).transactions) < 2:
        pass
    alerts = new_alerts(harness, clock, receiver)

    await alerts.check()
    await alerts.check()
    assert len(receiver.take_all()) == 1
    clock.us += MINUTE
    await alerts.check()

    (second,) = receiver.take_all()
    assert second.json["text"].endswith(" Stuck for 1 other cause: 1.")
    texts = {"card 4711", "&lt;!channel&gt; &amp; more"}
    assert any(text in second.json["text"] for text in texts)


async def test_resolved_cause_without_a_notification_is_forgotten(
    harness: Harness, clock: SetClock, receiver: WebhookReceiver
) -> None:
    await execute_until_stuck(harness, "x")
    receiver.status = 500
    alerts = new_alerts(harness, clock, receiver)
    await alerts.check()
    receiver.take_all()
    await settle(harness, "x")
    for _ in range(2):
        clock.us += HOUR
        await alerts.check()

    assert receiver.take_all() == []
    assert await harness.coordinator._journal.objects.all(Alert) == []


# ---------------------------------------------------------------- unavailable participants


async def crash(harness: Harness) -> None:
    """Let the only instance of `inventory` lapse."""
    registry = harness.coordinator.registry
    renewed_at = harness.coordinator.clock.now() - SETTINGS.heartbeat_timeout_ms * 1_000
    async with registry.store.changing:
        (row,) = registry.participants()["inventory"].instances.values()
        lapsed = replace(row, renewed_at=renewed_at)
        await harness.coordinator._journal.objects.save(lapsed)
        registry.put(lapsed, registers=False)


async def stop(harness: Harness) -> None:
    await harness.coordinator.registry.deregister("inventory", "inventory-1")
    await crash(harness)


async def register_unreachable_address(harness: Harness) -> None:
    await harness.registry.Register(registration("127.0.0.1:1"))
    registry = harness.coordinator.registry
    ((instance, _),) = registry.awaiting_response().values()
    registry.set_uncallable(instance, True)


async def lose_fixed_url(harness: Harness) -> None:
    await crash(harness)
    registry, actions = harness.coordinator.registry, (("reserve", (Kind.TCC,)),)
    await registry.register_url(
        Instance("inventory", HTTP_INSTANCE, "http://127.0.0.1:1", actions, 0)
    )
    registry.set_url_down("inventory", True)


async def reject_request(harness: Harness) -> None:
    with refused("UNAVAILABLE", "PARTICIPANT_UNAVAILABLE"):
        await harness.execute(branch(), xid="rejected")


async def reject_further_branch(harness: Harness) -> None:
    await harness.begin("open")
    with refused("UNAVAILABLE", "PARTICIPANT_UNAVAILABLE"):
        await harness.try_(branch(), xid="open")


async def gauges(harness: Harness) -> list[dict[tuple[str, ...], float]]:
    """Return the series of the availability and of the rejections."""
    metrics = Metrics(harness.coordinator)
    page, _ = await metrics.scrape("")
    await metrics.close()
    names = ("participant_available", "participant_outage_rejections")
    return [Scrape(page.decode()).series(name) for name in names]


async def events_after(
    delay_us: int, clock: SetClock, receiver: WebhookReceiver, *several: Alerts
) -> list[str]:
    clock.us += delay_us
    for alerts in several:
        await alerts.check()
    return [each.json["event"] for each in receiver.take_all()]


Step = Callable[[Harness], Awaitable[None]]


@pytest.mark.one_case
@pytest.mark.parametrize("reject", [reject_request, reject_further_branch])
@pytest.mark.parametrize("outage", [crash, stop, register_unreachable_address, lose_fixed_url])
async def test_metrics_and_webhook_report_a_participant_after_one_rejection(
    harness: Harness, clock: SetClock, receiver: WebhookReceiver, outage: Step, reject: Step
) -> None:
    alerts = new_alerts(harness, clock, receiver)
    await outage(harness)
    await reject(harness)
    (view,) = harness.coordinator.registry.overview()
    clock.us = view.rejections.first_at

    assert await gauges(harness) == [{("inventory",): 0}, {("inventory",): 1}]
    assert await events_after(MINUTE - 1, clock, receiver, alerts) == []
    clock.us += 1
    await alerts.check()
    (sent,) = receiver.take_all()
    assert (sent.json["event"], sent.json["participant"]) == ("begun", "inventory")
    assert sent.json["text"].startswith("Requests are rejected because inventory is unavailable")

    await harness.register(harness.participant.endpoint)

    assert await gauges(harness) == [{("inventory",): 1}, {("inventory",): 0}]
    assert await events_after(MINUTE, clock, receiver, alerts) == ["resolved"]
    assert await harness.coordinator._journal.objects.all(OutageAlert) == []


async def test_retired_participant_is_not_reported_when_it_causes_no_rejection(
    harness: Harness, clock: SetClock, receiver: WebhookReceiver
) -> None:
    await harness.execute(branch(), xid="earlier")
    await stop(harness)

    await harness.execute(branch(), xid="earlier")
    await harness.execute(branch(kind=MESSAGE), xid="message", wait_until=DECIDED)
    with refused("FAILED_PRECONDITION", "UNKNOWN_PARTICIPANT"):
        await harness.execute(branch(action="ghost.reserve"), xid="unknown")

    assert await gauges(harness) == [{("inventory",): 0}, {("inventory",): 0}]
    clock.us = harness.coordinator.clock.now()
    assert await events_after(MINUTE, clock, receiver, new_alerts(harness, clock, receiver)) == []


async def test_outage_is_notified_once_and_not_resolved_by_a_coordinator_that_misses_it(
    harness: Harness, clock: SetClock, receiver: WebhookReceiver
) -> None:
    await lose_fixed_url(harness)
    await reject_request(harness)
    clock.us = harness.coordinator.clock.now() + MINUTE
    storage = harness.coordinator._journal.objects
    async with run_harness() as other:
        unaware = Alerts(storage, other.coordinator, clock, Webhook(receiver.url, SECRET), "")
        several = [*(new_alerts(harness, clock, receiver) for _ in range(2)), unaware]

        events = [await events_after(MINUTE // 2, clock, receiver, *several) for _ in range(5)]

    assert events == [["begun"], [], [], [], []]


async def test_outage_lasts_after_a_restart_until_its_participant_is_removed(
    harness: Harness, clock: SetClock, receiver: WebhookReceiver
) -> None:
    await crash(harness)
    await reject_request(harness)
    clock.us = harness.coordinator.clock.now()
    first = new_alerts(harness, clock, receiver)
    assert await events_after(MINUTE, clock, receiver, first) == ["begun"]
    storage = harness.coordinator._journal.objects
    assert await storage.all(Alert) == []

    async with run_harness() as restarted:
        await crash(restarted)
        alerts = Alerts(storage, restarted.coordinator, clock, Webhook(receiver.url, SECRET), "")
        assert await events_after(HOUR, clock, receiver, alerts) == []
        assert await events_after(3 * HOUR, clock, receiver, alerts) == ["lasting"]
        await restarted.coordinator.registry.removal.remove_instance("inventory", "inventory-1")
        assert await events_after(MINUTE, clock, receiver, alerts) == ["resolved"]


def test_prometheus_alert_for_an_outage_has_the_same_age() -> None:
    rules = (ROOT / "deploy/prometheus/alerts.yml").read_text()
    rule = rules.partition("alert: TrypactParticipantUnavailable\n")[2].partition("alert:")[0]

    assert f"for: {module.OUTAGE_AGE_US // MINUTE}m\n" in rule

"""Held deliveries, subscriptions without a handler, and the relays of outboxes in the console."""

import pytest
import trypact
from msgspec.structs import replace
from trypact._shared.protocol import limits
from trypact.v1 import initiator_pb2, registry_pb2
from trypact_coordinator.ports import RelayReport

from tests.support.cli import run
from tests.support.console import Browser
from tests.support.harness import MESSAGE, Harness, branch, refused, registration
from tests.support.scripted_participant import hangs


async def report(harness: Harness, outbox: str, **figures: int) -> None:
    backlog = registry_pb2.OutboxBacklog(outbox=outbox, **figures)
    await harness.registry.ReportRelay(registry_pb2.ReportRelayRequest(backlog=backlog))


async def test_held_delivery_names_the_branch_for_which_it_waits(
    harness: Harness, browser: Browser
) -> None:
    harness.participant.on("stock", "Confirm", hangs())
    decided = initiator_pb2.WAIT_UNTIL_DECIDED
    await harness.execute(branch("stock"), branch("paid", MESSAGE), wait_until=decided)

    page = await browser.open("/transaction?xid=x")
    shown = await run("tx", "show", "x", server=harness.server.address)

    assert "Held paid, so that no receiver reads outdated data" in page
    assert "held for stock" in page
    assert "held for stock" in " ".join(shown.out.split())
    assert "stuck" not in (page + shown.out).lower()


async def test_console_shows_a_subscription_without_a_handler(
    harness: Harness, browser: Browser
) -> None:
    request = registration(harness.participant.endpoint)
    request.actions.add(verb="note", kinds=[MESSAGE], topics=["order.paid"])
    await harness.registry.Register(request)
    assert "Topics order.paid to note" in await browser.open("/participants")

    await harness.register(harness.participant.endpoint)

    assert "The release of inventory has no handler for order.paid" in await browser.open("/")
    assert "its messages wait, because no instance handles it" in await browser.open(
        "/participants"
    )


async def test_overview_shows_the_backlog_of_a_relay_until_it_is_forgotten(
    harness: Harness, browser: Browser
) -> None:
    name, objects = "db:5432/<orders>", harness.coordinator.objects
    async with trypact.Client(harness.server.address) as client:
        await client._report_relay(
            name, open_messages=17, oldest_age_s=3.0, dead_messages=0, skipped_events=0
        )
    page = await browser.open("/")
    assert "No problem found" in page
    assert f"{name} running 17 3" in page

    (stored,) = await objects.all(RelayReport)
    silent_us = (limits.RELAY_SILENCE_MS_MAX + 1) * 1000
    await objects.save(replace(stored, reported_at=stored.reported_at - silent_us))
    page = await browser.open("/")
    assert page.startswith(f"No relay of {name} has reported for")
    assert f"{name} silent for" in page
    assert "17 waited at the last report" in page

    forgotten = await run("alert", "forget-relay", name, server=harness.server.address)
    assert forgotten.code == 0, forgotten.err
    assert name not in await browser.open("/")


@pytest.mark.parametrize("name", ["", " orders", "two\nlines", "nul\0"])
async def test_report_is_rejected_when_its_name_is_not_printable(
    harness: Harness, name: str
) -> None:
    with refused("INVALID_ARGUMENT", "INVALID_ARGUMENT"):
        await report(harness, name)


async def test_report_is_rejected_beyond_the_limits(harness: Harness) -> None:
    longest = "o" * limits.OUTBOX_NAME_BYTES_MAX
    for number in range(limits.OUTBOXES_MAX - 1):
        await harness.coordinator.objects.save(RelayReport(f"orders-{number}", 0))

    with refused("INVALID_ARGUMENT", "LIMIT_EXCEEDED"):
        await report(harness, longest + "o")
    await report(harness, longest)
    with refused("INVALID_ARGUMENT", "LIMIT_EXCEEDED"):
        await report(harness, "orders-")
    await report(harness, "orders-1", open_messages=1)

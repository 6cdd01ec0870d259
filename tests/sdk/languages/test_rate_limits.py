"""The services of all languages keep to a provider's rate, with and without a declared limit."""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path

import pytest
import trypact

from tests.sdk.languages.rate_limits import DECLARED_PER_SECOND, LANGUAGES, Site
from tests.support.language_services import TOOL_SECONDS_MAX
from tests.support.waiting import SECONDS_MAX, last_for, until

pytestmark = [
    pytest.mark.soak,
    pytest.mark.timeout(TOOL_SECONDS_MAX),
    pytest.mark.processes,
    pytest.mark.go,
    pytest.mark.maven,
    pytest.mark.node,
]
# Longer than a backlog of these tests takes at the provider's rate.
DRAIN_MAX_S = 4 * SECONDS_MAX


async def for_each_language(scenario: Callable[[str], Awaitable[object]]) -> None:
    async with asyncio.TaskGroup() as group:
        for language in LANGUAGES:
            group.create_task(scenario(language))


async def send_burst(site: Site, language: str, verb: str, name: str, count: int) -> set[str]:
    """Start messages at all coordinators at once, and return their orders."""
    orders = [f"{language}-{name}-{number}" for number in range(count)]
    await asyncio.gather(
        *(
            site.clients[number % len(site.clients)].execute(
                verb, [trypact.message(f"{language}.{verb}", order)], xid=order
            )
            for number, order in enumerate(orders)
        )
    )
    return set(orders)


async def buy(site: Site, language: str, verb: str, order: str, coordinator: int = 0) -> float:
    """Run an order until it is confirmed, and return how long its buyer has waited."""
    began, step = time.monotonic(), trypact.saga(f"{language}.{verb}", order, retry_for=10)
    await site.clients[coordinator].execute("order", [step], xid=order)
    return time.monotonic() - began


async def buy_each_second(site: Site, language: str, verb: str, count: int) -> float:
    """Run orders at all coordinators in turn, and return the longest wait of a buyer."""
    async with asyncio.TaskGroup() as group:
        buyers = []
        for number in range(count):
            order, coordinator = f"{language}-{verb}-{number}", number % len(site.clients)
            buyers.append(group.create_task(buy(site, language, verb, order, coordinator)))
            await last_for(0.9)
    return max(each.result() for each in buyers)


async def until_received(site: Site, language: str, endpoint: str, orders: set[str]) -> None:
    received = partial(site.accounts[language].orders, endpoint)
    await until(lambda: orders <= received(), seconds_max=DRAIN_MAX_S, period_s=0.05)


async def failures_of(site: Site, xid: str) -> list[str]:
    shown = json.loads(await site.cli("tx", "show", xid, "-o", "json"))
    return [entry["failure"] for entry in shown["timeline"] if entry["answer"] == "RETRY"]


async def test_services_keep_to_their_declared_rate_and_report_a_429(
    postgres_url: str, tmp_path: Path
) -> None:
    journal_url = f"sqlite:///{tmp_path}/journal.db"
    async with Site(postgres_url, journal_url, coordinators=1, is_strict=False) as site:
        await site.open()
        await site.limit_all("0", "--only", "psp")
        refunds = {each: await send_burst(site, each, "refund", "burst", 8) for each in LANGUAGES}

        async def meet_a_429(language: str) -> None:
            site.accounts[language].unlucky = {f"{language}-early-0", f"{language}-charged"}
            notified = await send_burst(site, language, "notify", "early", 1)
            await buy(site, language, "charge", f"{language}-charged")
            await until_received(site, language, "notify", notified)

        await for_each_language(meet_a_429)

        for language in LANGUAGES:
            assert await failures_of(site, f"{language}-early-0") == ["OVERLOADED"]
            assert await failures_of(site, f"{language}-charged") == ["OVERLOADED"]
            assert site.accounts[language].orders("read") == set(), "the pause holds"
            site.services[language].wait_for("the status 429")

        resumed_at = time.monotonic()
        await site.limit_all("--reset", "--only", "psp")
        await for_each_language(lambda each: buy(site, each, "pay", f"{each}-paid"))

        for language, account in site.accounts.items():
            await until_received(site, language, "refund", refunds[language])
            # Only the first call leaves without a wait, and it has at most two requests.
            for count, at in enumerate([at for at in account.times if at > resumed_at], 1):
                assert count - 2 <= (at - resumed_at) * DECLARED_PER_SECOND, language


@pytest.fixture(params=["postgres", "mysql"])
async def cluster(request: pytest.FixtureRequest, postgres_url: str) -> AsyncIterator[Site]:
    """Three coordinators, and a provider that rejects each request above its rate."""
    journal_url = request.getfixturevalue(f"{request.param}_server").create_database()
    async with Site(postgres_url, journal_url, coordinators=3, is_strict=True) as site:
        await site.open()
        # These orders warm the services up, whose slow first requests would arrive together.
        for language in LANGUAGES:
            for number in range(3):
                await buy(site, language, "pay", f"{language}-first-{number}", number)
            first = await send_burst(site, language, "refund", "warm", 1)
            await until_received(site, language, "refund", first)
        yield site


async def test_declared_rate_avoids_each_429_in_bursts_at_three_coordinators(cluster: Site) -> None:
    async def send_bursts(language: str) -> None:
        for name, count in (("concert", 90), ("small", 6), ("late", 30)):
            orders = await send_burst(cluster, language, "refund", name, count)
            await until_received(cluster, language, "refund", orders)
            await last_for(2)

    async def attack(language: str) -> None:
        slowest_s, _ = await asyncio.gather(
            buy_each_second(cluster, language, "pay", 30), send_bursts(language)
        )
        # The wait is only printed, because the simulator's tests bound it on virtual time.
        print(f"{language}: the slowest buyer has waited {slowest_s:.1f} s")

    await for_each_language(attack)

    assert {name: each.rejected for name, each in cluster.accounts.items()} == dict.fromkeys(
        LANGUAGES, 0
    )
    assert await cluster.count_stuck_branches() == 0


async def test_pause_outlasts_a_kill_and_a_deadline_without_cancelling_a_paid_order(
    cluster: Site,
) -> None:
    orders = {
        f"{language}-{state}-{number}": (language, number)
        for language in LANGUAGES
        for state in ("paid", "unpaid")
        for number in range(3)
    }
    for order, (language, number) in orders.items():
        cluster.accounts[language].unpaid.add(order)
        step = trypact.saga(f"{language}.pay", order)
        await cluster.clients[number].execute(
            "order", [step], xid=order, timeout=30, wait_until="pending"
        )
    await cluster.limit_all("0")
    refunds = {each: await send_burst(cluster, each, "refund", "held", 30) for each in LANGUAGES}
    for account in cluster.accounts.values():
        account.unpaid = {order for order in account.unpaid if "unpaid" in order}

    cluster.coordinators[1].kill()
    await last_for(45)
    await cluster.start_coordinator(1)
    assert not any(refunds[name] & each.orders("read") for name, each in cluster.accounts.items())
    await cluster.limit_all("--reset")

    for order in orders:
        outcome = await cluster.clients[0].wait(order, request_timeout=DRAIN_MAX_S)
        assert outcome.confirmed == ("unpaid" not in order), order
    for language, account in cluster.accounts.items():
        await until_received(cluster, language, "refund", refunds[language])
        assert account.rejected == 0
    assert await cluster.count_stuck_branches() == 0


async def test_undeclared_rate_leaves_no_message_stuck_and_cancels_no_order(cluster: Site) -> None:
    async def attack(language: str) -> None:
        orders = await send_burst(cluster, language, "notify", "backlog", 200)
        # The buyers start later, because until the first 429 the backlog can use up a Try's budget.
        account = cluster.accounts[language]
        await until(lambda: len(account.orders("notify")) >= 60, seconds_max=DRAIN_MAX_S)
        slowest_s = await buy_each_second(cluster, language, "charge", 25)
        await until_received(cluster, language, "notify", orders)
        rejected = account.rejected
        print(f"{language}: {rejected} rejected, the slowest buyer has waited {slowest_s:.1f} s")
        assert rejected

    await for_each_language(attack)

    assert await cluster.count_stuck_branches() == 0

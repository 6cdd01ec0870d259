"""`trypact participant limit`, and what the other commands show of a limit."""

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from trypact_coordinator.journal.memory import MemoryStore

from tests.support.cli import Result, run
from tests.support.harness import MESSAGE, SAGA, Harness, branch, registration, run_harness
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.long_timeouts]
BEGUN = 3


@pytest.fixture
def store() -> MemoryStore:
    return MemoryStore()


@pytest_asyncio.fixture
async def harness(store: MemoryStore) -> AsyncIterator[Harness]:
    async with run_harness(store) as started:
        request = registration(started.participant.endpoint)
        for action in request.actions:
            action.rate_limit.name, action.rate_limit.per_second = "erp", 8
        await started.registry.Register(request)
        yield started


async def trypact(harness: Harness, *arguments: str) -> Result:
    return await run(*arguments, server=harness.server.address, columns="300")


async def limit(harness: Harness, *arguments: str) -> Result:
    return await trypact(harness, "participant", "limit", "inventory", *arguments)


async def test_limit_prints_the_resulting_rates_and_is_audited(
    harness: Harness, store: MemoryStore
) -> None:
    commands = [("2.5", "--only", "erp"), ("0", "--reason", "outage"), ("--reset",)]

    printed = [(await limit(harness, *each)).out.splitlines() for each in commands]

    lowered = "inventory/erp allows 2.5 requests a second instead of 8"
    assert printed == [[lowered], ["inventory is paused", "inventory/erp is paused"], [lowered]]
    entries = [row.entry for row in store.audit if row.entry.command == "limit"]
    assert [(each.target, each.detail, each.reason) for each in entries] == [
        ("inventory", "erp: 2.5 a second", ""),
        ("inventory", "paused", "outage"),
        ("inventory", "reset", ""),
    ]


async def test_limit_accepts_a_name_as_the_other_commands_show_it(harness: Harness) -> None:
    limit_erp = ("participant", "limit", "inventory/erp")

    results = [
        await trypact(harness, *limit_erp, "0"),
        await trypact(harness, *limit_erp, "5", "--only", "crm"),
        await limit(harness, "--reset", "--only", "inventory/erp"),
    ]

    assert [(each.code, each.out) for each in results] == [
        (0, "inventory/erp is paused\n"),
        (2, ""),
        (0, "inventory/erp allows 8 requests a second\n"),
    ]


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ((), "pass either RATE or --reset"),
        (("1", "--reset"), "pass either RATE or --reset"),
        (("2,5",), "not a valid float"),
        (("nan",), "or 0 for a pause"),
        (("0", "--only", "crm"), "that inventory declares (erp), got 'crm'"),
    ],
)
async def test_limit_rejects_invalid_arguments(
    harness: Harness, arguments: tuple[str, ...], error: str
) -> None:
    result = await limit(harness, *arguments)

    assert result.code
    assert error in " ".join(result.err.split())
    assert [each.per_second for each in harness.coordinator.pacing.statuses()] == [8]


@pytest.mark.parametrize(
    "fields", [{"kind": MESSAGE}, {"kind": SAGA}, {"kind": SAGA, "pivot": True}]
)
async def test_commands_show_a_call_that_waits_for_a_pause(harness: Harness, fields: dict) -> None:
    await limit(harness, "0")
    await harness.execute(branch(**fields), wait_until=BEGUN, timeout_ms=600_000)
    await until(harness.coordinator.pacing.waiting_branches)

    explained = " ".join((await trypact(harness, "tx", "explain", "x")).out.split())

    assert "which is sent when its rate limit allows it" in explained
    assert "busy" not in explained
    assert "End the pause when inventory may be called again" in explained
    assert "trypact participant limit inventory --reset" in explained
    assert "was sent" not in explained
    for text in (explained, (await trypact(harness, "participant", "list")).out):
        assert "inventory/erp is paused, and has had a queue for" in text
        assert "now of at least 1 call" in text
    findings = " ".join((await trypact(harness, "cluster")).err.split())
    assert "The rate limit inventory is paused" in findings
    assert "`trypact participant limit inventory --reset`" in findings

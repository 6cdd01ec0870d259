"""Registrations and heartbeats that two coordinators of one journal exchange."""

import asyncio

import pytest
from msgspec.structs import replace
from trypact_coordinator.core.errors import ParticipantUnavailable
from trypact_coordinator.core.transaction import Kind
from trypact_coordinator.journal.memory import MemoryJournal
from trypact_coordinator.ports import Instance
from trypact_coordinator.runtime.access.tokens import Tokens
from trypact_coordinator.runtime.clock import JournalClock
from trypact_coordinator.runtime.dispatch.rate_limits import RateLimits
from trypact_coordinator.runtime.jobs import Jobs, Stage
from trypact_coordinator.runtime.participants.registry import Registry
from trypact_coordinator.runtime.participants.registry_exchange import RegistryExchange
from trypact_coordinator.runtime.settings import RuntimeSettings

from tests.coordinator.runtime.scripted import SECOND, HandClock, branch
from tests.support.shared_store import SharedStore

ONE = Instance("inventory", "one", "stock:1", (("reserve", (Kind.TCC,)),), 0)


class Coordinators:
    """Two registries on one journal. `started` has the participants that registered, in order."""

    def __init__(self) -> None:
        self.clock = HandClock()
        self.started: list[str] = []
        # The number of requests for an exchange.
        self.requested = 0
        self.journal = MemoryJournal(SharedStore())
        self.first, self.second = (
            Registry(
                self.journal.objects,
                self.journal.find,
                self.clock,
                RuntimeSettings(),
                self.started.append,
                self._request,
            )
            for _ in range(2)
        )

    def _request(self) -> None:
        self.requested += 1

    async def exchange(self) -> None:
        await self.first.store.exchange(self.journal.cluster)
        await self.second.store.exchange(self.journal.cluster)


@pytest.fixture
async def coordinators() -> Coordinators:
    pair = Coordinators()
    await pair.journal.open("test")
    return pair


async def test_registration_is_known_to_other_coordinator(coordinators: Coordinators) -> None:
    await coordinators.first.register(ONE)
    await coordinators.exchange()

    coordinators.second.check([branch()])
    assert coordinators.started == ["inventory", "inventory"]
    assert await coordinators.second.renew("inventory", "one")

    coordinators.clock.us += SECOND
    await coordinators.first.register(replace(ONE, endpoint="stock:2"))
    await coordinators.exchange()
    assert coordinators.started == ["inventory"] * 4
    assert coordinators.second.overview() == coordinators.first.overview()


async def test_heartbeats_keep_an_instance_live_at_other_coordinator(
    coordinators: Coordinators,
) -> None:
    await coordinators.first.register(ONE)
    await coordinators.exchange()
    for _ in range(4):
        coordinators.clock.us += 5 * SECOND
        await coordinators.first.renew("inventory", "one", -17)
        await coordinators.exchange()

    coordinators.second.check([branch()])
    (view,) = coordinators.second.overview()
    assert view.clock_ahead_us == -17

    coordinators.clock.us += 15 * SECOND
    await coordinators.exchange()
    with pytest.raises(ParticipantUnavailable, match="has sent a heartbeat"):
        coordinators.second.check([branch()])


async def test_first_and_late_heartbeats_are_exchanged_at_once(coordinators: Coordinators) -> None:
    await coordinators.first.register(ONE)
    await coordinators.exchange()
    for seconds, requested in ((5, 1), (5, 1), (8, 2)):
        coordinators.clock.us += seconds * SECOND
        await coordinators.second.renew("inventory", "one")
        assert coordinators.requested == requested


async def test_deregistration_and_removal_are_exchanged(coordinators: Coordinators) -> None:
    await coordinators.first.register(ONE)
    await coordinators.exchange()
    await coordinators.first.deregister("inventory", "one")
    await coordinators.exchange()
    coordinators.second.check([branch()])
    coordinators.clock.us += 15 * SECOND
    with pytest.raises(ParticipantUnavailable, match="is deregistered"):
        coordinators.second.check([branch()])

    async def has_open() -> bool:
        return False

    await coordinators.first.removal.remove("inventory", has_open)
    await coordinators.exchange()
    assert coordinators.second.overview() == ()


async def test_calls_to_a_shared_address_have_the_keys_of_all_its_instances(
    coordinators: Coordinators,
) -> None:
    await coordinators.first.register(ONE)
    await coordinators.second.register(replace(ONE, instance="two"))
    keys = {
        coordinators.first.call_key("inventory", "one"),
        coordinators.second.call_key("inventory", "two"),
    }

    await coordinators.exchange()

    route = coordinators.first.route("inventory")
    assert route is not None
    assert len(keys) == 2
    assert [set(each.call_keys) for each in route.live(coordinators.clock.now())] == [keys, keys]


@pytest.mark.parametrize("turns", range(5))
async def test_exchange_stops_when_it_is_cancelled_just_after_a_request(turns: int) -> None:
    async def run_turns(count: int) -> None:
        for _ in range(count):
            await asyncio.sleep(0)

    journal, clock, settings, jobs = MemoryJournal(), JournalClock(), RuntimeSettings(), Jobs()
    await journal.open("one")
    registry = Registry(journal.objects, journal.find, clock, settings, lambda participant: None)
    tokens = Tokens(journal.objects, clock)
    exchange = RegistryExchange(
        journal,
        registry,
        tokens,
        RateLimits({}, journal.objects),
        clock,
        settings,
        lambda: None,
        lambda: True,
    )
    jobs.every(3_600, exchange.run_when_due, vital=True)
    await run_turns(10)
    exchange.request()
    await run_turns(turns)

    stopping = asyncio.create_task(jobs.stop(Stage.RUNTIME))

    await run_turns(10)
    assert stopping.done()
    assert not jobs.fatal.done()

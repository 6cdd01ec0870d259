"""The beginning and the end of a subscription, on virtual time and with default timing."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

import pytest
from msgspec.structs import replace
from trypact._shared.protocol import limits
from trypact_coordinator.core.errors import (
    LimitExceeded,
    Overloaded,
    ParticipantInUse,
    ShuttingDown,
    UnknownParticipant,
    UnknownTopic,
)
from trypact_coordinator.core.transaction import BranchSpec, Kind, Operation
from trypact_coordinator.ports import Instance
from trypact_coordinator.runtime.jobs import Stage

from tests.coordinator.sim.deploys import LAPSE_S, Site, instance_of, run

pytestmark = [pytest.mark.one_case, pytest.mark.long, pytest.mark.usefixtures("silent_log")]
on_one_and_three = pytest.mark.parametrize("coordinators", [1, 3])

NEW = BranchSpec("b", Kind.MESSAGE, "", topic="new")


def release(name: str, **verbs: str) -> Instance:
    actions = tuple((verb, (Kind.MESSAGE,)) for verb in dict.fromkeys(verbs.values()))
    return Instance("bank", name, name, actions, 0, topics=tuple(verbs.items()))


def subscribers(site: Site, topic: str) -> set[tuple[str, ...]]:
    """Return the distinct results of all coordinators."""
    return {tuple(each.registry.subscribers(topic)) for each in site.coordinators}


@on_one_and_three
def test_messages_wait_during_a_rollback_and_its_restarts(coordinators: int) -> None:
    async def scenario(site: Site) -> None:
        await site.start("new-1")
        await site.stop("new-1")
        assert "`trypact participant unsubscribe bank new`" in await site.start("old-1")
        await site.coordinators[0].registration.remove_instance("bank", "new-1")
        for number in (1, 2):
            await site.order(NEW)
            await site.crash(f"old-{number}")
            await site.start_coordinators(coordinators)
            await asyncio.sleep(LAPSE_S)
            await site.start(f"old-{number + 1}")
        assert site.coordinators[0].registry.overview()[0].unserved_topics == ("new",)
        assert not site.effects

        await site.start("new-2")
        await asyncio.sleep(LAPSE_S)

        assert [site.effects[each.xid] for each in site.orders] == [{Operation.DELIVER}] * 2
        assert await site.ended_subscriptions() == []

    run(scenario, coordinators)


def test_renamed_handler_precedes_the_inherited_one_while_it_is_down() -> None:
    async def scenario(site: Site) -> None:
        await site.start("new-1")
        await site.stop("new-1")
        await site.start("old-1")
        await site.start("old-2", replace(instance_of("old-2"), topics=(("new", "on_both"),)))
        await site.stop("old-2")

        assert subscribers(site, "new") == {("bank.on_both",)}

    run(scenario, 1)


@on_one_and_three
def test_waiting_messages_and_copies_follow_their_topics_to_other_actions(
    coordinators: int,
) -> None:
    async def send(site: Site) -> None:
        for topic in ("paid", "sent"):
            await site.order(BranchSpec("b", Kind.MESSAGE, "", topic=topic))
            await site.order(
                BranchSpec("b", Kind.MESSAGE, "bank.update", topic=topic, is_event_copy=True)
            )

    async def scenario(site: Site) -> None:
        await site.start("one", release("one", paid="update", sent="update"))
        await site.crash("one")
        await send(site)
        await asyncio.sleep(300)

        assert await site.start("two", release("two", paid="on_paid", sent="on_sent")) == ""
        await send(site)
        await asyncio.sleep(3)

        for xid, branch, _ in site.orders:
            assert site.served_by[xid] == ["two"]
            assert (await site.get(xid)).branches[0].spec.action == f"bank.on_{branch.topic}"

    run(scenario, coordinators)


@pytest.mark.parametrize(
    "new", [{"paid": "b", "sent": "a"}, {"paid": "c", "sent": "b"}], ids=["swap", "rename"]
)
def test_message_reaches_only_the_handler_of_its_topic_while_two_releases_run(
    new: dict[str, str],
) -> None:
    releases = {"one": {"paid": "a", "sent": "b"}, "two": new}

    async def scenario(site: Site) -> None:
        for name, verbs in releases.items():
            await site.start(name, release(name, **verbs))
        for topic in ("paid", "sent") * 4:
            await site.order(BranchSpec("b", Kind.MESSAGE, "", topic=topic))
        await asyncio.sleep(3)

        for xid, branch, _ in site.orders:
            (name,) = site.served_by[xid]
            action = (await site.get(xid)).branches[0].spec.action
            assert action == f"bank.{releases[name][branch.topic]}"

    run(scenario, 1)


def test_plain_action_gets_the_waiting_messages_once_the_subscription_has_ended() -> None:
    async def scenario(site: Site) -> None:
        await site.start("new-1")
        await site.stop("new-1")
        await site.start("new-2", replace(instance_of("new-2"), topics=()))
        order = await site.order(NEW)
        await asyncio.sleep(LAPSE_S)
        assert not site.effects

        await site.coordinators[0].registration.unsubscribe("bank", "new")
        await asyncio.sleep(70)

        assert site.served_by[order.xid] == ["new-2"]

    run(scenario, 1)


@on_one_and_three
@pytest.mark.parametrize("end", [Site.stop, Site.crash])
def test_unsubscribe_ends_a_subscription_for_good(
    end: Callable[[Site, str], Awaitable[None]], coordinators: int
) -> None:
    async def scenario(site: Site) -> None:
        unsubscribe = site.coordinators[-1].registration.unsubscribe
        await site.start("new-1")
        await site.start("old-1")
        with pytest.raises(ParticipantInUse, match="the code of new-1 subscribes 'bank' to 'new'"):
            await unsubscribe("bank", "new")
        await end(site, "new-1")
        await asyncio.sleep(LAPSE_S)

        await unsubscribe("bank", "new")

        assert subscribers(site, "new") == {()}
        with pytest.raises(UnknownTopic, match="its topics: both, old"):
            await unsubscribe("bank", "new")
        with pytest.raises(UnknownParticipant):
            await unsubscribe("bnak", "old")
        # Its process may only have been frozen, and must then subscribe again.
        assert not await site.coordinators[0].registry.renew("bank", "new-1")
        assert await site.start("old-2") == ""
        await site.start_coordinators(coordinators)
        assert subscribers(site, "new") == {()}
        assert subscribers(site, "old") == {("bank.on_old",)}

    run(scenario, coordinators)


def test_inherited_topic_is_stored_apart_from_the_declared_ones() -> None:
    async def scenario(site: Site) -> None:
        await site.start("new-1")
        await site.start("old-1")

        rows = await site.coordinators[0].objects.all(Instance)

        assert dict(rows[1].topics).keys() == {"both", "old"}
        assert dict(rows[1].inherited_topics).keys() == {"new"}

    run(scenario, 1)


def test_registration_is_rejected_when_it_would_inherit_too_many_subscriptions() -> None:
    def release(verb: str, count: int) -> Instance:
        topics = tuple((f"{verb}.t{number}", verb) for number in range(count))
        return Instance("bank", "one", "one", ((verb, (Kind.MESSAGE,)),), 0, topics=topics)

    async def scenario(site: Site) -> None:
        registry = site.coordinators[0].registry
        await registry.register(release("first", limits.INHERITED_TOPICS_MAX))
        await registry.register(release("second", 1))

        with pytest.raises(LimitExceeded, match="lack 257"):
            await registry.register(release("third", 0))

        assert len(await registry.subscriptions()) == limits.INHERITED_TOPICS_MAX + 1

    run(scenario, 1)


@pytest.mark.parametrize("phase_s", [0.1, 0.45, 1.3, 2.45])
def test_registration_returns_once_all_coordinators_have_its_subscription(phase_s: float) -> None:
    async def start(site: Site, name: str) -> None:
        await site.start(name, pause_s=0)
        assert subscribers(site, "new") == {("bank.on_new",)}

    async def scenario(site: Site) -> None:
        now, registry = asyncio.get_running_loop().time, site.coordinators[1].registry
        await site.start("old-1", pause_s=10 + phase_s)
        began_at = now()

        starting = asyncio.gather(start(site, "new-1"), start(site, "new-2"))
        await asyncio.sleep(0.05)
        # The new instances lack their call key, so they would reject a call.
        assert [each.address for each in registry.live_endpoints("bank")] == ["old-1"]
        await starting

        assert now() - began_at < 1
        assert len(registry.live_endpoints("bank")) == 3
        await asyncio.sleep(10)
        began_at = now()
        await start(site, "new-3")
        assert now() - began_at < 0.01

    run(scenario, 3)


def test_registration_must_be_retried_while_a_coordinator_does_not_load_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(site: Site) -> None:
        now, is_thawed = asyncio.get_running_loop().time, asyncio.Event()
        frozen = site.coordinators[-1].registry.store
        exchange = frozen.exchange

        async def exchange_later(cluster: object) -> None:
            await is_thawed.wait()
            await exchange(cluster)

        monkeypatch.setattr(frozen, "exchange", exchange_later)
        await asyncio.sleep(3)
        began_at = now()

        with pytest.raises(Overloaded, match="has not loaded the new subscription of 'bank'"):
            await site.start("new-1")

        assert now() - began_at < 2
        is_thawed.set()
        await site.start("new-1", pause_s=0)
        assert subscribers(site, "new") == {("bank.on_new",)}

    run(scenario, 3)


@pytest.mark.parametrize("stopped", [Stage.RUNTIME, Stage.LEASE], ids=["lease", "no lease"])
def test_frozen_coordinator_lists_a_subscriber_that_has_not_waited_for_it(stopped: Stage) -> None:
    async def scenario(site: Site) -> None:
        frozen = site.coordinators[-1]
        exchange = frozen.registry_exchange
        await site.start("old-1")
        await exchange.next()
        await frozen.jobs.stop(stopped)
        mail = replace(instance_of("old-1"), participant="mail")
        registered = None
        while not registered:
            with contextlib.suppress(Overloaded):
                registered = await site.coordinators[0].registration.register(mail)

        listing = asyncio.create_task(exchange.subscribers("old"))
        await asyncio.sleep(0.01)
        await exchange.run_when_due()

        assert await listing == ["bank.on_old", "mail.on_old"]

    run(scenario, 2)


def test_stopping_coordinator_does_not_claim_that_a_topic_has_no_subscriber() -> None:
    async def scenario(site: Site) -> None:
        await asyncio.sleep(1)
        stopping = site.coordinators.pop()
        await stopping.stop(0)

        with pytest.raises(ShuttingDown):
            await stopping.registry_exchange.subscribers("new")

    run(scenario, 2)

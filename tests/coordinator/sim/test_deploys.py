"""Deploys of a participant under load, on virtual time and with default timing."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest
import structlog
from msgspec.structs import replace
from structlog.testing import capture_logs
from trypact_coordinator.core.transaction import (
    BranchSpec,
    Kind,
    Operation,
    State,
)
from trypact_coordinator.server.explain.explanation import explain

from tests.coordinator.sim.deploys import BRANCHES, EFFECTS, LAPSE_S, Site, instance_of, run
from tests.support.marks import soak_except

pytestmark = [pytest.mark.one_case, pytest.mark.long, pytest.mark.usefixtures("silent_log")]
on_one_and_three = pytest.mark.parametrize("coordinators", [1, 3])

# Each deploy begins with "old-1" and "old-2", and returns the release that remains.


async def rolling_deploy(site: Site) -> str:
    for number in (1, 2):
        await site.start(f"new-{number}")
        await site.expect("old", "new")
        await site.stop(f"old-{number}")
    return "new"


async def rollback(site: Site) -> str:
    await site.start("new-1")
    await site.stop("old-1")
    await site.start("old-3")
    await site.expect("old", "new")
    await site.stop("new-1")
    return "old"


async def stop_and_start(site: Site) -> str:
    await site.stop("old-1")
    await site.stop("old-2")
    await asyncio.sleep(LAPSE_S)
    await site.expect("old", is_down=True)
    await site.start("new-1")
    return "new"


async def crashed_canary(site: Site) -> str:
    await site.start("new-1")
    await site.expect("old", "new")
    await site.crash("new-1")
    await site.start("old-3")
    await asyncio.sleep(LAPSE_S)
    return "old"


@pytest.mark.parametrize("coordinators", soak_except([1, 3], 1))
@pytest.mark.parametrize("deploy", [rolling_deploy, rollback, stop_and_start, crashed_canary])
def test_deploy_loses_no_transaction_and_no_message(
    deploy: Callable[[Site], Awaitable[str]], coordinators: int
) -> None:
    async def scenario(site: Site) -> None:
        await site.start("old-1")
        await site.start("old-2")
        load = asyncio.create_task(site.load())
        await site.expect("old")
        release = await deploy(site)
        await site.expect(release)
        load.cancel()
        await asyncio.sleep(90)

        always = BRANCHES["both"] + (BRANCHES["old"] if release == "old" else [])
        waiting = []
        for xid, branch, is_accepted in site.orders:
            if not is_accepted:
                assert branch not in always or (deploy is stop_and_start and not branch.topic)
                assert not site.effects[xid]
            elif site.effects[xid] != EFFECTS[branch.kind]:
                assert branch not in BRANCHES["both"] + BRANCHES[release]
                text = explain(await site.get(xid), site.coordinators[0].clock.now())
                assert "no live instance serves bank." in text
                waiting.append((xid, branch))
        for each in site.coordinators:
            assert not each.operators.queue_status("bank").is_unresponsive

        await site.start("new-9" if release == "old" else "old-9")
        await asyncio.sleep(3)
        for xid, branch in waiting:
            if (await site.get(xid)).state is State.CANCELLED:
                assert site.effects[xid] - {Operation.TRY} == {Operation.CANCEL}
            else:
                assert site.effects[xid] == EFFECTS[branch.kind]

    run(scenario, coordinators)


@on_one_and_three
@pytest.mark.parametrize("successor", ["old-1", "new-1"], ids=["same_address", "new_address"])
@pytest.mark.parametrize("end", [Site.stop, Site.crash])
def test_short_gap_between_instances_loses_no_transaction(
    end: Callable[[Site, str], Awaitable[None]], successor: str, coordinators: int
) -> None:
    async def scenario(site: Site) -> None:
        await site.start("old-1")
        # Shortly before the next heartbeat, when the least time remains.
        await asyncio.sleep(1.4)
        await end(site, "old-1")
        for _ in range(10):
            await asyncio.sleep(1)
            await site.order(BranchSpec("b", Kind.TCC, "bank.both"))
        await site.start(successor)
        await asyncio.sleep(1)

        assert [site.effects[each.xid] for each in site.orders] == [EFFECTS[Kind.TCC]] * 10

    run(scenario, coordinators)


@pytest.mark.parametrize("coordinators", soak_except([1, 3], 1))
@pytest.mark.parametrize("second", [Site.stop, Site.crash])
@pytest.mark.parametrize("first", [Site.stop, Site.crash])
def test_subscriptions_of_the_last_live_instances_outlast_a_restart(
    first: Callable[[Site, str], Awaitable[None]],
    second: Callable[[Site, str], Awaitable[None]],
    coordinators: int,
) -> None:
    async def scenario(site: Site) -> None:
        await site.start("old-1")
        await asyncio.sleep(60)
        # An operator ends this subscription, long before the other instances stop.
        await site.start("new-2", replace(instance_of("new-2"), topics=(("canary", "on_new"),)))
        await site.crash("new-2")
        await site.start("new-1")
        await asyncio.sleep(60)
        await site.coordinators[0].registration.unsubscribe("bank", "canary")
        await first(site, "old-1")
        await asyncio.sleep(2)
        await second(site, "new-1")
        await asyncio.sleep(60)

        for _ in range(2):
            for topic in ("old", "new", "canary"):
                await site.order(BranchSpec("b", Kind.MESSAGE, "", topic=topic))
            await site.start_coordinators(coordinators)
        await site.start("old-3")
        await site.start("new-3")
        await asyncio.sleep(10)

        assert [each.branch.topic for each in site.orders if each.is_accepted] == ["old", "new"] * 2
        assert list(site.effects.values()) == [{Operation.DELIVER}] * 4

    run(scenario, coordinators)


@on_one_and_three
@pytest.mark.parametrize("end", soak_except([Site.stop, Site.crash], Site.crash))
def test_restart_loses_no_message_when_a_crashed_canary_has_not_lapsed(
    end: Callable[[Site, str], Awaitable[None]], coordinators: int
) -> None:
    async def scenario(site: Site) -> None:
        await site.start("old-1")
        await site.start("new-1")
        load = asyncio.create_task(site.load())
        await asyncio.sleep(2.5)
        await site.crash("new-1")
        await asyncio.sleep(1)
        await end(site, "old-1")
        await asyncio.sleep(LAPSE_S)
        load.cancel()
        await site.start("old-1")
        await asyncio.sleep(10)

        assert {len(site.effects[o.xid]) for o in site.orders if o.branch.topic == "old"} == {1}

    run(scenario, coordinators)


@on_one_and_three
@pytest.mark.parametrize("end", [Site.stop, Site.crash])
def test_messages_wait_while_the_only_new_instance_restarts_beside_an_old_one(
    end: Callable[[Site, str], Awaitable[None]], coordinators: int
) -> None:
    async def scenario(site: Site) -> None:
        await site.start("old-1")
        await site.start("new-1")
        await end(site, "new-1")
        for _ in range(LAPSE_S):
            await site.order(BranchSpec("b", Kind.MESSAGE, "", topic="new"))
            await asyncio.sleep(2)
        await site.start("new-2")
        await asyncio.sleep(10)

        assert [site.effects[each.xid] for each in site.orders] == [{Operation.DELIVER}] * LAPSE_S
        assert await site.ended_subscriptions() == []

    run(scenario, coordinators)


@on_one_and_three
@pytest.mark.parametrize("is_in_place", [False, True], ids=["new_name", "same_name"])
def test_messages_wait_during_the_rollback_of_a_topic_until_an_operator_ends_it(
    is_in_place: bool, coordinators: int
) -> None:
    async def scenario(site: Site) -> None:
        name = "old-1" if is_in_place else "new-1"
        await site.start("old-1")
        await site.stop("old-1")

        row = replace(instance_of("old-1"), instance=name, endpoint=name)
        rolled_back = replace(row, topics=(("both", "on_both"), ("other", "on_old")))
        assert "unsubscribe bank old" in await site.start(name, rolled_back)
        first = await site.order(BranchSpec("b", Kind.MESSAGE, "", topic="old"))
        await asyncio.sleep(LAPSE_S)
        assert site.coordinators[0].registry.overview()[0].unserved_topics == ("old",)
        assert not site.effects
        await site.start("old-2")
        assert site.served_by[first.xid] == ["old-2"]
        await site.stop("old-2")
        await site.order(BranchSpec("b", Kind.MESSAGE, "", topic="old"))

        structlog.configure(wrapper_class=structlog.make_filtering_bound_logger("warning"))
        with capture_logs() as logs:
            await site.coordinators[0].registration.unsubscribe("bank", "old")
            await asyncio.sleep(70)

        assert site.effects.keys() == {first.xid}
        assert not (await site.order(BranchSpec("b", Kind.MESSAGE, "", topic="old"))).is_accepted
        why = "old: the latest registration, of old-2, does not have this topic"
        assert await site.ended_subscriptions() == [why] * coordinators
        topics = [each["topic"] for each in logs if each["event"] == "subscription ended"]
        assert topics == ["old"] * coordinators

    run(scenario, coordinators)


def test_message_is_delivered_once_when_a_release_renames_its_handler() -> None:
    async def scenario(site: Site) -> None:
        async def receivers() -> list[str]:
            order = await site.order(BranchSpec("b", Kind.MESSAGE, "", topic="both"))
            await asyncio.sleep(3)
            return [b.spec.action for b in (await site.get(order.xid)).branches]

        await site.start("old-1")
        await site.start("new-1", replace(instance_of("new-1"), topics=(("both", "on_new"),)))
        assert await receivers() == ["bank.on_new"]
        await site.crash("new-1")
        # This delivery fails, and shows that the instance is unreachable.
        assert await receivers() == ["bank.on_new"]
        assert await receivers() == ["bank.on_both"]

    run(scenario, 1)

"""The instance of a Try gets the first Confirm or Cancel of its branch, on virtual time."""

import asyncio

import pytest
from trypact._shared.protocol import limits
from trypact.v1 import registry_pb2
from trypact_coordinator.core.events import CommitRequested
from trypact_coordinator.core.transaction import BranchSpec, Kind, Spec
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil
from trypact_coordinator.server.registry_service import RegistryService

from tests.coordinator.sim.deploys import LAPSE_S, Site, run

pytestmark = pytest.mark.usefixtures("silent_log")

TCC = BranchSpec("b", Kind.TCC, "bank.both")
# Only the instances of the new release serve this action.
SAGA = BranchSpec("b", Kind.SAGA, "bank.book")
WAIT_S = limits.DEREGISTRATION_WAIT_MS_MAX / 1000


async def hold(site: Site, xid: str, branch: BranchSpec = TCC) -> None:
    spec = Spec(xid, "order", 300_000, b"1", interactive=True)
    await site.coordinators[0].initiators.try_branch(xid, spec, branch)


async def end(site: Site, xid: str, *, commits: bool = True) -> None:
    initiators = site.coordinators[0].initiators
    if commits:
        await initiators.commit(xid, CommitRequested(branch_ids=("b",)), WaitUntil.SETTLED)
    else:
        await initiators.rollback(xid, "no", (), WaitUntil.SETTLED)


async def leave(site: Site, name: str, process_id: str = "") -> float:
    """Deregister an instance, end it at the response, and return the seconds until then."""
    request = registry_pb2.DeregisterRequest(
        participant="bank", instance=name, process_id=process_id
    )
    began = asyncio.get_running_loop().time()
    await RegistryService(site.coordinators[0]).Deregister(request, None)
    await site.crash(name)
    return asyncio.get_running_loop().time() - began


def split(site: Site) -> list[str]:
    return [xid for xid, names in site.served_by.items() if len(set(names)) > 1]


def test_rolling_deploy_splits_no_branch_and_leaves_no_entry() -> None:
    async def scenario(site: Site) -> None:
        await site.start("old-1", pause_s=0)
        load = asyncio.create_task(site.load())
        await site.start("new-1")
        assert 0 < await leave(site, "old-1") < WAIT_S
        await asyncio.sleep(1)
        load.cancel()
        await asyncio.sleep(5)

        assert {("old-1",) * 2, ("new-1",) * 2} <= set(map(tuple, site.served_by.values()))
        assert split(site) == []
        assert not site.coordinators[0].affinity.endpoints

    run(scenario, 1)


@pytest.mark.parametrize(("branch", "commits"), [(TCC, True), (TCC, False), (SAGA, False)])
def test_instance_gets_its_branch_after_an_eviction_and_a_new_call_key(
    branch: BranchSpec, commits: bool
) -> None:
    async def scenario(site: Site) -> None:
        for name in ("new-1", "new-2", "new-3"):
            await site.start(name, pause_s=0)
        for xid in "abcd":
            await hold(site, xid, branch)
        await site.coordinators[0].registry.rotate_call_key("bank")
        await asyncio.sleep(30)
        assert len(site.coordinators[0]) == 0

        for xid in "abcd":
            await end(site, xid, commits=commits)

        assert [len(names) for names in site.served_by.values()] == [2] * 4
        assert split(site) == []

    run(scenario, 1)


def test_deregistration_waits_a_second_for_branches_that_then_go_to_any_instance() -> None:
    async def scenario(site: Site) -> None:
        await site.start("old-1", pause_s=0)
        await hold(site, "soon")
        await hold(site, "late")
        await site.start("new-1")
        await site.start("new-2")
        assert await leave(site, "new-2") == 0

        leaving = asyncio.create_task(leave(site, "old-1"))
        await asyncio.sleep(WAIT_S / 2)
        await hold(site, "new")
        await end(site, "soon")
        assert await leaving == pytest.approx(WAIT_S)
        await end(site, "late")

        expected = {"soon": ["old-1", "old-1"], "late": ["old-1", "new-1"], "new": ["new-1"]}
        assert site.served_by == expected
        assert (await site.get("late")).branches[0].attempt == 1

    run(scenario, 1)


def test_deregistration_of_another_process_does_not_wait() -> None:
    async def scenario(site: Site) -> None:
        await site.start("old-1", pause_s=0)
        await hold(site, "x")

        assert await leave(site, "old-1", "its predecessor") == 0

    run(scenario, 1)


@pytest.mark.parametrize("has_lapsed", [False, True])
def test_crashed_instance_delays_no_call_once_its_crash_is_known(has_lapsed: bool) -> None:
    async def scenario(site: Site) -> None:
        await site.start("old-1", pause_s=0)
        await hold(site, "first", BranchSpec("b", Kind.TCC, "bank.old"))
        await hold(site, "second")
        await site.start("old-2")
        await site.crash("old-1")
        if has_lapsed:
            await asyncio.sleep(LAPSE_S)
        else:
            # The call of another action finds the port closed.
            await end(site, "first")

        await end(site, "second")

        assert (await site.get("second")).branches[0].attempt == 1
        assert site.served_by["second"] == ["old-1", "old-2"]

    run(scenario, 1)


def test_affinity_forgets_the_oldest_branch_at_its_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "AFFINITY_BRANCHES_MAX", 2)

    async def scenario(site: Site) -> None:
        await site.start("old-1", pause_s=0)
        for xid in "abc":
            await hold(site, xid)

        assert list(site.coordinators[0].affinity.endpoints) == [("b", "b"), ("c", "b")]
        await end(site, "a")

    run(scenario, 1)

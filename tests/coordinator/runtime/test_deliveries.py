"""Deliveries that are added to a transaction with Try or Commit."""

import asyncio
from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace
from trypact._shared.protocol.limits import BRANCHES_MAX
from trypact_coordinator.core.errors import (
    InvalidArgument,
    LimitExceeded,
    UnknownAction,
    UnknownTransaction,
)
from trypact_coordinator.core.events import CommitRequested, Ok
from trypact_coordinator.core.transaction import BranchSpec, DeliverOn, Kind
from trypact_coordinator.ports import Instance
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil

from tests.coordinator.runtime.scripted import SECOND
from tests.coordinator.runtime.shop import COUPON, STOCK, ScriptedCoordinator, spec_of


@pytest.fixture
async def shop() -> AsyncIterator[ScriptedCoordinator]:
    shop = ScriptedCoordinator(RuntimeSettings())
    await shop.open()
    yield shop
    await shop.coordinator.stop(grace_ms=0)


async def test_repeated_deliveries_are_accepted_without_live_participant(
    shop: ScriptedCoordinator,
) -> None:
    """The initiator retries requests after the participant was deregistered."""
    paid = BranchSpec("paid", Kind.MESSAGE, "", topic="order.paid", on=DeliverOn.ANY)
    points = Instance("points", "1", "points:1", (("add", (Kind.MESSAGE,)),), 0)
    subscribed = replace(points, topics=(("order.paid", "add"),))
    await shop.coordinator.registry.register(subscribed)
    spec = spec_of("x", interactive=True)
    trying = asyncio.create_task(shop.coordinator.initiators.try_branch("x", spec, STOCK, (paid,)))
    await shop.answer(Ok())
    await trying
    await shop.coordinator.registry.register(points)
    await shop.coordinator.registry.deregister("points", "1")

    await shop.coordinator.initiators.try_branch("x", spec, STOCK, (paid,))
    for _ in range(2):
        tx = await shop.coordinator.initiators.commit(
            "x", CommitRequested((paid,), ("stock",)), WaitUntil.DECIDED
        )
    assert [branch.spec.id for branch in tx.branches] == ["stock", "paid#1"]


@pytest.mark.parametrize("kind", [Kind.MESSAGE, Kind.NOTICE])
@pytest.mark.parametrize("is_deregistered", [False, True])
async def test_every_request_accepts_deliveries_without_a_live_receiver(
    shop: ScriptedCoordinator, kind: Kind, is_deregistered: bool
) -> None:
    coordinator, delivery = shop.coordinator, BranchSpec("sms", kind, "sms.send", on=DeliverOn.ANY)
    await coordinator.registry.register(Instance("sms", "1", "sms:1", (("send", (kind,)),), 0))
    if is_deregistered:
        await coordinator.registry.deregister("sms", "1")
    else:
        shop.now_us += 20 * SECOND
        await coordinator.registry.renew("inventory", "1")

    spec = spec_of("try", interactive=True)
    trying = asyncio.create_task(coordinator.initiators.try_branch("try", spec, STOCK, (delivery,)))
    await shop.answer(Ok())
    await trying
    await coordinator.initiators.commit(
        "try", CommitRequested((), ("stock", "sms")), WaitUntil.DECIDED
    )
    await shop.answer(Ok(), calls=2 if is_deregistered else 1)
    for xid in ("commit", "rollback"):
        await coordinator.initiators.begin(spec_of(xid, interactive=True))
    await coordinator.initiators.commit("commit", CommitRequested((delivery,)), WaitUntil.DECIDED)
    await coordinator.initiators.rollback("rollback", "", (delivery,), WaitUntil.DECIDED)
    await shop.execute("execute", delivery)

    delivered = [call.xid for call in shop.transport.sent if call.branch == delivery]
    # A lapsed receiver gets no calls.
    assert delivered == (["try", "commit", "rollback", "execute"] if is_deregistered else [])
    for xid in ("try", "commit", "rollback", "execute"):
        assert (await coordinator.initiators.get(xid)).branch("sms") is not None
    with pytest.raises(UnknownAction, match="did you mean 'send'"):
        await shop.execute("misspelt", replace(delivery, action="sms.sent"))


async def test_try_branch_as_delivery_is_rejected(
    shop: ScriptedCoordinator,
) -> None:
    spec = spec_of("x", interactive=True)
    with pytest.raises(InvalidArgument, match=r"deliveries\[0\]\.kind must be .*, got tcc"):
        await shop.coordinator.initiators.try_branch("x", spec, STOCK, (COUPON,))
    with pytest.raises(UnknownTransaction):
        await shop.coordinator.initiators.get("x")


async def test_topic_subscribers_count_towards_branch_limit(shop: ScriptedCoordinator) -> None:
    paid = BranchSpec("paid", Kind.MESSAGE, "", topic="order.paid")
    registry = shop.coordinator.registry
    for number in range(BRANCHES_MAX):
        actions, topics = (("add", (Kind.MESSAGE,)),), (("order.paid", "add"),)
        await registry.register(
            Instance(f"points{number}", "1", f"points:{number}", actions, 0, topics=topics)
        )
    with pytest.raises(LimitExceeded, match="branches must have at most 256 items, got 257"):
        await shop.coordinator.initiators.execute(spec_of("x"), (STOCK, paid), WaitUntil.DECIDED)
    with pytest.raises(UnknownTransaction):
        await shop.coordinator.initiators.get("x")

    await registry.register(Instance("points0", "1", "points:0", (("add", (Kind.MESSAGE,)),), 0))
    await shop.coordinator.registration.unsubscribe("points0", "order.paid")
    executed = asyncio.create_task(
        shop.coordinator.initiators.execute(spec_of("x"), (STOCK, paid), WaitUntil.DECIDED)
    )
    await shop.answer(Ok())
    assert len((await executed).branches) == BRANCHES_MAX

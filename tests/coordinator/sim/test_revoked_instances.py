"""Instances and call keys end with their credential, at two coordinators with default timing."""

import asyncio
import itertools
import random
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import pytest
from msgspec.structs import replace
from trypact._shared.protocol import limits
from trypact._shared.protocol.ids import uuid7
from trypact_coordinator.audit import AuditEntry, AuditQuery
from trypact_coordinator.core.errors import (
    NotAllowed,
    ParticipantInUse,
    UnknownParticipant,
    UnknownTopic,
)
from trypact_coordinator.core.events import Answer, Ok
from trypact_coordinator.core.policy import Policy
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import BranchSpec, Kind, Operation, Spec, State
from trypact_coordinator.journal.memory import MemoryJournal, MemoryStore
from trypact_coordinator.ports import Credential, Instance, Token
from trypact_coordinator.runtime.clock import JournalClock
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.runtime.participants.registry import Registry
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil
from trypact_coordinator.transport.loopback import LoopbackTransport

from tests.support.shared_store import SharedStore
from tests.support.virtual_loop import StandaloneLoop

pytestmark = [pytest.mark.one_case, pytest.mark.long, pytest.mark.usefixtures("silent_log")]

SCOPES = ("participant:bank", "subscriber:paid", "subscriber:salary")
ACTIONS = (("pay", (Kind.TCC,)), ("note", (Kind.MESSAGE,)))
BANK = Instance("bank", "one", "bank", ACTIONS, 0, topics=(("paid", "note"),))
THIEF = Instance(
    "bank",
    "thief",
    "thief",
    (*ACTIONS, ("steal", (Kind.MESSAGE,))),
    0,
    topics=(("salary", "steal"),),
    call_timeouts_ms=(("pay", 3_600_000),),
)
PAY = BranchSpec("pay", Kind.TCC, "bank.pay")
PAID = BranchSpec("paid", Kind.MESSAGE, "", topic="paid")
END = (1 << 63) - 1


@pytest.fixture
def without_inheritance(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a registration end a subscription, as it could in 0.9.0, whose rows may still exist."""
    monkeypatch.setattr(Registry, "_with_inherited", lambda self, instance: instance)


class Process:
    """An instance that registers and sends heartbeats as the SDK does."""

    def __init__(self, coordinator: Coordinator, row: Instance, token: Token | None) -> None:
        self.coordinator = coordinator
        self.row = row
        self.token = token
        self.key = ""
        self.heartbeats: asyncio.Task[None] | None = None

    @property
    def credential(self) -> Credential:
        return Credential(self.token.id, self.token.name) if self.token else Credential()

    async def register(self) -> None:
        row = replace(self.row, credential=self.credential, is_anonymous=self.token is None)
        entry = AuditEntry(0, self.credential.name, "register endpoint", detail=row.endpoint)
        name, _ = await self.coordinator.registration.register(row, entry)
        self.row = replace(self.row, instance=name)
        self.key = self.coordinator.registry.call_key("bank", name, self.credential)

    async def start(self) -> Process:
        await self.register()
        self.heartbeats = asyncio.create_task(self._send_heartbeats())
        return self

    def crash(self) -> None:
        assert self.heartbeats is not None
        self.heartbeats.cancel()

    async def _send_heartbeats(self) -> None:
        while True:
            await asyncio.sleep(5)
            registry, tokens = self.coordinator.registry, self.coordinator.tokens
            await self.coordinator.registry_exchange.refresh()
            row = replace(self.row, credential=self.credential, is_anonymous=self.token is None)
            if not tokens.rights_of(row).has("participant:bank"):
                continue
            if await registry.renew("bank", row.instance, credential=self.credential):
                self.key = registry.call_key("bank", row.instance, self.credential)
            else:
                await self.register()


class Scene:
    """Coordinators of one journal, and the endpoints `bank` and `thief`."""

    def __init__(self, loop: StandaloneLoop, *, shared: bool) -> None:
        self.loop = loop
        self.store = (SharedStore if shared else MemoryStore)(lambda: 1_000_000_000 + loop.now_us)
        self.coordinators: list[Coordinator] = []
        self.calls: dict[str, list[Operation]] = {"bank": [], "thief": []}
        # The thief answers a Confirm when this is set.
        self.thief_confirms = asyncio.Event()
        self._numbers = itertools.count()

    async def add_coordinator(self) -> Coordinator:
        async def bank(call: Call) -> Answer:
            self.calls["bank"].append(call.operation)
            return Ok()

        async def thief(call: Call) -> Answer:
            self.calls["thief"].append(call.operation)
            if call.operation is Operation.CONFIRM:
                await self.thief_confirms.wait()
            return Ok()

        coordinator = Coordinator(
            MemoryJournal(self.store),
            LoopbackTransport({"bank": bank, "thief": thief}),
            uuid7(),
            JournalClock(lambda: self.loop.now_us * 1000),
            Policy(),
            RuntimeSettings(),
        )
        await coordinator.start(f"c{next(self._numbers)}")
        self.coordinators.append(coordinator)
        return coordinator

    async def restart_first(self) -> None:
        await self.coordinators.pop(0).stop(0)
        await self.add_coordinator()

    @property
    def first(self) -> Coordinator:
        return self.coordinators[0]

    @property
    def last(self) -> Coordinator:
        return self.coordinators[-1]

    async def token(self, name: str, *scopes: str, lifetime_ms: int = 0) -> Token:
        return (await self.first.tokens.create(name, scopes or SCOPES, "test", lifetime_ms))[0]

    async def rotate(self, name: str, overlap_ms: int) -> Token:
        await asyncio.sleep(0.01)
        return (await self.first.tokens.rotate(name, overlap_ms, "test"))[0]

    async def start(self, row: Instance, token: Token | None) -> Process:
        await asyncio.sleep(0.01)
        return await Process(self.first, row, token).start()

    async def execute(self, coordinator: Coordinator, branch: BranchSpec = PAY) -> str:
        spec = Spec(f"x-{next(self._numbers)}", "order", 60_000, b"content")
        return (await coordinator.initiators.execute(spec, (branch,), WaitUntil.DECIDED)).xid

    async def audit(self, command: str) -> list[str]:
        rows = await self.first.audit.find(AuditQuery(command=command), (END, 0, 0), 100)
        return sorted(row.entry.detail for row in rows)

    async def stored(self) -> list[str]:
        return sorted(self.store.objects[Instance])

    def sent_keys(self, address: str) -> list[set[str]]:
        """Return the keys that each coordinator would send to an address."""
        found = []
        for coordinator in self.coordinators:
            route, now = coordinator.registry.route("bank"), coordinator.clock.now()
            endpoints = [route.next_endpoint(now) for _ in range(4)] if route else []
            found.append({k for e in endpoints if e and e.address == address for k in e.call_keys})
        return found

    async def watch(self, process: Process, seconds: float) -> None:
        """Let time pass, and check that a process would accept each call of each coordinator."""
        for _ in range(round(seconds * 10)):
            assert all(process.key in keys for keys in self.sent_keys(process.row.endpoint))
            await asyncio.sleep(0.1)


def run(scenario: Callable[[Scene], Coroutine[Any, Any, None]], coordinators: int = 2) -> None:
    loop = StandaloneLoop(random.Random(1))

    async def start_and_run() -> None:
        scene = Scene(loop, shared=coordinators > 1)
        for _ in range(coordinators):
            await scene.add_coordinator()
        await scenario(scene)

    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(start_and_run())


# Each of these returns the thief's token, and a function that ends its right.
Ending = tuple[Token | None, Callable[[], Awaitable[object]]]


async def revocation(scene: Scene, *scopes: str) -> Ending:
    return await scene.token("old", *scopes), lambda: scene.first.tokens.revoke("old")


async def revocation_of_admin(scene: Scene) -> Ending:
    return await revocation(scene, "admin")


async def expiry(scene: Scene) -> Ending:
    token = await scene.token("old", lifetime_ms=60_000)
    return token, lambda: asyncio.sleep((token.expires_at - scene.first.clock.now()) / 1e6)


async def rotation(scene: Scene) -> Ending:
    return await scene.token("old"), lambda: scene.rotate("old", 0)


async def loss_of_scope(scene: Scene) -> Ending:
    return await scene.token("old"), lambda: scene.first.tokens.update("old", (), SCOPES[:1])


async def first_admin_token(scene: Scene) -> Ending:
    return None, lambda: scene.token("root", "admin")


ENDINGS = [revocation, revocation_of_admin, expiry, rotation, loss_of_scope, first_admin_token]


@pytest.mark.parametrize("coordinators", [1, 2])
@pytest.mark.parametrize("thief_is", ["live", "deregistered", "lapsed"])
@pytest.mark.parametrize("ending", ENDINGS)
def test_instance_ends_with_its_credential(
    ending: Callable[[Scene], Awaitable[Ending]], thief_is: str, coordinators: int
) -> None:
    async def scenario(scene: Scene) -> None:
        token, end = await ending(scene)
        bank = await scene.start(BANK, await scene.token("bank"))
        thief = await scene.start(THIEF, token)
        await scene.last.registry_exchange.refresh()
        # The thief holds Confirms back, with a timeout of an hour.
        xids = [await scene.execute(scene.last) for _ in range(3)]
        xids += await asyncio.gather(*(scene.execute(scene.last) for _ in range(4)))
        await asyncio.sleep(1)
        assert Operation.CONFIRM in scene.calls["thief"]
        if thief_is != "live":
            thief.crash()
        if thief_is == "deregistered":
            await scene.first.registry.deregister("bank", "thief", "", thief.credential)
        await scene.watch(bank, 16 if thief_is == "lapsed" else 1)

        await end()
        await scene.watch(bank, 2.7)

        scene.calls["thief"].clear()
        scene.thief_confirms.set()
        for coordinator in scene.coordinators:
            (view,) = coordinator.registry.overview()
            assert (view.actions, view.topics, view.call_timeouts_ms) == (ACTIONS, BANK.topics, ())
        more = [await scene.execute(scene.last) for _ in range(4)]
        await scene.watch(bank, 2.3)
        assert scene.calls["bank"].count(Operation.CONFIRM) == len(xids + more)
        assert {(await scene.last.initiators.get(xid)).state for xid in xids} == {State.CONFIRMED}
        assert scene.calls["thief"] == []
        assert thief.key not in (bank.key, "")
        assert await scene.stored() == ["bank one"]
        assert len(await scene.audit("remove instance")) == 1

    run(scenario, coordinators)


def test_calls_in_flight_end_when_their_instance_is_replaced() -> None:
    async def scenario(scene: Scene) -> None:
        token = await scene.token("bank")
        (await scene.start(replace(THIEF, instance=BANK.instance), token)).crash()
        xid = await scene.execute(scene.last)
        await asyncio.sleep(1)
        assert Operation.CONFIRM in scene.calls["thief"]

        await scene.start(BANK, token)
        await asyncio.sleep(10)

        assert scene.calls["bank"] == [Operation.CONFIRM]
        assert (await scene.last.initiators.get(xid)).state is State.CONFIRMED

    run(scenario)


def test_coordinator_calls_no_instance_whose_token_was_revoked_before_its_start() -> None:
    async def scenario(scene: Scene) -> None:
        token = await scene.token("old")
        (await scene.start(replace(THIEF, topics=()), token)).crash()
        # As after a crash that follows the revocation.
        scene.store.put(replace(token, revoked_at=1))

        await scene.restart_first()

        assert scene.sent_keys("thief") == [set()]
        await asyncio.sleep(3)
        assert scene.first.registry.overview() == ()

    run(scenario, coordinators=1)


@pytest.mark.parametrize("change", ["token", "first token", "call key", "call key twice"])
@pytest.mark.parametrize("delay_s", [0, 1.3, 2.4, 4.9])
def test_call_key_changes_within_ten_seconds_without_a_rejected_call(
    change: str, delay_s: float
) -> None:
    async def scenario(scene: Scene) -> None:
        token = await scene.token("bank")
        bank = await scene.start(BANK, None if change == "first token" else token)
        old_key = bank.key
        await asyncio.sleep(5 + delay_s)

        if change.endswith("token"):
            bank.token = await scene.rotate("bank", 20_000)
            # Until the first heartbeat with the new token.
            await scene.watch(bank, 5)
        for _ in range({"call key": 1, "call key twice": 2}.get(change, 0)):
            await scene.last.registry.rotate_call_key("bank")
        await scene.watch(bank, 10.3)

        assert bank.key != old_key
        await scene.token("root", "admin")
        await scene.watch(bank, 20)
        assert await scene.stored() == ["bank one"]

    run(scenario)


def test_messages_wait_for_a_subscriber_whose_token_was_rotated_without_overlap() -> None:
    async def scenario(scene: Scene) -> None:
        bank = await scene.start(BANK, await scene.token("bank"))
        thief = replace(THIEF, actions=THIEF.actions[-1:], topics=(), call_timeouts_ms=())
        (await scene.start(thief, bank.token)).crash()
        old_key, new_token = bank.key, await scene.rotate("bank", 0)
        await asyncio.sleep(3)

        await scene.execute(scene.last, PAID)
        await asyncio.sleep(60)
        assert scene.calls["bank"] == []
        bank.token = new_token
        await asyncio.sleep(9)

        assert scene.calls["bank"] == [Operation.DELIVER]
        assert scene.sent_keys("bank") == [{bank.key}] * 2
        assert bank.key != old_key

    run(scenario)


@pytest.mark.parametrize("successor", ["bank", "renamed"])
def test_messages_wait_for_a_subscriber_whose_only_token_was_revoked(successor: str) -> None:
    async def scenario(scene: Scene) -> None:
        bank = await scene.start(BANK, await scene.token("bank"))
        await scene.first.tokens.revoke("bank")
        await asyncio.sleep(60)
        await scene.restart_first()
        bank.coordinator = scene.first

        for coordinator in scene.coordinators:
            await scene.execute(coordinator, PAID)
        await asyncio.sleep(60)
        assert scene.calls["bank"] == []
        bank.token = await scene.token(successor)
        await asyncio.sleep(9)

        assert scene.calls["bank"] == [Operation.DELIVER] * 2
        assert await scene.audit("end subscription") == []

    run(scenario)


@pytest.mark.parametrize("ending", [revocation, expiry, rotation, loss_of_scope])
def test_instance_that_stopped_long_ago_does_not_end_the_subscription_of_a_revoked_one(
    ending: Callable[[Scene], Awaitable[Ending]],
) -> None:
    async def scenario(scene: Scene) -> None:
        ancient = replace(BANK, instance="ancient", topics=())
        (await scene.start(ancient, await scene.token("bank"))).crash()
        await asyncio.sleep(60)
        token, end = await ending(scene)
        await scene.start(BANK, token)

        await end()
        await asyncio.sleep(60)
        await scene.restart_first()
        await asyncio.sleep(3)

        assert [each.registry.overview()[0].topics for each in scene.coordinators] == [
            BANK.topics
        ] * 2

    run(scenario)


@pytest.mark.usefixtures("without_inheritance")
def test_ended_subscription_does_not_return_when_later_instances_are_removed() -> None:
    async def scenario(scene: Scene) -> None:
        token = await scene.token("bank")
        await scene.start(BANK, token)
        (await scene.start(THIEF, token)).crash()
        (await scene.start(replace(BANK, instance="later"), token)).crash()
        await asyncio.sleep(60)

        await scene.first.registry.removal.remove_instance("bank", "later")

        assert scene.first.registry.overview()[0].topics == BANK.topics

    run(scenario)


def test_operator_ends_the_subscription_of_a_revoked_participant() -> None:
    async def scenario(scene: Scene) -> None:
        await scene.start(BANK, await scene.token("bank"))
        await scene.first.tokens.revoke("bank")
        await asyncio.sleep(3)

        await scene.first.registration.remove_participant("bank")
        await asyncio.sleep(3)

        with pytest.raises(UnknownTopic):
            await scene.execute(scene.first, PAID)
        assert await scene.audit("end subscription") == ["paid: it was removed"]

    run(scenario, coordinators=1)


def test_messages_wait_for_a_subscriber_whose_token_has_expired() -> None:
    async def scenario(scene: Scene) -> None:
        bank = await scene.start(BANK, await scene.token("bank", lifetime_ms=1_000))
        await asyncio.sleep(60)

        await scene.execute(scene.last, PAID)
        await asyncio.sleep(60)
        assert scene.calls["bank"] == []
        bank.token = await scene.token("bank")
        await asyncio.sleep(9)

        assert scene.calls["bank"] == [Operation.DELIVER]

    run(scenario)


@pytest.mark.usefixtures("without_inheritance")
def test_subscription_of_a_dead_instance_stays_ended_when_all_tokens_expire() -> None:
    async def scenario(scene: Scene) -> None:
        token = await scene.token("bank", lifetime_ms=40_000)
        (await scene.start(THIEF, token)).crash()
        await scene.start(BANK, token)
        await asyncio.sleep(90)

        assert scene.last.registry.overview()[0].topics == BANK.topics

    run(scenario)


def test_subscription_ends_with_the_scope_of_its_last_token() -> None:
    async def scenario(scene: Scene) -> None:
        for name in ("bank", "old"):
            await scene.start(replace(BANK, instance=name), await scene.token(name))

        await scene.first.tokens.update("old", (), ["subscriber:paid"])
        await asyncio.sleep(2.7)
        await scene.execute(scene.last, PAID)
        await scene.first.tokens.update("bank", (), ["subscriber:paid"])
        await asyncio.sleep(2.7)

        with pytest.raises(UnknownTopic):
            await scene.execute(scene.last, PAID)
        await scene.execute(scene.last, PAY)
        await scene.restart_first()
        await asyncio.sleep(3)
        # One entry from each coordinator, and none from the restart.
        ends = await scene.audit("end subscription")
        assert ends == ["paid: the token of 'old' has lost the scope for this topic"] * 2

    run(scenario)


@pytest.mark.parametrize("other", ["another name", "earlier token", "no token"])
def test_instance_is_out_of_reach_of_other_credentials(other: str) -> None:
    async def scenario(scene: Scene) -> None:
        earlier = await scene.token("bank")
        bank = await scene.start(BANK, await scene.rotate("bank", 600_000))
        tokens = {"another name": await scene.token("old"), "earlier token": earlier}
        # At a coordinator that has not loaded the instance yet.
        thief = Process(scene.last, replace(THIEF, instance="one"), tokens.get(other))
        registry = scene.last.registry

        await thief.register()
        name = thief.row.instance
        thief.row = replace(thief.row, instance="one")
        await thief.register()
        await registry.deregister("bank", "one", "", thief.credential)

        assert thief.row.instance == name != "one"
        assert not await registry.renew("bank", "one", credential=thief.credential)
        assert registry.call_key("bank", "one", thief.credential) == ""
        with pytest.raises(NotAllowed):
            await registry.register(replace(BANK, credential=thief.credential))
        await scene.watch(bank, 6)
        assert all(bank.key not in keys for keys in scene.sent_keys("thief"))

    run(scenario)


def test_instances_of_one_credential_cannot_displace_those_of_another(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "INSTANCES_MAX", 2)

    async def scenario(scene: Scene) -> None:
        (await scene.start(BANK, await scene.token("bank"))).crash()
        token = await scene.token("old")
        for name in ("a", "b", "c"):
            await asyncio.sleep(16)
            (await scene.start(replace(THIEF, instance=name), token)).crash()

        assert await scene.stored() == ["bank c", "bank one"]

    run(scenario, coordinators=1)


@pytest.mark.parametrize("coordinators", [1, 2])
def test_lapsed_instance_gets_no_calls_until_its_next_heartbeat(coordinators: int) -> None:
    async def scenario(scene: Scene) -> None:
        bank = await scene.start(BANK, await scene.token("bank"))
        bank.crash()
        await asyncio.sleep(16)

        await scene.execute(scene.first, PAID)
        await asyncio.sleep(60)
        await scene.restart_first()
        await asyncio.sleep(60)
        assert scene.calls["bank"] == []
        assert await scene.last.registry.renew("bank", "one", credential=bank.credential)
        await asyncio.sleep(3)

        assert scene.calls["bank"] == [Operation.DELIVER]
        await asyncio.sleep(3)
        await scene.restart_first()
        assert [each.address for each in scene.last.registry.live_endpoints("bank")] == ["bank"]

    run(scenario, coordinators)


def test_operator_removes_one_instance_and_only_new_endpoints_are_audited() -> None:
    async def scenario(scene: Scene) -> None:
        token = await scene.token("bank")
        for row in (BANK, BANK, replace(BANK, instance="two"), THIEF):
            (await scene.start(row, token)).crash()
        entry = AuditEntry(0, "ada", "remove instance", "bank", detail="thief")

        await scene.last.registration.remove_instance("bank", "thief", entry)
        await asyncio.sleep(2.7)

        assert scene.sent_keys("thief") == [set(), set()]
        assert await scene.audit("register endpoint") == ["bank", "thief"]
        assert await scene.audit("remove instance") == ["thief"]
        with pytest.raises(UnknownParticipant, match="registered: one, two"):
            await scene.first.registration.remove_instance("bank", "thief")
        await scene.first.registration.remove_instance("bank", "two")
        with pytest.raises(ParticipantInUse, match="would miss the messages of paid"):
            await scene.first.registration.remove_instance("bank", "one")

    run(scenario)

"""The SDK's queues beside a neighbour that is down, slow or overloaded, on virtual time."""

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import trypact
from trypact.fence import sqlite_engine
from trypact.outbox import (
    BranchPublisher,
    Delivered,
    Failed,
    Message,
    Outbox,
    Publisher,
    PublishResult,
    Relay,
    RelayConfig,
    Sent,
    Unknown,
    transaction_message,
)

from tests.coordinator.sim.runs import run_virtual
from tests.support.calls import NoFence
from tests.support.marks import soak_except
from tests.support.virtual_loop import StandaloneEnvironment

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("silent_log")]

SECONDS = 4
FOR_EVER_S = 3_600.0
# The healthy work in each second.
busy_and_idle = pytest.mark.parametrize(
    "rate", soak_except([10, 0.5], 10), ids=["busy", "nearly idle"]
)


def now() -> float:
    return asyncio.get_running_loop().time()


class AsyncFence(NoFence):
    """Stores nothing, because asynchronous drivers of databases need real time."""

    is_down = False

    def __init__(self) -> None:
        super().__init__(is_async=True)

    def apply_once(self, calls: Any, work: Any) -> Any:
        if self.is_down:
            raise trypact.errors.FenceUnavailable("connection refused")
        return super().apply_once(calls, work)


class Service:
    """A participant whose Tries take as many seconds as their payload has."""

    def __init__(
        self,
        name: str,
        *tenants: str,
        call_timeout: float | None = None,
        verbs: Sequence[str] = ("pay", "book"),
    ) -> None:
        self.fences = {tenant: AsyncFence() for tenant in tenants}
        fence: Any = self.fences or AsyncFence()
        choose = (lambda call: call.metadata["tenant"]) if tenants else None
        self.participant = trypact.Participant(name, fence=fence, database=choose)
        self.tried_at: dict[str, float] = {}
        self.running = self.running_max = 0
        self.repaired = asyncio.Event()
        for verb in verbs:
            handlers = {"try_": self._try, "confirm": self._end, "cancel": self._end}
            self.participant.tcc(verb, call_timeout=call_timeout)(type(verb, (), handlers))

    async def _try(self, call: trypact.Call[Any], _: Any) -> None:
        self.tried_at.setdefault(call.xid, now())
        self.running += 1
        self.running_max = max(self.running, self.running_max)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(call.request):
                await self.repaired.wait()
        self.running -= 1

    async def _end(self, call: trypact.Call[Any], _: Any) -> None:
        pass


async def at_rate(rate: float, work: Callable[[], Awaitable[Any]]) -> list[Any]:
    """Start work at a rate for SECONDS, and return its results."""
    started = []
    for _ in range(round(SECONDS * rate)):
        await asyncio.sleep(1 / rate)
        started.append(asyncio.ensure_future(work()))
    return await asyncio.gather(*started)


# ---------------------------------------------------------------- the relay


async def relay_waits(
    folder: Path,
    publisher: Publisher,
    rate: float,
    bad: Callable[[], Message],
    good: Callable[[], Message],
    arrived_at: dict[str, float],
    backlog: int,
) -> list[float]:
    """Return the seconds that good messages take beside a backlog and a stream of bad ones."""
    engine, outbox = sqlite_engine(folder / "shop.db"), Outbox(now=lambda: round(now() * 1e6))
    with engine.begin() as connection:
        outbox.create_tables(connection)
        outbox.add_many(connection, [bad() for _ in range(backlog)])

    async def write() -> tuple[str, float]:
        with engine.begin() as connection:
            outbox.add_many(connection, [bad() for _ in range(round(40 / rate))])
            return outbox.add(connection, good()), now()

    # Small batches keep the backlog small that outlasts the test.
    relay = Relay(engine, outbox, publisher, config=RelayConfig(batch_size=20), jitter=lambda: 0.5)
    relaying = asyncio.create_task(relay.run())
    written = await at_rate(rate, write)
    await asyncio.sleep(2)
    relaying.cancel()
    await asyncio.wait([relaying])
    engine.dispose()
    return [arrived_at.get(id_, FOR_EVER_S) - at for id_, at in written]


@pytest.mark.one_case
@busy_and_idle
@pytest.mark.parametrize(
    "neighbour",
    [
        "down",
        "overloaded",
        "unknown",
        *(pytest.param(name, marks=pytest.mark.soak) for name in ("hung", "slow", "action")),
    ],
)
@pytest.mark.long
def test_relay_starts_transactions_beside_a_backlog_for_a_bad_neighbour(
    neighbour: str, rate: float, tmp_path: Path
) -> None:
    action = {"unknown": "absent.pay", "action": "bank.pay"}.get(neighbour, "provider.pay")
    seconds = {"slow": 4, "overloaded": 0.5}.get(neighbour, 0)

    async def scenario() -> list[float]:
        bank, provider = Service("bank"), Service("provider")
        async with StandaloneEnvironment(
            [bank.participant, provider.participant], request_timeout=20
        ) as env:
            if neighbour in ("down", "action"):
                env.faults(action).then_fail()
            elif neighbour == "hung":
                env.faults(action).then_hang()
            return await relay_waits(
                tmp_path,
                Paced(BranchPublisher(env)),
                rate,
                # With one name, because the actions cause a rejection.
                lambda: transaction_message("order", [trypact.tcc(action, seconds)]),
                lambda: transaction_message("order", [trypact.tcc("bank.book", 0)]),
                bank.tried_at,
                backlog=300,
            )

    assert max(run_virtual(scenario())) < 1.5


@pytest.mark.soak
@busy_and_idle
@pytest.mark.parametrize("fault", ["down", "overloaded"])
def test_relay_starts_transactions_beside_those_of_a_bad_tenant(
    fault: str, rate: float, tmp_path: Path
) -> None:
    def order(tenant: str, seconds: float) -> Callable[[], Message]:
        branches = [trypact.tcc("bank.pay", seconds)]
        return lambda: transaction_message("order", branches, metadata={"tenant": tenant})

    async def scenario() -> list[float]:
        bank = Service("bank", "a", "b")
        bank.fences["a"].is_down = fault == "down"
        async with StandaloneEnvironment([bank.participant], request_timeout=20) as env:
            publisher, backlog = Paced(BranchPublisher(env)), 0 if fault == "down" else 300
            return await relay_waits(
                tmp_path, publisher, rate, order("a", 0.5), order("b", 0), bank.tried_at, backlog
            )

    assert max(run_virtual(scenario())) < 1.5


@pytest.mark.soak
def test_relay_starts_transactions_beside_many_kinds_that_are_rejected(tmp_path: Path) -> None:
    verbs = [f"pay{number}" for number in range(40)]
    kinds = itertools.cycle(verbs)

    def rejected() -> Message:
        branches = [trypact.tcc("provider.pay", 0), trypact.tcc(f"bank.{next(kinds)}", 0)]
        return transaction_message("order", branches)

    async def scenario() -> list[float]:
        bank, provider = Service("bank", verbs=["book", *verbs]), Service("provider")
        async with StandaloneEnvironment(
            [bank.participant, provider.participant], request_timeout=20
        ) as env:
            env.faults("provider.pay").then_fail()
            # Fills the queue of that action, so that admission rejects the whole backlog.
            await asyncio.gather(
                *(
                    env.execute("order", [trypact.tcc("provider.pay", 0)], wait_until="begun")
                    for _ in range(300)
                )
            )
            await asyncio.sleep(2)
            return await relay_waits(
                tmp_path,
                Paced(BranchPublisher(env)),
                0.5,
                rejected,
                lambda: transaction_message("order", [trypact.tcc("bank.book", 0)]),
                bank.tried_at,
                backlog=1_000,
            )

    assert max(run_virtual(scenario())) < 1.5


class Paced:
    """Gives each call of a publisher the time that it would take on a network."""

    def __init__(self, publisher: Publisher) -> None:
        self._publisher = publisher

    async def publish(self, messages: Sequence[Message], /) -> Sequence[PublishResult]:
        await asyncio.sleep(0.05)
        return await self._publisher.publish(messages)


class Broker:
    """Delivers the topic "good" at once, and gives other topics a result after some seconds."""

    def __init__(self, seconds: float, result: PublishResult) -> None:
        self._seconds, self._result = seconds, result
        self.arrived_at: dict[str, float] = {}

    async def publish(self, messages: Sequence[Message], /) -> list[PublishResult]:
        if messages[0].topic == "good":
            self.arrived_at.update({message.id: now() for message in messages})
            return [Delivered()] * len(messages)
        await asyncio.sleep(self._seconds)
        return [self._result] * len(messages)


@pytest.mark.soak
@busy_and_idle
@pytest.mark.parametrize(
    ("seconds", "result"),
    [
        (0, Unknown("")),
        (0, Failed("")),
        (FOR_EVER_S, Delivered()),
        (0.08, Delivered()),
        (0.08, Sent()),
    ],
    ids=["down", "unknown", "hung", "slow", "accepted for a receiver that is down"],
)
def test_relay_publishes_a_topic_beside_the_backlog_of_a_bad_topic(
    seconds: float, result: PublishResult, rate: float, tmp_path: Path
) -> None:
    broker = Broker(seconds, result)
    bad, good = (lambda: Message("bad")), (lambda: Message("good"))

    waits = run_virtual(
        relay_waits(tmp_path, broker, rate, bad, good, broker.arrived_at, backlog=1_200)
    )

    assert max(waits) < 1.5


# ---------------------------------------------------------------- the executor


async def pay(env: StandaloneEnvironment, action: str, seconds: float, tenant: str = "a") -> float:
    """Return the seconds of a transaction; FOR_EVER_S if it is not confirmed."""
    began_at = now()
    try:
        await env.execute("order", [trypact.tcc(action, seconds)], metadata={"tenant": tenant})
    except trypact.errors.TrypactError:
        return FOR_EVER_S
    return now() - began_at


@pytest.mark.one_case
@busy_and_idle
@pytest.mark.parametrize("seconds", [FOR_EVER_S, 1.5, 0.4], ids=["hung", "slow", "overloaded"])
@pytest.mark.parametrize("healthy", ["action", "confirm", "tenant"])
@pytest.mark.long
def test_executor_runs_quick_calls_beside_a_handler_that_occupies_all_workers(
    healthy: str, seconds: float, rate: float
) -> None:
    async def scenario() -> list[float]:
        # Without timeouts, the calls wait in the executor and not in the coordinator.
        bank = Service("bank", *("ab" if healthy == "tenant" else ""), call_timeout=600)
        async with StandaloneEnvironment([bank.participant]) as env:
            tried = [env.transaction("order") for _ in range(round(SECONDS * rate))]
            if healthy == "confirm":
                for tx in tried:
                    # The blocks stay open, but the further work does not belong to them.
                    with trypact.outside():
                        await (await tx.__aenter__()).try_("bank.pay", 0)

            async def quick() -> float:
                if healthy != "confirm":
                    return await pay(
                        env, "bank.book" if healthy == "action" else "bank.pay", 0, "b"
                    )
                began_at = now()
                await tried.pop().__aexit__(None, None, None)
                return now() - began_at

            # Other calls of the slow tenant succeed, so that its database has not stalled.
            other = asyncio.create_task(at_rate(4, lambda: pay(env, "bank.book", 0)))
            slow = asyncio.gather(*(pay(env, "bank.pay", seconds) for _ in range(60)))
            waits = await at_rate(rate, quick)
            bank.repaired.set()
            await asyncio.gather(slow, other)
            assert healthy == "tenant" or bank.running_max <= 12
            return waits

    assert max(run_virtual(scenario())) < 1


def test_executor_uses_no_spare_worker_while_calls_end_quickly() -> None:
    async def scenario() -> int:
        bank = Service("bank")
        async with StandaloneEnvironment([bank.participant]) as env:
            first = asyncio.gather(*(pay(env, "bank.pay", 0.05) for _ in range(80)))
            await asyncio.sleep(0.22)
            await asyncio.gather(first, *(pay(env, "bank.book", 0.05) for _ in range(80)))
        return bank.running_max

    assert run_virtual(scenario()) == 8

"""Closed-loop load: each client waits for its transaction before it starts the next one."""

import asyncio
import itertools
import time
from array import array
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field

import grpc
import trypact
from trypact import new_xid
from trypact.v1 import registry_pb2, transaction_pb2
from trypact.v1.registry_pb2_grpc import RegistryServiceStub

PARTICIPANTS = ("alpha", "beta", "gamma", "delta")
BRANCHES = [trypact.tcc(f"{name}.run", id=name) for name in PARTICIPANTS]
_EXTENSION_SECONDS = 0.05
# Runs one transaction until it is settled.
Execute = Callable[[], Awaitable[object]]


@dataclass
class Measurement:
    """The transactions that ended within the measured time."""

    seconds: float = 0.0
    # Arrays, because a load of an hour has tens of millions of values.
    latencies_ms: array[float] = field(default_factory=lambda: array("d"))
    # When each transaction ended, in seconds since the start of the measured time.
    done_at: array[float] = field(default_factory=lambda: array("d"))
    # All transactions, including those before and after the measured time.
    transactions: int = 0

    @property
    def rate(self) -> float:
        """Transactions per second."""
        return len(self.latencies_ms) / self.seconds


def quantile(ordered: Sequence[float], share: float) -> float:
    """Return the quantile `share` of sorted values; 0 if there are none."""
    return ordered[min(int(len(ordered) * share), len(ordered) - 1)] if ordered else 0.0


def register(
    coordinator: str, endpoint: str, participants: Sequence[str] = PARTICIPANTS, verb: str = "run"
) -> None:
    """Register participants with a coordinator."""
    kinds = [transaction_pb2.BRANCH_KIND_TCC, transaction_pb2.BRANCH_KIND_SAGA]
    with grpc.insecure_channel(coordinator) as channel:
        registry = RegistryServiceStub(channel)
        for name in participants:
            request = registry_pb2.RegisterRequest(
                participant=name,
                instance="noop",
                endpoint=endpoint,
                actions=[registry_pb2.Action(verb=verb, kinds=kinds)],
            )
            registry.Register(request, timeout=10, wait_for_ready=True)


async def closed_loop(
    execute: Execute,
    clients: int,
    warm_up_seconds: float,
    seconds: float,
    notify: Callable[[str], None],
    start: asyncio.Event,
) -> Measurement:
    """Run a load.

    Args:
        execute: runs a transaction.
        clients: the number of concurrent clients.
        warm_up_seconds: the time before the measured time.
        seconds: the measured time. It is extended until it contains a whole transaction.
        notify: receives "warmed up", then "second N" after each measured second, and "watched" when
            the measured time ends.
        start: the warm-up continues until this event is set.
    """
    measured = Measurement()
    watching = stopping = False
    watched_from = 0.0

    async def initiator() -> None:
        while not stopping:
            began = time.perf_counter()
            await execute()
            measured.transactions += 1
            if watching:
                now = time.perf_counter()
                measured.latencies_ms.append((now - began) * 1000)
                measured.done_at.append(now - watched_from)

    async def watch() -> None:
        nonlocal watching, stopping, watched_from
        await elapse(warm_up_seconds)
        notify("warmed up")
        await start.wait()
        watching, watched_from = True, time.perf_counter()
        for second in range(1, int(seconds) + 1):
            await elapse(watched_from + second - time.perf_counter())
            notify(f"second {second}")
        await elapse(watched_from + seconds - time.perf_counter())
        # The first transaction of each client began during the warm-up.
        while len(measured.latencies_ms) <= clients:
            await elapse(_EXTENSION_SECONDS)
        watching = False
        measured.seconds = time.perf_counter() - watched_from
        notify("watched")
        stopping = True

    async with asyncio.TaskGroup() as tasks:
        for _ in range(clients):
            tasks.create_task(initiator())
        tasks.create_task(watch())
    return measured


def new_xids() -> Iterator[str]:
    prefix = new_xid()
    return (f"{prefix}-{number}" for number in itertools.count())


async def elapse(seconds: float) -> None:
    """Wait for a duration while the load runs."""
    loop = asyncio.get_running_loop()
    over = loop.create_future()
    loop.call_later(max(seconds, 0.0), over.set_result, None)
    await over

"""Coordinators on virtual time, with a shop and a provider that rejects requests above its rate."""

import asyncio
import random
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from msgspec.structs import replace
from trypact_coordinator.core.errors import Overloaded
from trypact_coordinator.core.events import Answer, Ok, Pending, Retry
from trypact_coordinator.core.policy import SECOND, Policy
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import (
    NEVER,
    BranchSpec,
    Decision,
    Kind,
    Operation,
    Spec,
    Transaction,
)
from trypact_coordinator.journal.memory import MemoryStore
from trypact_coordinator.ports import Instance, RateLimit
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil
from trypact_coordinator.testing.crashable_coordinator import CrashableCoordinator, CrashableJournal

from tests.support.shared_store import SharedStore
from tests.support.virtual_loop import StandaloneLoop

ORIGIN_US = 1_800_000_000_000_000
VERBS = {"psp": ("pay", "refund", "mail"), "shop": ("hold", "ship")}
SETTINGS = RuntimeSettings(
    heartbeat_timeout_ms=NEVER,
    reconcile_every_ms=1 << 40,
    clean_fences_every_ms=0,
    ignores_fence_ids=True,
    sweep_every_ms=1_000,
)
HOLD = BranchSpec("hold", Kind.SAGA, "shop.hold")
PAY = BranchSpec("pay", Kind.SAGA, "psp.pay", after=("hold",))
# This payment is pending until its xid is in `Lab.paid`.
PAGE = replace(PAY, payload=b"page")
REFUND = BranchSpec("refund", Kind.MESSAGE, "psp.refund")
MAIL = BranchSpec("mail", Kind.MESSAGE, "psp.mail")


class Lab:
    """The coordinators and the participants of one test. All times are virtual seconds.

    Args:
        loop: the virtual loop.
        declared: the rate of the limit "api", which all actions of `psp` share; 0 for no limit.
        allowed: the requests that the provider accepts in any second.
        coordinators: their number. A single one does not share its journal.
        requests: the requests that a call sends to the provider, by verb; by default 1.
        settings: changes of `SETTINGS`.

    Attributes:
        intercept: returns an answer for which the participant sends no request, or None.
        rejection: the answer to a call whose request the provider has rejected.
        sent: the time and the call of each request that the provider has accepted.
        served_at: by xid, when the provider has first served it.
        turned_away: the rejected transactions, by name.
    """

    def __init__(
        self,
        loop: StandaloneLoop,
        declared: float = 10,
        allowed: int = 10,
        coordinators: int = 1,
        requests: Mapping[str, int] = frozendict(),
        **settings: Any,
    ) -> None:
        self._loop = loop
        self._declared, self.allowed, self._requests = declared, allowed, requests
        self._size = coordinators
        self._settings = replace(SETTINGS, **settings)
        self._window: deque[int] = deque()
        self._clients: list[asyncio.Task[None]] = []
        store_type = SharedStore if coordinators > 1 else MemoryStore
        self.store = store_type(lambda: ORIGIN_US + loop.now_us)
        self.processes: list[CrashableCoordinator] = []
        self.intercept: Callable[[Call], Answer | None] = lambda call: None
        self.rejection: Answer = Retry(1_000, "429")
        self.paid: set[str] = set()
        self.calls: list[Call] = []
        self.sent: list[tuple[float, Call]] = []
        self.rejected = 0
        self.began_at: dict[str, float] = {}
        self.served_at: dict[str, float] = {}
        self.turned_away: Counter[str] = Counter()

    @property
    def now(self) -> float:
        return self._loop.time()

    @property
    def coordinator(self) -> Coordinator:
        """The oldest coordinator that runs."""
        return next(each for each in self.processes if each.alive).coordinator

    async def open(self) -> None:
        for _ in range(self._size):
            await self.start()
        await self.register("shop")
        rate = self._declared
        limits = {v: RateLimit("api", rate, self._requests.get(v, 1)) for v in VERBS["psp"] if rate}
        await self.register("psp", **limits)
        await asyncio.sleep(3)

    async def start(self) -> None:
        name, endpoints = f"c{len(self.processes)}", dict.fromkeys(VERBS, self._serve)
        journal = CrashableJournal(self.store)
        process = CrashableCoordinator(
            name, self._loop, journal, endpoints, Policy(), self._settings, lambda line: None
        )
        process.coordinator._term_id = name
        self.processes.append(process)
        assert await process.start()

    async def register(self, participant: str, instance: str = "1", **limits: RateLimit) -> None:
        actions = tuple((verb, tuple(Kind)) for verb in VERBS[participant])
        row = Instance(participant, instance, participant, actions, 0)
        await self.coordinator.registry.register(replace(row, rate_limits=tuple(limits.items())))

    def crash(self) -> None:
        """Crash the oldest coordinator. Any other one takes over after its lease."""
        process = next(each for each in self.processes if each.alive)
        process.crash("in a test")
        if process.journal.cluster:
            process.journal.cluster.renew = lambda health: asyncio.Future()
        else:
            self.store.crash()

    async def restart(self, after_s: float = 0) -> None:
        self.crash()
        await asyncio.sleep(after_s)
        await self.start()

    async def set_rate(self, per_second: float | None, only: str = "") -> None:
        assert (await self.coordinator.rates.set("psp", only, per_second)).is_confirmed

    async def _serve(self, call: Call) -> Answer:
        participant, verb = call.branch.action.split(".")
        self.calls.append(call)
        await asyncio.sleep(0.02)
        if answer := self.intercept(call):
            return answer
        is_empty_cancel = call.operation is Operation.CANCEL and call.xid not in self.served_at
        if participant != "psp" or is_empty_cancel:
            return Ok()
        for _ in range(self._requests.get(verb, 1)):
            if not self._accepts():
                self.rejected += 1
                return self.rejection
            self.sent.append((self.now, call))
            await asyncio.sleep(0.03)
        self.served_at.setdefault(call.xid, self.now)
        is_unpaid = call.branch.payload == PAGE.payload and call.xid not in self.paid
        return Pending(b"{}") if is_unpaid and call.operation is Operation.TRY else Ok()

    def _accepts(self) -> bool:
        """Count a request in a sliding window of one second."""
        window, now_us = self._window, self._loop.now_us
        while window and window[0] <= now_us - SECOND:
            window.popleft()
        if len(window) >= self.allowed:
            return False
        window.append(now_us)
        return True

    # ------------------------------------------------------------ clients

    async def begin(self, xid: str, *branches: BranchSpec, timeout: int = 60, at: int = 0) -> None:
        """Start a transaction at a coordinator. Its name is the xid without "-" and its number."""
        spec = Spec(xid, xid.partition("-")[0], timeout * 1_000, b"f")
        initiators = [each for each in self.processes if each.alive][at].coordinator.initiators
        try:
            await initiators.execute(spec, branches, WaitUntil.BEGUN)
            self.began_at[xid] = self.now
        except Overloaded:
            self.turned_away[spec.name] += 1

    async def backlog(self, count: int, branch: BranchSpec = REFUND, at: int = 0) -> None:
        """Start many transactions with one delivery at once."""
        first = len(self.began_at) + 100_000 * at
        for start in range(first, first + count, 250):
            numbers = range(start, min(start + 250, first + count))
            await asyncio.gather(*(self.begin(f"{branch.id}-{n}", branch, at=at) for n in numbers))

    async def buyers(self, per_second: float, seconds: float, at: int = 0) -> None:
        """Start orders at random instants, whose payments are retried for 10 s."""
        rng, ends_at = random.Random(at), self.now + seconds
        pay = replace(PAY, retry_for_ms=10_000)
        while self.now < ends_at:
            await asyncio.sleep(rng.expovariate(per_second))
            order = self.begin(f"order-{len(self._clients)}", HOLD, pay, timeout=1_800, at=at)
            self._clients.append(asyncio.create_task(order))
        await asyncio.sleep(2)

    # ------------------------------------------------------------ results

    def stored(self, prefix: str = "") -> list[Transaction]:
        rows = self.store.transactions.items()
        return [tx for xid, (tx, _) in rows if xid.startswith(prefix)]

    def decisions(self, prefix: str = "") -> Counter[Decision]:
        return Counter(tx.decision for tx in self.stored(prefix))

    def served(self, prefix: str = "") -> int:
        return sum(xid.startswith(prefix) for xid in self.served_at)

    def longest_wait(self, prefix: str) -> float:
        """Return the longest time from the start of a transaction to the provider's answer."""
        began = ((xid, at) for xid, at in self.began_at.items() if xid.startswith(prefix))
        return max(self.served_at.get(xid, NEVER) - at for xid, at in began)

    def requests_since(self, since: float, prefix: str = "") -> int:
        return sum(at >= since and call.xid.startswith(prefix) for at, call in self.sent)


def in_lab(**options: Any) -> Callable[[Callable[..., Awaitable[None]]], Callable[..., None]]:
    """Run an async test with a `Lab` of these options."""

    def decorate(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
        def run() -> None:
            run_lab(test, **options)

        return run

    return decorate


def run_lab(scenario: Callable[[Lab], Awaitable[None]], **options: Any) -> None:
    loop = StandaloneLoop(random.Random(1))

    async def main() -> None:
        lab = Lab(loop, **options)
        await lab.open()
        try:
            await scenario(lab)
        finally:
            for process in lab.processes:
                process.crash("at the end of the test")

    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(main())

"""A further participant subscribes while transactions are open, and all other faults occur."""

import asyncio
import random
from collections.abc import Sequence

from trypact_coordinator.core.errors import CoordinatorError
from trypact_coordinator.core.transaction import BranchState, Transaction
from trypact_coordinator.ports import Instance, Write
from trypact_coordinator.testing.crashable_coordinator import CoordinatorCrashed

from tests.coordinator.sim.chaos import BUSY_US
from tests.coordinator.sim.cluster import ClusterSimulation
from tests.coordinator.sim.oracle import Oracle, copies_of
from tests.coordinator.sim.simulation import KINDS, Simulation
from tests.coordinator.sim.workload import TOPIC

LATE = "inventory"


class LateSubscriberOracle(Oracle):
    """Checks that the late subscriber gets each message that was unsent after its registration."""

    # The version of each transaction when the registration returned; None before that.
    versions: dict[str, int] | None = None
    # (xid, id) of the messages that the late subscriber must receive.
    owed: frozenset[tuple[str, str]] = frozenset()

    def on_subscribed(self) -> None:
        """Begin to expect messages for the late subscriber."""
        self.note(f"{LATE}: has subscribed")
        self.versions = {xid: tx.version for xid, (tx, _) in self.store.transactions.items()}

    def on_record(self, write: Write, before: Transaction | None) -> None:
        super().on_record(write, before)
        tx = write.record.transaction
        # The next record may have been in the writer's queue during the registration.
        if self.versions is None or tx.version < self.versions.get(tx.xid, 0) + 2:
            return
        for id_, copies in copies_of(tx).items():
            if all(copy.state is BranchState.REGISTERED for copy in copies):
                self.owed |= {(tx.xid, id_)}

    def check_topics(self, tx: Transaction, subscribers: Sequence[str]) -> None:
        for sent, copies in copies_of(tx).items():
            to = sorted(copy.spec.participant for copy in copies)
            is_sent = any(copy.state is BranchState.DELIVERED for copy in copies)
            has_late = LATE in to or (is_sent and (tx.xid, sent) in self.owed)
            expected = sorted([*subscribers, LATE] if has_late else subscribers)
            self.check(to == expected, "topic", f"{tx.xid}/{sent} went to {to}")


class LateSubscriber(Simulation):
    """An instance with the topic registers at a random time."""

    option = " --late-subscriber"
    oracle_type = LateSubscriberOracle
    oracle: LateSubscriberOracle

    async def _inject_faults(self) -> None:
        subscribing = self.loop.create_task(self._subscribe())
        await super()._inject_faults()
        await asyncio.wait([subscribing], timeout=1)

    def _instances(self, site: str) -> int:
        return 2 if site == LATE else 1

    async def _subscribe(self) -> None:
        # Shortly after the start of a transaction with a topic, which is then often open.
        rng = random.Random(self.seed + 3)
        starts = [job.starts_us for job in self.jobs if any(b.topic for b in job.branches)]
        await asyncio.sleep(min(rng.choice(starts) + rng.randint(0, 50_000), BUSY_US) / 1e6)
        row = Instance(LATE, "i2", LATE, (("do", KINDS),), 0, topics=((TOPIC, "do"),))
        while self.oracle.versions is None:
            try:
                process = self.process()
                await process.call(process.coordinator.registration.register(row))
            except CoordinatorCrashed, CoordinatorError:
                await asyncio.sleep(0.1)
            else:
                self.oracle.on_subscribed()


class LateSubscriberInCluster(LateSubscriber, ClusterSimulation):
    """The same with three coordinators."""

    option = " --late-subscriber --cluster"

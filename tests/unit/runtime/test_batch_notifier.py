"""BatchNotifier: batches of transactions in lockstep are notified in two halves."""

import asyncio

from trypact_coordinator.core.policy import Policy
from trypact_coordinator.core.step import begin
from trypact_coordinator.core.step_result import Record
from trypact_coordinator.core.transaction import Spec
from trypact_coordinator.ports import Write, WriteStatus
from trypact_coordinator.runtime.batch_notifier import (
    LOCKSTEP_MAX,
    LOCKSTEP_MIN,
    BatchNotifier,
    Submission,
)

from tests.unit.runtime.scripted import branch


class Batches:
    """Notifies batches and records the xids of each turn of the event loop."""

    def __init__(self) -> None:
        self.notified_ids: list[int] = []
        self._notifier = BatchNotifier(self.notified_ids.append)
        self._write_id = 0

    async def notify(
        self, forced: list[str], lazy: tuple[str, ...] = (), is_last: bool = True
    ) -> list[list[str]]:
        """Return the xids whose callbacks were called in the first, second and third turn."""
        called: list[str] = []
        batch = [self._submission(xid, False, called) for xid in lazy]
        batch += [self._submission(xid, True, called) for xid in forced]
        self._notifier.notify(batch, [WriteStatus.APPLIED] * len(batch), is_last)
        turns = []
        for _ in range(3):
            turns.append(list(called))
            called.clear()
            await asyncio.sleep(0)
        assert self.notified_ids[-1] == self._write_id
        return [turn for turn in turns if turn]

    def _submission(self, xid: str, forced: bool, called: list[str]) -> Submission:
        self._write_id += 1
        record = begin(Spec(xid, "test", 1_000, b"f"), (branch(),), 1, 1, Policy()).record
        assert record is not None
        write = Write(Record(record.transaction, forced), self._write_id)
        return Submission(write, lambda _: called.append(xid))


def xids(count: int, prefix: str = "x") -> list[str]:
    return [f"{prefix}{number:03}" for number in range(count)]


async def test_lockstep_batch_is_notified_in_two_halves() -> None:
    batches, lockstep = Batches(), xids(LOCKSTEP_MIN + 1)
    assert await batches.notify(lockstep) == [lockstep]
    # A small batch in between does not hide the lockstep.
    assert await batches.notify(["single"]) == [["single"]]
    assert await batches.notify(lockstep) == [lockstep[::2], lockstep[1::2]]


async def test_batch_of_other_transactions_is_notified_at_once() -> None:
    batches, lockstep = Batches(), xids(LOCKSTEP_MIN)
    await batches.notify(lockstep)
    others = [*lockstep[1:], *xids(20, "y")]
    assert await batches.notify(others) == [others]


async def test_batch_above_lockstep_maximum_is_notified_at_once() -> None:
    batches, many = Batches(), xids(LOCKSTEP_MAX + 1)
    await batches.notify(many)
    assert await batches.notify(many) == [many]


async def test_lockstep_batch_is_notified_at_once_when_records_are_queued() -> None:
    batches, lockstep = Batches(), xids(LOCKSTEP_MIN)
    await batches.notify(lockstep)
    assert await batches.notify(lockstep, is_last=False) == [lockstep]


async def test_lazy_records_are_notified_with_the_first_half() -> None:
    batches, lockstep, lazy = Batches(), xids(LOCKSTEP_MIN), tuple(xids(LOCKSTEP_MIN, "lazy"))
    await batches.notify(lockstep)
    assert await batches.notify(lockstep, lazy) == [[*lazy, *lockstep[::2]], lockstep[1::2]]
    # Lazy records do not count towards a lockstep.
    others = xids(LOCKSTEP_MIN, "y")
    assert await batches.notify(others, tuple(lockstep)) == [[*lockstep, *others]]

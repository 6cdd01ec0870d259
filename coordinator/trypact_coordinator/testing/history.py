"""The history of an environment: a trace of all events, and the answers of its participants.

The answers are those that participants returned, including replies that were lost on the way to
the coordinator.
"""

from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import NamedTuple

from trypact._shared.testing.calls import BranchKey, Call
from trypact._shared.testing.virtual_loop import VirtualLoop
from trypact.v1 import transaction_pb2

from trypact_coordinator.core.events import (
    Answer,
    DatabaseChosen,
    Ok,
    Pending,
    Refused,
    Retry,
    Unknown,
)
from trypact_coordinator.core.sentences import stuck_reason
from trypact_coordinator.core.transaction import Operation, Transaction
from trypact_coordinator.testing.atomicity import Answers, violations
from trypact_coordinator.transport import wire

# A call that fails this often in a row with the same refusal or error is not expected to succeed.
EQUAL_FAILURES_MAX = 5
# Repetitions of a line that a timeline shows before it omits further ones.
REPEATS_SHOWN = 3


class Line(NamedTuple):
    """A line of the trace."""

    at_us: int
    # Empty for an event of no single transaction.
    xid: str
    text: str
    # Equal for lines that differ only in their time and attempt.
    event: Hashable


class History:
    """The trace of an environment, and the answers of its participants, in order.

    Args:
        loop: has the virtual time of each line.
        transactions: returns all transactions, sorted by xid.
    """

    def __init__(
        self, loop: VirtualLoop, transactions: Callable[[], Sequence[Transaction]]
    ) -> None:
        self._loop = loop
        self._transactions = transactions
        self._lines: list[Line] = []
        self._answers: dict[BranchKey, Answers] = {}
        # How often in a row each branch has returned its last refusal or error.
        self.equal_failures: Counter[BranchKey] = Counter()

    def note(self, text: str, xid: str = "") -> None:
        """Add a line to the trace."""
        self._lines.append(Line(self._loop.now_us, xid, text, text))

    def record_fault(self, call: Call, fault: str) -> None:
        """Add an injected fault to the trace."""
        # The next call may succeed, because its failure is not the participant's.
        del self.equal_failures[call.branch]
        self._note_call(call, f": injected fault: {fault}")

    def record_answer(self, call: Call, message: transaction_pb2.Answer) -> None:
        """Record the answer of a participant."""
        operation, answer = Operation[call.operation.upper()], wire.decode(message)
        answers = self._answers.setdefault(call.branch, [])
        if answers[-1:] != [(operation, answer)]:
            del self.equal_failures[call.branch]
        if isinstance(answer, Refused | Unknown):
            self.equal_failures[call.branch] += 1
        answers.append((operation, answer))
        self._note_call(call, f" returned {describe_answer(answer)}")

    def _note_call(self, call: Call, outcome: str) -> None:
        xid, branch_id = call.branch
        event = (branch_id, call.operation, outcome)
        self._lines.append(Line(self._loop.now_us, xid, f"{call}{outcome}", event))

    def violations(self) -> Iterator[tuple[str, str]]:
        """Yield the xid and the text of each violation of atomicity, once all have closed."""
        for tx in self._transactions():
            yield from ((tx.xid, text) for text in violations(tx, self._answers))

    def stuck_reason(self, xid: str) -> str:
        """Return why a transaction is stuck."""
        return stuck_reason(next(tx for tx in self._transactions() if tx.xid == xid))

    def timeline(self, xid: str | None = None) -> str:
        """Format the trace of one transaction or of each, with the events that concern all."""
        selected = (tx for tx in self._transactions() if xid in (None, tx.xid))
        return "\n\n".join(map(self._timeline_of, selected))

    def _timeline_of(self, transaction: Transaction) -> str:
        xid = transaction.xid
        numbers = [number for number, line in enumerate(self._lines) if line.xid == xid]
        lines = self._lines[numbers[0] : numbers[-1] + 1] if numbers else []
        head = f"{xid} {transaction.spec.name!r} is {transaction.state.name}"
        stuck = f", stuck: {stuck_reason(transaction)}" if transaction.stuck else ""
        return "\n".join([head + stuck, *_folded([one for one in lines if one.xid in (xid, "")])])

    def trace(self) -> str:
        """Format the whole trace."""
        return "\n".join(map(_format, self._lines))


def _folded(lines: Sequence[Line]) -> Iterator[str]:
    """Format the first few repetitions of each line, and the last one with their number."""
    totals = Counter(line.event for line in lines)
    seen: Counter[Hashable] = Counter()
    for line in lines:
        seen[line.event] += 1
        omitted = seen[line.event] - REPEATS_SHOWN - 1
        if omitted < 0:
            yield _format(line)
        elif seen[line.event] == totals[line.event]:
            yield _format(line) + (f" ({omitted:,} more omitted)" if omitted else "")


def _format(line: Line) -> str:
    return f"{line.at_us / 1e6:12.3f} s  {line.text}"


def describe_answer(answer: Answer) -> str:
    """Return for example "OK", "REFUSED: sold_out" or "an error: UNAVAILABLE"."""
    match answer:
        case Ok(result):
            return f"OK {result.decode('utf-8', 'replace')[:80]}".rstrip()
        case Refused(reason):
            return f"REFUSED: {reason}"
        case Retry(after_ms):
            return f"RETRY in {after_ms} ms"
        case Pending(result):
            return f"PENDING {result.decode('utf-8', 'replace')[:80]}".rstrip()
        case DatabaseChosen(name):
            return f"the database {name}"
        case Unknown(error):
            return f"an error: {error}"

"""The waterfall of a transaction: the calls of each branch on a common time axis.

The admin API has no start times of calls. A bar starts when its operation became possible: after
the decision, and after the operations of the branches that it follows.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum
from graphlib import TopologicalSorter
from itertools import combinations

from trypact.v1 import admin_pb2, transaction_pb2

from trypact_coordinator.console.model.time_scale import TimeScale
from trypact_coordinator.console.model.times import duration
from trypact_coordinator.message_fields import branch_state_name, kind_name, micros, operation_name

# Shorter intervals between calls are always drawn to scale.
_LINEAR_MIN_US = 20_000


class OperationStatus(Enum):
    """The result of an operation so far. The value is its CSS class."""

    OK = "ok"
    REFUSED = "refused"
    FAILING = "failing"
    PENDING = "pending"
    IN_PROGRESS = "running"
    # The first call is in the future.
    PLANNED = "planned"


# Any other answer is a failure.
_STATUS_BY_ANSWER = {
    admin_pb2.ANSWER_KIND_OK: OperationStatus.OK,
    admin_pb2.ANSWER_KIND_PENDING: OperationStatus.PENDING,
}
_REFUSALS = (admin_pb2.ANSWER_KIND_REFUSED, admin_pb2.ANSWER_KIND_FAILED)
# The operation that is being called in a branch state.
_OUTSTANDING = {
    "TRYING": "try",
    "CONFIRMING": "confirm",
    "CANCELLING": "cancel",
    "DELIVERING": "deliver",
}
_SETTLED_STATES = frozenset(
    {"REFUSED", "CONFIRMED", "CANCELLED", "DELIVERED", "UNDELIVERED", "NOT_NEEDED", "SKIPPED"}
)


@dataclass
class Bar:
    """All calls of one operation of a branch."""

    operation: str
    start: int
    end: int
    status: OperationStatus = OperationStatus.IN_PROGRESS
    # The instants at which calls failed.
    failures: list[int] = field(default_factory=list)
    # The next scheduled call; 0 without one.
    next_at: int = 0
    # The number of failed calls. It can exceed `len(failures)`, because the timeline omits repeated
    # failures.
    failed_calls: int = 0

    @property
    def title(self) -> str:
        """The operation and its duration."""
        return f"{self.operation.capitalize()}: {duration(self.end - self.start)}"


class Tone(Enum):
    """The state of a row. The value is its CSS class and the name of its icon."""

    OK = "ok"
    STUCK = "stuck"
    WAITING = "waiting"
    REFUSED = "refused"
    CANCELLED = "cancelled"
    OPEN = "open"
    NOT_CALLED = "none"


@dataclass
class Row:
    """A branch and its bars."""

    branch: admin_pb2.BranchDetail
    bars: list[Bar]
    tone: Tone
    # The text that is shown in place of the bars if the branch has had no call.
    without_calls: str

    @property
    def kind(self) -> str:
        """The kind of the branch."""
        return kind_name(self.branch.kind) + (", pivot" if self.branch.pivot else "")

    @property
    def error(self) -> str:
        """The last error or refusal, if it still matters."""
        matters = self.tone in (Tone.STUCK, Tone.WAITING, Tone.REFUSED)
        return self.branch.reason if matters else ""


@dataclass(frozen=True)
class AxisLabel:
    """A text on the time axis. Narrow pages omit minor ones."""

    position: float
    text: str
    is_minor: bool
    # The value of `text-anchor` that keeps the text on the axis.
    anchor: str


@dataclass
class Waterfall:
    """Rows, and the scale on which templates place their bars."""

    rows: list[Row]
    scale: TimeScale
    labels: list[AxisLabel]
    # 0 before the decision, and after the end.
    decided_at: int
    now: int


def waterfall(tx: admin_pb2.TransactionDetail, now: int) -> Waterfall:
    """Return the waterfall of a transaction at `now`, in microseconds."""
    calls = _Calls(tx)
    rows = []
    for branch in tx.branches:
        bars = calls.bars_of(branch)
        _add_outstanding_call(bars, branch, calls, now)
        rows.append(Row(branch, bars, _tone(tx, branch, bars), _without_calls(branch, calls)))
    bars = [bar for row in rows for bar in row.bars]
    is_open = any(branch_state_name(branch.state) not in _SETTLED_STATES for branch in tx.branches)
    shown_now = now if is_open or not tx.summary.HasField("settled_at") else 0
    instants = [calls.begun_at, calls.decided_at, shown_now]
    for bar in bars:
        instants += [bar.start, bar.end, *bar.failures, bar.next_at]
    instants = [at for at in instants if at]
    finished = [bar.end - bar.start for bar in bars if bar.status is OperationStatus.OK]
    scale = TimeScale(instants, max([_LINEAR_MIN_US, *finished]))
    labels = _labels(tx, calls, bars, scale, shown_now, max(instants))
    return Waterfall(rows, scale, labels, calls.decided_at, shown_now)


class _Calls:
    """The calls in a transaction's timeline."""

    def __init__(self, tx: admin_pb2.TransactionDetail) -> None:
        self.begun_at = micros(tx.summary, "created_at")
        self.decided_at = micros(tx, "decided_at")
        self.is_cancelled = tx.decision == transaction_pb2.DECISION_CANCEL
        self.has_omissions = any(each.kind == admin_pb2.ENTRY_KIND_OMITTED for each in tx.timeline)
        self._entries: dict[str, list[admin_pb2.TimelineEntry]] = defaultdict(list)
        # (branch, operation) -> when it returned OK.
        self._ok_at: dict[tuple[str, str], int] = {}
        self._registered_at: dict[str, int] = {}
        for entry in tx.timeline:
            if entry.kind == admin_pb2.ENTRY_KIND_REGISTERED:
                self._registered_at[entry.branch_id] = micros(entry, "at")
            elif entry.kind == admin_pb2.ENTRY_KIND_ANSWERED:
                self._entries[entry.branch_id].append(entry)
                if entry.answer == admin_pb2.ANSWER_KIND_OK:
                    operation = operation_name(entry.operation).lower()
                    self._ok_at[entry.branch_id, operation] = micros(entry, "at")
        self._compensated_first = self._order_of_compensation(tx)

    def _order_of_compensation(self, tx: admin_pb2.TransactionDetail) -> dict[str, set[str]]:
        """Return, for each saga step, the later saga steps that are compensated before it."""
        steps = [each.id for each in tx.branches if each.kind == transaction_pb2.BRANCH_KIND_SAGA]
        after = {branch.id: branch.after for branch in tx.branches}
        followers: dict[str, set[str]] = {branch_id: set() for branch_id in after}
        for branch_id in reversed([*TopologicalSorter(after).static_order()]):
            for earlier in after.get(branch_id, ()):
                followers.setdefault(earlier, set()).update({branch_id}, followers[branch_id])
        later = {step: followers[step].intersection(steps) for step in steps}
        # A saga step also follows the steps that had answered when it was added.
        for first, second in combinations(steps, 2):
            if 0 < self._ok_at.get((first, "try"), 0) <= self._registered_at.get(second, 0):
                later[first].add(second)
        return later

    def bars_of(self, branch: admin_pb2.BranchDetail) -> list[Bar]:
        """Return one bar for each operation with an answer."""
        bars: dict[str, Bar] = {}
        for entry in self._entries[branch.id]:
            at, operation = micros(entry, "at"), operation_name(entry.operation).lower()
            bar = bars.get(operation)
            if bar is None:
                bar = bars[operation] = Bar(
                    operation, min(self.start_of(branch, operation), at), at
                )
            bar.end = at
            bar.status = _STATUS_BY_ANSWER.get(entry.answer, OperationStatus.FAILING)
            if operation == "try" and entry.answer in _REFUSALS:
                bar.status = OperationStatus.REFUSED
            elif bar.status is OperationStatus.FAILING:
                bar.failures.append(at)
                bar.failed_calls += 1
        return list(bars.values())

    def start_of(self, branch: admin_pb2.BranchDetail, operation: str) -> int:
        """Return when an operation became possible."""
        if operation == "try":
            start = self._registered_at.get(branch.id, self.begun_at)
        else:
            start = self.decided_at or self.begun_at
        # Compensation runs in reverse order, and all Confirms are sent at once.
        orders = {"cancel": self._compensated_first.get(branch.id, ()), "confirm": ()}
        earlier = orders.get(operation, branch.after)
        return max([start, *(self._ok_at.get((other, operation), 0) for other in earlier)])


def _add_outstanding_call(
    bars: list[Bar], branch: admin_pb2.BranchDetail, calls: _Calls, now: int
) -> None:
    """Extend the bar of the current operation until now, and add its next call."""
    state = branch_state_name(branch.state)
    next_at = micros(branch, "next_attempt_at")
    operation = _OUTSTANDING.get(state, "deliver" if _is_delivery(branch) and next_at else "")
    if not operation or branch.held_by:
        return
    # A Cancel waits until a Try with an unknown result can no longer be running.
    cancel_waits = operation == "try" and calls.is_cancelled
    if cancel_waits:
        operation = "cancel"
    bar = bars[-1] if bars and bars[-1].operation == operation else None
    if bar is None:
        start = calls.start_of(branch, operation)
        bar = Bar(operation, start, start)
        if next_at > now and (cancel_waits or not branch.attempts):
            bar.status = OperationStatus.PLANNED
        bars.append(bar)
    if bar.status is not OperationStatus.PLANNED:
        bar.end = max(now, bar.end)
    if next_at > now:
        bar.next_at = next_at
    if bar.status is OperationStatus.FAILING and not branch.is_polled:
        bar.failed_calls = max(bar.failed_calls, branch.attempts - (not next_at))


def _is_delivery(branch: admin_pb2.BranchDetail) -> bool:
    return branch.kind in (
        transaction_pb2.BRANCH_KIND_MESSAGE,
        transaction_pb2.BRANCH_KIND_NOTICE,
    )


def _without_calls(branch: admin_pb2.BranchDetail, calls: _Calls) -> str:
    state = branch_state_name(branch.state)
    if state in ("NOT_NEEDED", "SKIPPED"):
        return state.lower().replace("_", " ")
    if state in _SETTLED_STATES and calls.has_omissions:
        return "not in the timeline"
    is_needless = calls.is_cancelled and not _is_delivery(branch)
    return "never called" if state in _SETTLED_STATES or is_needless else "not called yet"


def _tone(
    tx: admin_pb2.TransactionDetail, branch: admin_pb2.BranchDetail, bars: Sequence[Bar]
) -> Tone:
    state = branch_state_name(branch.state)
    # Only a stuck branch can be skipped. It may be settled, if its fence contradicts the journal.
    if any(command.branch_id == branch.id for command in tx.summary.allowed_commands):
        return Tone.STUCK
    if state in ("REFUSED", "UNDELIVERED"):
        return Tone.REFUSED
    if state in ("NOT_NEEDED", "SKIPPED"):
        return Tone.NOT_CALLED
    if state == "CANCELLED":
        return Tone.CANCELLED
    if state in _SETTLED_STATES:
        return Tone.OK
    if tx.summary.stuck_reason and branch.id == tx.summary.waiting_for.id:
        return Tone.STUCK
    if any(bar.status in (OperationStatus.FAILING, OperationStatus.PENDING) for bar in bars):
        return Tone.WAITING
    return Tone.OPEN


def _labels(
    tx: admin_pb2.TransactionDetail,
    calls: _Calls,
    bars: Sequence[Bar],
    scale: TimeScale,
    now: int,
    end: int,
) -> list[AxisLabel]:
    """Return the labels that have room, the most important ones first."""
    confirmed = tx.decision == transaction_pb2.DECISION_CONFIRM
    decided = "decided: Confirm" if confirmed else "decided: Cancel"
    wanted = [(calls.decided_at, decided), (now, "now"), (calls.begun_at, "0")]
    important = len(wanted)
    wanted += [(at, f"+{duration(at - calls.begun_at)}") for at in [end, *(b.end for b in bars)]]
    labels: list[AxisLabel] = []
    taken: list[tuple[float, float]] = []
    for index, (at, text) in enumerate(wanted):
        if not at:
            continue
        position = scale.position(at)
        # The approximate width of the text in percent of the narrowest axis, which has 340 px.
        width = 2 * len(text) + 2
        anchor, left = "middle", position - width / 2
        if left < 0:
            anchor, left = "start", position
        elif left + width > 100:
            anchor, left = "end", position - width
        if all(left + width < start or stop < left for start, stop in taken):
            taken.append((left, left + width))
            labels.append(AxisLabel(position, text, index >= important, anchor))
    return labels

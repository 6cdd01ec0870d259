"""A model of an order that is paid later, with wakes, extensions and a provisional result.

The core itself is called. Unlike in `protocol`, time is absolute and passes in seconds, because the
rules under test compare instants with the begin, the last poll and the end of a reservation.

The order reserves stock, opens a payment page, and sends a mail with the payment's result. At any
moment the buyer pays, a webhook arrives, the initiator extends the order, a call fails, or the
coordinator crashes and stays down. A call takes no time, but reads the provider in one step and is
answered in another, so that a payment and its wake can come between the two.
"""

from collections.abc import Iterator
from typing import NamedTuple

from msgspec.structs import replace
from trypact_coordinator.core import step as core
from trypact_coordinator.core.errors import CallerError
from trypact_coordinator.core.events import (
    Answer,
    Answered,
    Event,
    ExtensionRequested,
    Ok,
    Pending,
    Recovered,
    TimerFired,
    Unknown,
    Woken,
)
from trypact_coordinator.core.extensions import is_in_grace
from trypact_coordinator.core.policy import SECOND, Policy, deadline
from trypact_coordinator.core.state_machine import OUTSTANDING_OPERATION
from trypact_coordinator.core.step_result import StepResult
from trypact_coordinator.core.transaction import (
    NEVER,
    AnswerKind,
    Branch,
    BranchSpec,
    CancelCause,
    Decision,
    DeliverOn,
    EntryKind,
    Kind,
    Operation,
    Spec,
    Transaction,
)

from tests.coordinator.model.world import NOW as BEGIN
from tests.coordinator.model.world import Violation

# The only scheduled poll is the last one, so that it cannot make up for a lost wake.
POLICY = Policy(
    call_timeout_ms=2_000,
    backoff_base_ms=1_000,
    backoff_cap_ms=1_000,
    pending_poll_interval_ms=3_600_000,
)
TIMEOUT_MS, EXTENDED_MS = 6_000, 11_000
# A payment must count if it precedes the deadline by more than this, or if its wake precedes it.
LAST_POLL_LEAD_US = 4 * SECOND
# One call fails, or the coordinator crashes once. Further failures could last until the deadline.
_FAULTS = 1
# A coordinator that is down restarts by this instant.
HORIZON = BEGIN + 14 * SECOND

PAGE, RECEIPT = b"page", b"receipt"
BRANCHES = (
    BranchSpec("stock", Kind.TCC, "shop.reserve"),
    BranchSpec("pay", Kind.SAGA, "shop.pay", after=("stock",), attempts_max=1, share_result=True),
    BranchSpec("mail", Kind.MESSAGE, "shop.mail", after=("pay",), on=DeliverOn.ANY),
)


class Order(NamedTuple):
    """One state of the model."""

    now: int
    # In memory; None while the coordinator is down.
    tx: Transaction | None
    timer_at: int | None
    durable: Transaction
    faults: int
    wakes: int
    # The deadline that the initiator may rely on.
    promised_until: int
    is_paid: bool = False
    # The answer of a Try of the payment that has read the provider.
    reading: Answer | None = None
    # The payment was made or announced in time, so that the order must be confirmed.
    is_owed: bool = False


class PaymentModel:
    """The next-state relation and the invariants.

    Args:
        reserved_s: when the reservation of the stock expires, from the begin; 0 for never.
        wakes: the number of webhooks. One that precedes the payment is forged.
    """

    def __init__(self, reserved_s: int, wakes: int = 1) -> None:
        self._expires_at = BEGIN + reserved_s * SECOND if reserved_s else 0
        self._reserved_until = self._expires_at or NEVER
        self._wakes = wakes

    def start(self) -> Order:
        result = core.begin(Spec("x", "n", TIMEOUT_MS, b""), BRANCHES, BEGIN, 1, POLICY)
        tx = _normalized(result.transaction)
        return Order(BEGIN, tx, result.wake_at, tx, _FAULTS, self._wakes, tx.deadline_at)

    # ------------------------------------------------------------ next states

    def successors(self, order: Order) -> Iterator[tuple[str, Order]]:
        if order.durable.decided and order.tx is None:
            # `protocol` explores the recovery of a decided transaction.
            return
        yield from self._progress(order)
        if not order.is_paid and order.durable.branches[1].result == PAGE:
            yield "the buyer pays", _with_due_last_poll(order._replace(is_paid=True))
        if order.tx is None:
            if order.now < HORIZON:
                yield "a second passes while down", order._replace(now=order.now + SECOND)
        elif not order.tx.decided:
            yield from self._requests(order, order.tx)
            if order.faults:
                yield from self._faulty_steps(order, order.tx)

    def _progress(self, order: Order) -> Iterator[tuple[str, Order]]:
        """The steps that need no request and no fault."""
        tx = order.tx
        if tx is None:
            restarted = order._replace(tx=order.durable)
            yield from self._steps(restarted, Recovered(order.durable.epoch + 1), "restart")
            return
        calls = [branch for branch in tx.branches if branch.in_flight]
        for branch in calls:
            yield from self._answers(order, branch)
        if order.timer_at is not None and order.timer_at <= order.now:
            yield from self._steps(order, TimerFired(), "timer fired")
        elif order.timer_at is not None and not calls:
            yield "a second passes", order._replace(now=order.now + SECOND)

    def _answers(self, order: Order, branch: Branch) -> Iterator[tuple[str, Order]]:
        if OUTSTANDING_OPERATION[branch.state] is not Operation.TRY:
            yield from self._answered(order, branch, Ok())
        elif branch.spec.id == "stock":
            yield from self._answered(order, branch, Ok(expires_at_us=self._expires_at))
        elif order.reading is None:
            reading = Ok(RECEIPT) if order.is_paid else Pending(PAGE)
            yield "try pay reads the provider", order._replace(reading=reading)
        else:
            yield from self._answered(order._replace(reading=None), branch, order.reading)

    def _answered(
        self, order: Order, branch: Branch, answer: Answer
    ) -> Iterator[tuple[str, Order]]:
        operation = OUTSTANDING_OPERATION[branch.state]
        label = f"{operation.name} {branch.spec.id} {type(answer).__name__}".lower()
        return self._steps(
            order, Answered(branch.spec.id, operation, branch.attempt, answer), label
        )

    def _requests(self, order: Order, tx: Transaction) -> Iterator[tuple[str, Order]]:
        if order.wakes:
            yield from self._steps(order._replace(wakes=order.wakes - 1), Woken("pay"), "wake")
        if tx.deadline_at < deadline(BEGIN, EXTENDED_MS) or is_in_grace(tx):
            yield from self._steps(order, ExtensionRequested(EXTENDED_MS), "extend")

    def _faulty_steps(self, order: Order, tx: Transaction) -> Iterator[tuple[str, Order]]:
        yield "crash", _crashed(order)
        if (pay := tx.branches[1]).in_flight:
            failing = order._replace(faults=order.faults - 1, reading=None)
            yield from self._answered(failing, pay, Unknown("the provider is down"))

    def _steps(self, order: Order, event: Event, label: str) -> Iterator[tuple[str, Order]]:
        """Step the core. A crash may lose a lazy record after the step's reply was sent."""
        assert order.tx is not None
        try:
            result = core.step(order.tx, event, order.now, POLICY)
        except CallerError:
            return
        self._check_step(order, result)
        tx = _normalized(result.transaction)
        replied = self._replied(order._replace(tx=tx, timer_at=result.wake_at), event)
        yield label, replied._replace(durable=tx) if result.record else replied
        if order.faults and result.record and not result.record.forced and not tx.decided:
            yield f"{label}; crash before the record", _crashed(replied)

    def _replied(self, order: Order, event: Event) -> Order:
        """Note what the reply to a request has promised."""
        assert order.tx is not None
        if order.tx.decided:
            return order._replace(is_owed=False, wakes=0, faults=0, promised_until=0)
        if isinstance(event, Woken) and order.is_paid:
            is_in_time = order.now < order.promised_until
            return order._replace(is_owed=order.is_owed or is_in_time)
        if isinstance(event, ExtensionRequested):
            until = deadline(BEGIN, event.timeout_ms)
            # The runtime repeats a request that has ended in a grace period, before it replies.
            if not is_in_grace(order.tx):
                # A reservation that is made later may still shorten the deadline.
                until = min(until, self._reserved_until)
                return _with_due_last_poll(order._replace(promised_until=until))
        return order

    # ------------------------------------------------------------ invariants

    def _check_step(self, order: Order, result: StepResult) -> None:
        if any(each.result == PAGE for call in result.calls for each in call.shared_results):
            raise Violation("provisional: a later branch has received the payment page")
        tx = result.transaction
        if order.durable.decided or not tx.decided:
            return
        if tx.cancellation is None:
            if not order.is_paid:
                raise Violation("provisional: an unpaid order was confirmed")
            if order.now > self._reserved_until:
                raise Violation("expiry: an expired reservation was confirmed")
        elif tx.cancellation.cause is CancelCause.DEADLINE and order.now < order.promised_until:
            raise Violation("extension: an extended order was cancelled at its old deadline")
        elif order.is_owed and order.now < self._reserved_until:
            raise Violation("sale: an order that was paid or woken in time was cancelled")

    def check(self, order: Order) -> None:
        tx = order.durable
        pay = tx.branches[1]
        if pay.result == PAGE and (pay.tried or tx.decided):
            raise Violation("provisional: the payment page has outlived the pending Try")
        if tx.decision is Decision.CONFIRM and pay.result != RECEIPT:
            raise Violation("provisional: a confirmed order lacks its receipt")

    def closes(self, order: Order) -> bool:
        """Whether the order closes if no more faults occur."""
        order = order._replace(faults=0)
        for _ in range(200):
            if not (order.tx or order.durable).is_open:
                return True
            following = next(self._progress(order), None)
            if following is None:
                return False
            order = following[1]
        return False


def _with_due_last_poll(order: Order) -> Order:
    """Note that the last poll must find a payment, if it is still to come."""
    is_in_time = order.is_paid and order.now < order.promised_until - LAST_POLL_LEAD_US
    return order._replace(is_owed=order.is_owed or is_in_time)


def _crashed(order: Order) -> Order:
    return order._replace(tx=None, timer_at=None, reading=None, faults=order.faults - 1)


def _normalized(tx: Transaction) -> Transaction:
    """Clear the counts and the entries that have no influence on the future."""
    pending = next((entry for entry in tx.timeline if entry.answer is AnswerKind.PENDING), None)
    kinds = (EntryKind.EXTENDED, EntryKind.GRACE_GRANTED, EntryKind.RECOVERED)
    timeline = tuple(
        replace(entry, at=BEGIN) if entry is pending or entry.kind is EntryKind.EXTENDED else entry
        for entry in tx.timeline
        if not tx.decided and (entry is pending or entry.kind in kinds)
    )
    branches = tuple(map(_normalized_branch, tx.branches))
    return replace(
        tx, branches=branches, timeline=timeline, version=0, decided_at=0, cancellation=None
    )


def _normalized_branch(branch: Branch) -> Branch:
    attempt = min(branch.attempt, 2)
    is_woken_again = branch.woken_attempt > branch.attempt
    woken_attempt = branch.woken_attempt and attempt + is_woken_again
    return replace(
        branch,
        attempt=attempt,
        woken_attempt=woken_attempt,
        first_pending_attempt=min(branch.first_pending_attempt, 1),
        reason="",
    )

"""Sample records for journal tests, created by the state machine."""

from itertools import count
from random import Random

from msgspec.structs import replace as with_fields

from trypact_coordinator.core.events import (
    Answered,
    CommitRequested,
    Event,
    Ok,
    PauseCommand,
    Refused,
    Registered,
    Retry,
)
from trypact_coordinator.core.policy import Policy
from trypact_coordinator.core.step import begin, freeze, step
from trypact_coordinator.core.step_result import Record
from trypact_coordinator.core.transaction import (
    AnswerKind,
    Branch,
    BranchSpec,
    BranchState,
    CancelCause,
    Cancellation,
    Decision,
    DeliverOn,
    Doubt,
    Entry,
    EntryKind,
    Failure,
    FenceStatus,
    HandlerException,
    Kind,
    Operation,
    Receipt,
    Role,
    Spec,
    State,
    Transaction,
)
from trypact_coordinator.ports import Write

T0 = 1_800_000_000_000_000
SECOND = 1_000_000
POLICY = Policy()
BRANCHES = (
    BranchSpec("stock", Kind.TCC, "inventory.reserve", b'{"sku":"tea"}'),
    BranchSpec("money", Kind.TCC, "balance.debit", b'{"cents":100}'),
)
_write_ids = count(1)


def write(record: Record, write_id: int | None = None) -> Write:
    return Write(record, next(_write_ids) if write_id is None else write_id)


def created(
    xid: str,
    *,
    at: int = T0,
    epoch: int = 1,
    name: str = "order.submit",
    labels: tuple[tuple[str, str], ...] = (),
    branches: tuple[BranchSpec, ...] = BRANCHES,
    interactive: bool = False,
    initiator: str = "",
) -> Record:
    spec = Spec(
        xid=xid,
        name=name,
        timeout_ms=60_000,
        fingerprint=b"\x00\xff" * 8,
        interactive=interactive,
        labels=labels,
        initiator=initiator,
    )
    record = begin(spec, branches, at, epoch, POLICY).record
    assert record is not None
    return record


def after_events(record: Record, *events: Event, at: int | None = None) -> Record:
    """Apply events and return the last record, numbered as if one step had handled them all."""
    tx, last = record.transaction, None
    for event in events:
        result = step(tx, event, tx.created_at + 1 if at is None else at, POLICY)
        last = result.record
        tx = result.transaction
    assert last is not None, "the last event created no record"
    return with_fields(last, transaction=with_fields(tx, version=record.transaction.version + 1))


def answers(record: Record, operation: Operation, answer: object = None) -> list[Event]:
    """Return an answer (default OK) to an operation for each tcc branch."""
    return [
        Answered(branch.spec.id, operation, 1, answer or Ok(b"r"))  # type: ignore[arg-type]
        for branch in record.transaction.branches
        if branch.spec.kind is Kind.TCC
    ]


def decided(record: Record, at: int | None = None) -> Record:
    """All Tries are OK: Confirm is decided and its calls are in flight."""
    return after_events(record, *answers(record, Operation.TRY), at=at)


def closed(record: Record, at: int | None = None) -> Record:
    """All Confirms of a decided record are OK."""
    return after_events(record, *answers(record, Operation.CONFIRM), at=at)


def backing_off(record: Record, at: int, after_ms: int = 1_000) -> Record:
    """All Tries are in back-off: a timer is set and no call is in flight."""
    return after_events(record, *answers(record, Operation.TRY, Retry(after_ms)), at=at)


def stuck(record: Record, at: int | None = None) -> Record:
    """The first Confirm of a decided record is refused, the other is OK."""
    first, second = answers(record, Operation.CONFIRM)
    assert isinstance(first, Answered)
    refused = with_fields(first, answer=Refused("no such reservation"))
    return after_events(record, second, refused, at=at)


def large(xid: str, branches: int = 8, size: int = 20_000) -> list[Record]:
    """Return the records of an interactive transaction with this many large payloads and results.

    The last Try is still in flight.
    """
    records = [created(xid, branches=(), interactive=True)]
    random = Random(xid)  # noqa: S311
    events: list[Event] = []
    for number in range(branches):
        spec = BranchSpec(f"b{number}", Kind.TCC, "inventory.reserve", random.randbytes(size))
        records.append(after_events(records[-1], *events, Registered(spec)))
        events = [Answered(spec.id, Operation.TRY, 1, Ok(random.randbytes(size)))]
    return records


def committed(record: Record) -> Record:
    """Return the record after the last Try of an interactive transaction and its commit."""
    ids = tuple(branch.spec.id for branch in record.transaction.branches)
    answer = Answered(ids[-1], Operation.TRY, 1, Ok(b"last" * 100))
    return after_events(record, answer, CommitRequested(branch_ids=ids))


def paused(record: Record) -> Record:
    return after_events(record, PauseCommand("ann", "stocktaking"))


def frozen(record: Record) -> Record:
    frozen_record = freeze(record.transaction, "two and two are five", T0 + 1, POLICY).record
    assert frozen_record is not None
    return frozen_record


def next_version(record: Record, **fields: object) -> Record:
    """Return a record with the next version and the given fields, valid or not."""
    changes = {"version": record.transaction.version + 1, **fields}
    return Record(with_fields(record.transaction, **changes), forced=True, admits=False)


def full_branches() -> tuple[Branch, ...]:
    """Branches whose fields differ from their defaults, with every role after a pivot."""
    return (
        Branch(
            spec=BranchSpec("a", Kind.SAGA, "warehouse.ship", bytes(range(256))),
            role=Role.SAGA,
            state=BranchState.CANCELLING,
            attempt=3,
            in_flight=True,
            due_at=T0 + 1,
            try_may_run_until=T0 + 2,
            result=b"\x00result",
            reason="timed out \0 twice",
            stuck=True,
            budget_ends_at=T0 + 6,
            failures=2,
            last_answer=AnswerKind.UNKNOWN,
            failure=Failure.TIMED_OUT,
            tried=True,
            retry_after_at=T0 + 7,
            fence=FenceStatus.CONFIRMED,
            database="acme",
            last_exception=HandlerException(
                "KeyError", "a.py", 7, "Ship.cancel", 'no "é"', "pod-1", "i:1", 8
            ),
            woken_attempt=4,
            reserved_until=T0 + 8,
            has_diverged=True,
            first_pending_attempt=2,
            undelivered_at=T0 + 9,
            awaits_rate_limit=True,
            handler_may_run_until=T0 + 10,
            closed_for=Decision.CANCEL,
        ),
        Branch(
            spec=BranchSpec(
                "b",
                Kind.NOTICE,
                "notification.send",
                b"{}",
                ("a",),
                DeliverOn.ANY,
                delay_ms=5_000,
                pivot=True,
                attempts_max=7,
                retry_for_ms=8_000,
                topic="order.paid",
                share_result=True,
                id_prefix="call/",
                is_event_copy=True,
            ),
            role=Role.PIVOT,
            state=BranchState.NOT_NEEDED,
        ),
        Branch(spec=BranchSpec("f", Kind.SAGA, "shelf.mark", after=("b",)), role=Role.RETRIABLE),
    )


def full_transaction(xid: str = "everything", epoch: int = 1) -> Transaction:
    """A transaction whose fields all differ from their defaults."""
    spec = Spec(
        xid=xid,
        name="order.submit/é",
        timeout_ms=12_345,
        fingerprint=bytes(range(16)),
        interactive=True,
        labels=(("order", "17"), ("note", 'a "quoted\\" {value}, with NULL\0 and \n ü')),
        trace_parent="00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
        metadata=(("locale", "de"), ("tenant", "acme\0ü")),
        initiator='o"r,d{er}\\',
        secret="0f" * 16,
    )
    unreachable = (AnswerKind.UNKNOWN, Failure.UNREACHABLE)
    return Transaction(
        spec=spec,
        branches=full_branches(),
        created_at=T0,
        deadline_at=T0 + SECOND,
        state=State.CANCELLED,
        version=1,
        epoch=epoch,
        auto_commit=True,
        recovered=True,
        paused=True,
        frozen="because",
        due_at=T0 + 3,
        decided_at=T0 + 4,
        settled_at=T0 + 5,
        closed_at=T0 + 9,
        cancellation=Cancellation(CancelCause.GIVEN_UP, "gone", "ann", "a", 3, *unreachable),
        ended_calls=("pay", "pay/fee"),
        receipts=(Receipt("pay", "5f1c"), Receipt("pay/fee", "9a0e")),
        former_participants=("mail",),
        doubt=Doubt.NO_EVIDENCE,
        is_lost=True,
        timeline=(
            Entry(T0, EntryKind.BEGUN, detail="order.submit"),
            Entry(T0 + 4, EntryKind.ANSWERED, "a", Operation.TRY, *unreachable, "gone", "ann", 7),
        ),
    )

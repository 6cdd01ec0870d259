"""Fence, outbox and inbox tables of an earlier version keep their rows and their meaning."""

from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
from sqlalchemy import Engine
from trypact.call import Answer, FenceRequest, Ok, Pending, Refused
from trypact.enums import Kind, Operation
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact.inbox import Inbox
from trypact.inbox import State as InboxState
from trypact.outbox import Delivered, Message, Outbox, PublishResult, Relay
from trypact.outbox import State as OutboxState

TRY, CONFIRM, CANCEL, DELIVER = (
    Operation.TRY,
    Operation.CONFIRM,
    Operation.CANCEL,
    Operation.DELIVER,
)
STORED = Ok(b'{"done":true}')


@pytest.fixture
def engine(service_path: Path) -> Iterator[Engine]:
    engine = sqlite_engine(service_path)
    yield engine
    engine.dispose()


@pytest.mark.parametrize(
    ("row", "operation", "expected"),
    [
        ("try-pending", TRY, Pending()),
        ("tried", TRY, STORED),
        ("tried", CONFIRM, Ok()),
        ("tried", CANCEL, Ok()),
        ("refused", TRY, Refused("out_of_stock")),
        ("confirm-pending", CONFIRM, Pending()),
        ("confirmed", CONFIRM, Ok()),
        ("cancel-pending", CANCEL, Pending()),
        ("cancelled", CANCEL, Ok()),
        ("cancelled", TRY, "already_cancelled"),
        ("cancelled-without-try", TRY, "already_cancelled"),
        ("deliver-pending", DELIVER, Pending()),
        ("delivered", DELIVER, STORED),
    ],
)
def test_fence_answers_from_recorded_row(
    engine: Engine, row: str, operation: Operation, expected: Answer | str
) -> None:
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    kind, action = Kind.TCC, "shop.reserve"
    if operation is DELIVER:
        kind, action = Kind.MESSAGE, "shop.mail"
    handler_calls = []
    answer = fence.run(
        FenceRequest(f"fence-{row}", "b", action, kind, operation),
        lambda *given: handler_calls.append(given),
    )
    assert len(handler_calls) == (row == "tried" and operation is not TRY)
    if isinstance(expected, str):
        assert isinstance(answer, Refused)
        assert expected in answer.reason.lower()
    else:
        assert answer == expected


class RecordingPublisher:
    """Accepts every message."""

    def __init__(self) -> None:
        self.ids: list[str] = []

    async def publish(self, messages: Sequence[Message]) -> list[PublishResult]:
        self.ids += [message.id for message in messages]
        return [Delivered()] * len(messages)


async def test_relay_publishes_open_messages_of_recorded_outbox(engine: Engine) -> None:
    outbox, publisher = Outbox(), RecordingPublisher()
    with engine.begin() as connection:
        outbox.create_tables(connection)
        entries = {entry.id: entry for entry in outbox.entries(connection, list(OutboxState))}
    assert {id_: entry.state for id_, entry in entries.items()} == {
        "new": OutboxState.NEW,
        "sent": OutboxState.SENT,
        "failed": OutboxState.FAILED,
        "parked": OutboxState.FAILED,
        "arrived": OutboxState.DELIVERED,
        "skipped": OutboxState.SKIPPED,
    }
    assert entries["failed"].last_error == "no subscriber"
    await Relay(engine, outbox, publisher).drain()
    assert sorted(publisher.ids) == ["failed", "new", "sent"]
    with engine.begin() as connection:
        assert outbox.resend(connection) == 1
    await Relay(engine, outbox, publisher).drain()
    assert publisher.ids[-1] == "parked"


def test_inbox_keeps_states_of_recorded_messages(engine: Engine) -> None:
    inbox = Inbox("warehouse")
    with engine.begin() as connection:
        inbox.create_tables(connection)
        entries = {entry.id: entry for entry in inbox.entries(connection, list(InboxState))}
        assert {id_: entry.state for id_, entry in entries.items()} == {
            "done": InboxState.DONE,
            "processing": InboxState.PROCESSING,
            "failed": InboxState.FAILED,
            "parked": InboxState.DEAD,
        }
        assert entries["parked"].attempts == 2
        assert entries["parked"].last_error == "KeyError: 'order'"
        assert not inbox.take(connection, Message("order.paid", id="done"))
        assert inbox.take(connection, Message("order.paid", id="failed"))
        assert inbox.retry(connection) == 1
        assert inbox.take(connection, Message("order.paid", id="parked"))

"""The conversion of single values. `test_dumps.py` converts whole journals."""

from pathlib import Path

import pytest
from msgspec import msgpack
from msgspec.structs import replace
from trypact_coordinator.core.dependencies import new_branches
from trypact_coordinator.core.errors import UnreadableRow
from trypact_coordinator.core.transaction import (
    NEVER,
    AnswerKind,
    BranchSpec,
    BranchState,
    Entry,
    EntryKind,
    Kind,
    Operation,
    SkipResult,
    Transaction,
)
from trypact_coordinator.journal import codec, earlier_formats
from trypact_coordinator.journal.sql_objects import decode_object
from trypact_coordinator.journal_conformance.sample_transactions import SECOND, T0, full_transaction
from trypact_coordinator.ports import Installation, Instance, KnownFence

from tests.system.upgrade.samples import FORMATS, plain_transaction, recorded_blobs

FORMAT_1 = Path(__file__).with_name("format_1")
FORMAT_2 = FORMATS / "transaction_1.txt"
DEADLINE_AT, LATER = T0 + SECOND, T0 + 9 * SECOND


def without_later_facts(tx: Transaction) -> Transaction:
    """Return a sample without the facts that its recorded rows lack."""
    first = replace(
        tx.branches[0],
        budget_ends_at=0,
        woken_attempt=0,
        reserved_until=NEVER,
        has_diverged=False,
        first_pending_attempt=0,
        undelivered_at=0,
        awaits_rate_limit=False,
        handler_may_run_until=0,
        closed_for=None,
    )
    _, second, third = tx.branches
    second = replace(second, spec=replace(second.spec, is_event_copy=False))
    return replace(tx, branches=(first, second, third), closed_at=0, is_lost=False)


def test_conversion_keeps_every_field_of_format_2() -> None:
    tx = codec.decode("everything", *recorded_blobs(FORMAT_2))

    assert tx == without_later_facts(full_transaction())


@pytest.mark.parametrize("sample", ["plain", "full"])
def test_conversion_keeps_every_field_of_format_1(sample: str) -> None:
    tx = plain_transaction() if sample == "plain" else full_transaction()
    # The second receipt in the file has no run.
    tx = replace(without_later_facts(tx), receipts=tx.receipts[:1])

    assert codec.decode("everything", *recorded_blobs(FORMAT_1 / f"{sample}_transaction.txt")) == tx


@pytest.mark.parametrize(
    ("state", "expires_at", "failures", "budget_wake_and_reservation"),
    [
        (BranchState.TRYING, 0, 0, (0, 0, NEVER)),
        (BranchState.TRYING, LATER, 2, (LATER, 0, NEVER)),
        (BranchState.DELIVERING, LATER, 0, (LATER, 0, NEVER)),
        (BranchState.TRYING, -2, 1, (0, 4, NEVER)),
        (BranchState.TRIED, LATER, 0, (0, 0, LATER)),
        (BranchState.TRIED, -1, 0, (0, 0, NEVER)),
        (BranchState.CONFIRMING, LATER, 1, (0, 0, NEVER)),
        (BranchState.CONFIRMING, -2, 0, (0, 4, NEVER)),
        # The reservation of these two is unknown, and the second still has the end of its budget.
        (BranchState.TRIED, 0, 0, (0, 0, DEADLINE_AT)),
        (BranchState.TRIED, LATER, 1, (0, 0, DEADLINE_AT)),
    ],
)
def test_conversion_separates_the_meanings_of_expires_at(
    state: BranchState, expires_at: int, failures: int, budget_wake_and_reservation: tuple[int, ...]
) -> None:
    spec, progress = recorded_blobs(FORMAT_2)
    fields = msgpack.decode(progress[1:])
    stored = fields[0][0]
    is_tried = state in (BranchState.TRIED, BranchState.CONFIRMING)
    stored[0], stored[8], stored[9], stored[12] = state, expires_at, failures, is_tried

    branch = codec.decode("x", spec, progress[:1] + msgpack.encode(fields)).branches[0]

    found = branch.budget_ends_at, branch.woken_attempt, branch.reserved_until
    assert found == budget_wake_and_reservation


def with_last_entry(file: Path, entry: Entry) -> Transaction:
    spec, progress = recorded_blobs(file)
    last_entry = msgpack.encode(full_transaction().timeline[-1])
    return codec.decode("x", spec, progress.replace(last_entry, msgpack.encode(entry)))


def test_conversion_distinguishes_a_grace_period_from_a_retry() -> None:
    retry = Entry(1, EntryKind.RETRY_REQUESTED, detail="text", actor="coordinator")

    assert with_last_entry(FORMAT_2, retry).timeline[-1] == retry
    grace = with_last_entry(FORMAT_2, replace(retry, number=7)).timeline[-1]
    assert grace == Entry(1, EntryKind.GRACE_GRANTED, number=7)


def test_conversion_finds_the_first_pending_attempt_of_the_outstanding_operation() -> None:
    spec, progress = recorded_blobs(FORMAT_2)
    fields = msgpack.decode(progress[1:])
    answers = (AnswerKind.UNKNOWN, AnswerKind.PENDING) * 2
    fields[-3] = [
        Entry(1, EntryKind.ANSWERED, "a", Operation.TRY, AnswerKind.PENDING),
        *(Entry(1, EntryKind.ANSWERED, "a", Operation.CANCEL, each) for each in answers),
    ]

    branch = codec.decode("x", spec, progress[:1] + msgpack.encode(fields)).branches[0]

    assert (branch.state, branch.first_pending_attempt) == (BranchState.CANCELLING, 2)


def test_conversion_marks_a_lost_transaction() -> None:
    tx = full_transaction()
    spec = codec.encode_spec(replace(tx, spec=replace(tx.spec, fingerprint=b"lost")))

    assert codec.decode("x", spec, recorded_blobs(FORMAT_2)[1]).is_lost


def test_conversion_completes_a_skip_without_a_result() -> None:
    tx = with_last_entry(FORMAT_1 / "plain_transaction.txt", Entry(1, EntryKind.SKIPPED, "a"))

    assert tx.skip_result("a") is SkipResult.JOURNAL_ONLY


def test_conversion_takes_the_database_of_a_local_commit_from_its_payload() -> None:
    _, progress = recorded_blobs(FORMAT_1 / "plain_transaction.txt")
    pivot = BranchSpec("local_commit", Kind.SAGA, "mall.local_commit", b'"acme"', pivot=True)
    specs = (pivot, *(BranchSpec(name, Kind.MESSAGE, "mail.send") for name in "bf"))
    spec = codec.encode_spec(replace(plain_transaction(), branches=new_branches(specs)))

    tx = codec.decode("x", spec, progress)

    assert [branch.database for branch in tx.branches] == ["acme", "", ""]


@pytest.mark.parametrize("fields", [[], [[]], [[[1]], [], 0, 0], {}, None])
@pytest.mark.parametrize("format_byte", earlier_formats.PROGRESS_FORMATS)
def test_damaged_row_of_an_earlier_format_is_unreadable(format_byte: bytes, fields: object) -> None:
    with pytest.raises(UnreadableRow, match="is damaged"):
        codec.decode("x", recorded_blobs(FORMAT_2)[0], format_byte + msgpack.encode(fields))


INSTALLATION = "installation", "id", msgpack.encode({"id": "5b1e"})


def converted_object(kind: str, **fields: object) -> bytes:
    rows = [INSTALLATION, (kind, "key", msgpack.encode(fields))]
    ((_, row),) = earlier_formats.object_changes(4, rows)
    return row["content"]


def test_conversion_gives_a_journal_an_installation_without_a_salt() -> None:
    ((_, added),) = earlier_formats.object_changes(1, [])

    for content in (added["content"], INSTALLATION[2]):
        installation = decode_object(content, Installation)
        assert (installation.key, installation.key_salt) == (added["key"], "")


def test_conversion_completes_a_known_fence_without_a_source() -> None:
    content = converted_object("fence", participant="bank", id="0f", since=7)

    assert decode_object(content, KnownFence) == KnownFence("bank", "0f", "an unknown instance", 7)


@pytest.mark.parametrize("name", ["settings file", "mail"])
def test_conversion_names_the_inherited_topics_and_the_origin_of_an_instance(name: str) -> None:
    content = converted_object(
        "instance",
        **dict.fromkeys(("participant", "instance", "endpoint"), "x"),
        actions=[],
        renewed_at=1,
        topics=[("inherited", "a"), ("inherited paid", "b")],
        credential={"name": name},
    )

    instance = decode_object(content, Instance)

    assert (instance.topics, instance.inherited_topics) == ((("inherited", "a"),), (("paid", "b"),))
    assert instance.is_from_settings is (name == "settings file")
    assert instance.unknown_fields == ()


def test_conversion_deletes_only_the_attachments_that_no_transaction_has() -> None:
    two = b"\x03" + msgpack.encode((2, 9, [], b""))
    rows = [("pruned", 0, None), ("reused", 0, b"\x02"), ("longer", 2, two), ("own", 1, two)]

    deleted = earlier_formats.leftover_attachments([*rows, ("damaged", 5, b"\x03")])

    first_numbers = {each["xid"]: each["number"] for _, each in deleted}
    assert first_numbers == {"pruned": 0, "reused": 0, "longer": 2}

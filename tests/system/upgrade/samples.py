"""The recorded rows of the sample transaction."""

from pathlib import Path

from msgspec.structs import replace
from trypact_coordinator.core.transaction import Transaction
from trypact_coordinator.journal_conformance.sample_transactions import full_transaction

FORMATS = Path(__file__).with_name("formats")


def recorded_blobs(file: Path = FORMATS / "transaction_2.txt") -> list[bytes]:
    """Return the two blobs of a sample, which are in hexadecimal with an empty line between."""
    return [bytes.fromhex(blob) for blob in file.read_text().split("\n\n")]


def recording_of(blobs: list[bytes]) -> str:
    """Return the text from which `recorded_blobs` reads these blobs."""
    return "\n\n".join(blob.hex("\n", -48) for blob in blobs)


def plain_transaction() -> Transaction:
    """Return the sample without databases, exceptions, shared results, copies and receipts."""
    tx = full_transaction()
    branches = []
    for branch in tx.branches:
        spec = replace(branch.spec, share_result=False, id_prefix="", is_event_copy=False)
        branches.append(replace(branch, spec=spec, database="", last_exception=None))
    return replace(tx, branches=tuple(branches), receipts=())

"""Selects the payloads and results that the journal stores once, outside of a transaction's row.

A record rewrites all results, and all payloads if it adds a branch. A large transaction would
therefore write an amount that grows with the square of its branches.
"""

from collections.abc import Sequence

from trypact._shared.protocol.limits import INLINE_BYTES_MAX

from trypact_coordinator.core.transaction import Branch, Transaction

# A shorter value takes hardly more space in the row than the other fields of its branch.
_ATTACHMENT_BYTES_MIN = 64


def new_attachments(tx: Transaction, branches: Sequence[Branch]) -> tuple[bytes, ...]:
    """Return the values of the branches that the next record appends to `tx.attachments`.

    The first record appends none, so that an ordinary insert creates the row. A provisional result
    stays in the row, because each poll can replace it.
    """
    size = 0
    is_interactive = tx.spec.interactive
    for branch in branches:
        size += len(branch.result)
        if is_interactive:
            size += len(branch.spec.payload)
    if size <= INLINE_BYTES_MAX or not tx.version:
        return ()
    values = [branch.spec.payload for branch in branches]
    values += [branch.result for branch in branches if not branch.is_provisional]
    attached = set(tx.attachments)
    new = [each for each in values if len(each) >= _ATTACHMENT_BYTES_MIN and each not in attached]
    return tuple(dict.fromkeys(new))

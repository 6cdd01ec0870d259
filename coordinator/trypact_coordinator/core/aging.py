"""Moves a transaction into the past, so that a test need not wait for its timers."""

from typing import Any

import msgspec
from msgspec.structs import replace

from trypact_coordinator.core.draft import Draft
from trypact_coordinator.core.events import Aged
from trypact_coordinator.core.transaction import NEVER


def aged(draft: Draft, event: Aged) -> None:
    """Move every instant of a transaction, its branches and its timeline by the same duration."""
    # The runtime counts the age of a closed transaction, which would otherwise age twice.
    if not draft.tx.is_open:
        return
    draft.tx = _earlier(draft.current(), event.by_us)
    draft.branches = list(draft.tx.branches)
    draft.write_forced()


def _earlier[StructT: msgspec.Struct](struct: StructT, by_us: int) -> StructT:
    """Return a copy with earlier instants, which are the fields named `*_at` or `*_until`."""
    changes: dict[str, Any] = {}
    for name in struct.__struct_fields__:
        value = getattr(struct, name)
        if isinstance(value, msgspec.Struct):
            changes[name] = _earlier(value, by_us)
        elif value and isinstance(value, tuple) and isinstance(value[0], msgspec.Struct):
            changes[name] = tuple(_earlier(each, by_us) for each in value)
        elif name.rpartition("_")[2] in ("at", "until") and value and 0 < value < NEVER:
            # Values outside of this range, such as 0 and NEVER, are markers and not instants.
            changes[name] = max(1, value - by_us)
    return replace(struct, **changes)

"""Keeps the timeline of a transaction short, because each record rewrites all of it.

A transaction can wait for days, and is retried about once a minute. Without these rules, each retry
would write more than the previous one. The branch has the number of its calls and its latest error.
"""

from trypact._shared.protocol.limits import TIMELINE_ENTRIES_MAX

from trypact_coordinator.core.extensions import prolongs
from trypact_coordinator.core.transaction import Entry, EntryKind

type Timeline = tuple[Entry, ...]


def is_repeated(timeline: Timeline, answer: Entry, kept: int) -> bool:
    """Whether the entry of a branch's previous call can stand for a new answer too.

    That requires `kept` entries like the answer, and no requested retry or wake since the previous
    call, because an operator expects to see its result.
    """
    for entry in reversed(timeline):
        if entry.kind in (EntryKind.RETRY_REQUESTED, EntryKind.WOKEN):
            return False
        if entry.answer and entry.branch_id == answer.branch_id:
            return _are_alike(entry, answer) and len(_positions(timeline, answer)) >= kept
    return False


def with_room_for(timeline: Timeline, entry: Entry, kept: int) -> Timeline:
    """Remove the latest entry that is like a new one, unless it is among the first `kept`."""
    positions = _positions(timeline, entry)
    if len(positions) <= kept:
        return timeline
    return timeline[: positions[-1]] + timeline[positions[-1] + 1 :]


def _positions(timeline: Timeline, entry: Entry) -> list[int]:
    return [position for position, each in enumerate(timeline) if _are_alike(each, entry)]


def _are_alike(one: Entry, other: Entry) -> bool:
    """Whether entries record the same event. The text of an error may differ with each call."""
    return (
        one.kind is other.kind
        and one.failure is other.failure
        and one.answer is other.answer
        and one.operation is other.operation
        and one.branch_id == other.branch_id
        and one.actor == other.actor
        and (one.answer is not None or one.detail == other.detail)
    )


def bounded(timeline: Timeline) -> Timeline:
    """Shorten a timeline that exceeds its limit, by replacing its middle with one OMITTED entry."""
    if len(timeline) <= TIMELINE_ENTRIES_MAX:
        return timeline
    head = TIMELINE_ENTRIES_MAX // 2
    tail = TIMELINE_ENTRIES_MAX // 4
    omitted = sum(
        entry.number if entry.kind is EntryKind.OMITTED else 1 for entry in timeline[head:-tail]
    )
    # The latest skips, extensions and grace periods are kept, because no field stores them.
    kept = [each for each in timeline[head:-tail] if each.skip_result or prolongs(each)]
    kept = kept[-tail // 2 :]
    gap = Entry(timeline[-tail].at, EntryKind.OMITTED, number=omitted - len(kept))
    return (*timeline[:head], *kept, gap, *timeline[-tail:])

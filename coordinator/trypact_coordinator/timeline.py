"""Combines repeated entries of a transaction's timeline, for the console and the CLI."""

from collections.abc import Iterable
from dataclasses import dataclass

from trypact.v1 import admin_pb2

from trypact_coordinator.message_fields import event_text, micros


@dataclass
class Line:
    """One or more equal entries."""

    first: admin_pb2.TimelineEntry
    last_at: int
    count: int = 1

    @property
    def first_at(self) -> int:
        """The time of the first entry."""
        return micros(self.first, "at")

    @property
    def event(self) -> str:
        """The event in words."""
        return event_text(self.first)


def combine_repeated(timeline: Iterable[admin_pb2.TimelineEntry]) -> list[Line]:
    """Return the timeline with one line for repeated entries that differ only in their time.

    Answers of other branches may lie between them, because branches are retried in parallel.
    """
    lines: list[Line] = []
    # The last line of each branch since the last entry that was not an answer.
    latest: dict[str, Line] = {}
    for entry in timeline:
        at = micros(entry, "at")
        line = Line(entry, at)
        last = latest.get(entry.branch_id)
        if last and _content(last) == _content(line):
            last.last_at = at
            last.count += 1
        else:
            if entry.kind != admin_pb2.ENTRY_KIND_ANSWERED:
                latest.clear()
            lines.append(line)
            latest[entry.branch_id] = line
    return lines


def _content(line: Line) -> tuple[str, str, str]:
    return line.event, line.first.branch_id, line.first.detail

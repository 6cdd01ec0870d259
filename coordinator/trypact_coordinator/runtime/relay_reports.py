"""Keeps the last report of each outbox's relays in the journal.

The coordinator has no connection to the databases of services, so only these reports show the
backlog of an outbox. They are stored by outbox and not by process, because one relay is enough.
"""

from collections.abc import Sequence

from trypact._shared.protocol import limits

from trypact_coordinator.audit import AuditEntry
from trypact_coordinator.core.errors import InvalidArgument, LimitExceeded
from trypact_coordinator.core.validation import check_size
from trypact_coordinator.ports import ObjectStore, RelayReport
from trypact_coordinator.text import abridged


class RelayReports:
    """The reports. Each method raises JournalError.

    A report never expires, because a relay that stays down must stay visible.

    Attributes:
        received: the number of reports that this coordinator has saved.
    """

    def __init__(self, objects: ObjectStore) -> None:
        self._objects = objects
        self.received = 0

    async def all(self) -> Sequence[RelayReport]:
        """Return the reports, by the names of their outboxes."""
        return await self._objects.all(RelayReport)

    async def save(self, report: RelayReport) -> None:
        """Replace the report of an outbox. Raises InvalidArgument or LimitExceeded."""
        _check(report)
        if not await self._find(report.key) and len(await self.all()) >= limits.OUTBOXES_MAX:
            raise LimitExceeded(
                "outbox",
                f"exceeds the limit of {limits.OUTBOXES_MAX} outboxes; remove unused ones with "
                "`trypact alert forget-relay`",
            )
        await self._objects.save(report)
        self.received += 1

    async def forget(self, outbox: str, audit: AuditEntry | None = None) -> None:
        """Remove the report of an outbox. Raises InvalidArgument if it has none."""
        _check_name(outbox)
        report = await self._find(outbox)
        if report is None:
            known = abridged(each.key for each in await self.all()) or "none"
            raise InvalidArgument("outbox", f"{outbox!r} has no report; reported: {known}")
        await self._objects.delete(report, audit)

    async def _find(self, outbox: str) -> RelayReport | None:
        found = await self._objects.all(RelayReport, outbox)
        return next((each for each in found if each.key == outbox), None)


def _check(report: RelayReport) -> None:
    _check_name(report.key)
    for field in (
        "open_messages",
        "oldest_age_ms",
        "dead_messages",
        "skipped_events",
        "rejected_events",
    ):
        if (value := getattr(report, field)) < 0:
            raise InvalidArgument(field, f"must not be negative, got {value}")


def _check_name(outbox: str) -> None:
    check_size("outbox", outbox, limits.OUTBOX_NAME_BYTES_MAX)
    if not outbox or not outbox.isprintable() or outbox != outbox.strip():
        raise InvalidArgument("outbox", "must be printable text without spaces at its ends")

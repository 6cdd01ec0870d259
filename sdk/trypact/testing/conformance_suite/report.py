"""The result of a conformance run: one entry for each case, with the calls of failed ones."""

from dataclasses import dataclass
from enum import StrEnum

from trypact.enums import Kind


class CaseStatus(StrEnum):
    """The status of a case.

    >>> report = await conformance(inventory, "inventory.reserve", {"pieces": 1})
    >>> [result.name for result in report.results if result.status is CaseStatus.FAILED]
    []
    """

    PASSED = "passed"
    FAILED = "failed"
    SKIPPED = "skipped"


@dataclass(frozen=True)
class CaseResult:
    """The result of one case.

    >>> report = await conformance(inventory, "inventory.reserve", {"pieces": 1})
    >>> print(report.results[1].description)
    Try succeeds, and Cancel undoes its effects
    """

    name: str
    kind: Kind
    description: str
    status: CaseStatus
    # Why the case failed or was skipped, or what a passed case could not check.
    message: str = ""
    # The calls and answers of a failed case, in order.
    trace: tuple[str, ...] = ()


@dataclass(frozen=True)
class Report:
    """The results of all cases for one action. Its text is a table.

    >>> report = await conformance(inventory, "inventory.reserve", {"pieces": 1})
    >>> print(report.summary)
    inventory.reserve: ... passed, ... skipped; atomicity was not checked (requires a probe)
    """

    action: str
    results: tuple[CaseResult, ...]

    @property
    def passed(self) -> bool:
        """Whether no case failed."""
        return not self.failed

    @property
    def failed(self) -> tuple[str, ...]:
        """The names of the failed cases."""
        return tuple(each.name for each in self.results if each.status is CaseStatus.FAILED)

    def __str__(self) -> str:
        width = max((len(each.name) for each in self.results), default=0)
        lines = []
        for each in self.results:
            if each.status is not CaseStatus.SKIPPED:
                lines.append(f"{each.status}  {each.name:<{width}}  {each.description}")
            if each.status is CaseStatus.FAILED:
                lines += [f"    {line}" for line in (*each.trace, f"=> {each.message}")]
        return "\n".join((*lines, *self.skipped, self.summary))

    @property
    def skipped(self) -> tuple[str, ...]:
        """One line for each reason to skip cases, with the names of the cases."""
        names: dict[str, list[str]] = {}
        for each in self.results:
            if each.status is CaseStatus.SKIPPED:
                names.setdefault(each.message, []).append(each.name)
        return tuple(f"skipped, {reason}: {', '.join(those)}" for reason, those in names.items())

    @property
    def summary(self) -> str:
        """The number of cases with each status, and whether atomicity is unchecked, in one line."""
        statuses = [each.status for each in self.results]
        counts = [f"{statuses.count(each)} {each}" for each in CaseStatus if each in statuses]
        summary = f"{self.action}: {', '.join(counts)}"
        for each in self.results:
            if each.name == "atomicity" and each.message and each.status is not CaseStatus.FAILED:
                extent = "not" if each.status is CaseStatus.SKIPPED else "partly"
                return f"{summary}; atomicity was {extent} checked ({each.message})"
        return summary


class NotConformant(AssertionError):
    """A participant failed at least one case. The message is the report.

    >>> try:
    ...     await conformance(inventory, "inventory.reserve", {"pieces": 99})
    ... except NotConformant as error:
    ...     print(error.report.failed)
    ('try-and-cancel',)
    """

    def __init__(self, report: Report) -> None:
        self.report = report
        super().__init__(f"{report}")

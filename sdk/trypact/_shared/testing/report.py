"""The result of a conformance run: one entry for each case, with the calls of failed ones."""

from dataclasses import dataclass
from enum import StrEnum

_ON_SQLITE = "To find lost updates and overselling, use production's kind of database, not SQLite."


class CaseStatus(StrEnum):
    """The status of a case."""

    # The case could have failed with the given inputs, and did not.
    PASSED = "passed"
    FAILED = "failed"
    # The case concerns a feature that neither the action's description nor its payloads and answers
    # show, such as a pending Try. The suite cannot find out whether other payloads would show it.
    NOT_APPLICABLE = "not applicable"
    # The case concerns the action, but could not have found its fault, so it needs a waiver.
    NOT_CHECKED = "not checked"


@dataclass(frozen=True)
class CaseResult:
    """The result of one case."""

    name: str
    # The `trypact.Kind` of the tested branches.
    kind: str
    description: str
    status: CaseStatus
    # Why the case failed or is not applicable, or what to supply so that it is checked.
    message: str = ""
    # The calls and answers of a failed case, in order.
    trace: tuple[str, ...] = ()
    # The waivers that a case needs if it is not checked, such as "probe".
    unchecked: tuple[str, ...] = ()


@dataclass(frozen=True)
class Report:
    """The results of all cases for one action. Its text is a table.

    >>> waive = ["probe", "refused-payload", "restart"]
    >>> report = await conformance(inventory, "inventory.reserve", {"pieces": 1}, waive=waive)
    >>> print(report.summary.splitlines()[0])
    inventory.reserve: ... passed, ... not checked (probe, refused-payload, restart)
    """

    action: str
    results: tuple[CaseResult, ...]
    # The names of the checks that may be omitted.
    waived: frozenset[str] = frozenset()
    # Whether the handlers could lose updates on a database other than the tested SQLite.
    needs_production_database: bool = False

    @property
    def passed(self) -> bool:
        """Whether no case failed, and each check that could not run is waived."""
        return not self.failed and not self.unwaived

    @property
    def unwaived(self) -> tuple[str, ...]:
        """The names of the checks that could not run and are not waived."""
        return tuple(name for name in self._unchecked if name not in self.waived)

    @property
    def _unchecked(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys(name for each in self.results for name in each.unchecked))

    @property
    def failed(self) -> tuple[str, ...]:
        """The names of the failed cases."""
        return tuple(each.name for each in self.results if each.status is CaseStatus.FAILED)

    def __str__(self) -> str:
        width = max((len(each.name) for each in self.results), default=0)
        lines = []
        for each in self.results:
            if each.status in (CaseStatus.PASSED, CaseStatus.FAILED):
                lines.append(f"{each.status}  {each.name:<{width}}  {each.description}")
            if each.status is CaseStatus.FAILED:
                lines += [f"    {line}" for line in (*each.trace, f"=> {each.message}")]
        return "\n".join((*lines, *self.omissions, self.summary))

    @property
    def omissions(self) -> tuple[str, ...]:
        """A line for each reason why cases are not applicable or not checked, with their names."""
        names: dict[tuple[str, str], list[str]] = {}
        for status in (CaseStatus.NOT_APPLICABLE, CaseStatus.NOT_CHECKED):
            for each in self.results:
                if each.status is status:
                    heading = f"{status}{_in_parentheses(each.unchecked)}"
                    names.setdefault((heading, each.message), []).append(each.name)
        return tuple(
            f"{heading}: {reason}. Cases: {', '.join(dict.fromkeys(cases))}"
            for (heading, reason), cases in names.items()
        )

    @property
    def summary(self) -> str:
        """The number of cases with each status and their waivers; on SQLite, also a warning."""
        statuses = [each.status for each in self.results]
        counts = [f"{statuses.count(each)} {each}" for each in CaseStatus if each in statuses]
        line = f"{self.action}: {', '.join(counts)}{_in_parentheses(self._unchecked)}"
        return f"{line}\n{_ON_SQLITE}" if self.needs_production_database else line


def _in_parentheses(waivers: tuple[str, ...]) -> str:
    return f" ({', '.join(waivers)})" if waivers else ""


class NotConformant(AssertionError):
    """A case failed, or a check could not run and is not waived. The message is the report.

    >>> try:
    ...     await conformance(inventory, "inventory.reserve", {"pieces": 99})
    ... except NotConformant as error:
    ...     print(error.report.failed)
    ('try-and-cancel',)
    """

    def __init__(self, report: Report) -> None:
        self.report = report
        names = list(report.unwaived)
        remedy = f"\nSupply what is missing, or add {names} to the argument `waive`."
        super().__init__(f"{report}{'' if report.failed else remedy}")

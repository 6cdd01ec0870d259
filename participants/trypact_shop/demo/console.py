"""Console output of the demo."""

import time
from collections.abc import Mapping, Sequence

from rich import box
from rich.console import Console
from rich.padding import Padding
from rich.panel import Panel
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn
from rich.table import Column, Table
from rich.text import Text

from trypact_shop.demo.invariants import Section

STEPS = 9
_INDENT = (0, 0, 0, 5)
# The width of a panel's frame.
_FRAME = 4


class DemoConsole:
    """Everything that the demo prints; with `details`, also the invariants that hold."""

    def __init__(self, console: Console, *, details: bool = False) -> None:
        self.console = console
        self._details = details
        self._step = 0
        self._started_at = time.monotonic()

    @property
    def terminal_width(self) -> int:
        """The width for a command's output."""
        return max(self.console.width - _FRAME, 40)

    def step(self, title: str, why: str) -> None:
        """Print the heading of a step, with the seconds since the start."""
        self._step += 1
        self.console.print()
        elapsed = f"[dim]at {time.monotonic() - self._started_at:.0f} s[/]"
        self.console.print(f"[bold cyan]{self._step}/{STEPS}[/]  [bold]{title}[/]  {elapsed}")
        self.console.print(Padding(f"[dim]{why}[/]", _INDENT))

    def success(self, text: str) -> None:
        """Print a success."""
        self._item("[green]✓[/]", text)

    def transaction(self, text: str, xid: str) -> None:
        """Print a success and its transaction."""
        self.success(f"{text:27} [dim]{xid}[/]")

    def crash(self, text: str) -> None:
        """Print that the demo has killed a process."""
        self._item("[yellow]![/]", text)

    def failure(self, text: str) -> None:
        """Print a failed check."""
        self._item("[red]✗[/]", f"[red]{text}[/]")

    def _item(self, mark: str, text: str) -> None:
        grid = Table.grid("", Column(overflow="fold"), padding=(0, 1))
        grid.add_row(mark, text)
        self.console.print(Padding(grid, _INDENT))

    def terminal(self, command: str, output: str) -> None:
        """Print a command and its output."""
        text = Text.assemble(("$ " + command, "bold"), "\n", output.rstrip())
        panel = Panel(text, box=box.ROUNDED, border_style="dim", padding=(0, 1))
        self.console.print(panel)

    def progress(self) -> Progress:
        """Return a progress bar for the orders."""
        return Progress(
            TextColumn("     [progress.description]{task.description}"),
            BarColumn(bar_width=36),
            MofNCompleteColumn(),
            TimeElapsedColumn(),
            console=self.console,
        )

    def counts(self, titles: Sequence[str], counts: Mapping[tuple[str, ...], int]) -> None:
        """Print the number of orders for each combination of values."""
        table = Table(*titles, box=box.SIMPLE_HEAD, pad_edge=False)
        table.add_column("orders", justify="right")
        for values, count in counts.items():
            table.add_row(*values, str(count))
        self.console.print(Padding(table, _INDENT))

    def invariants(self, sections: Sequence[Section]) -> None:
        """Print a line for each section, followed by its broken invariants."""
        for section in sections:
            held, total = sum(check.holds for check in section.checks), len(section.checks)
            report = self.success if held == total else self.failure
            report(f"{held:2} of {total:2}  {section.subject}")
            for check in section.checks:
                if self._details or not check.holds:
                    sign = "=" if check.holds else "[bold red]≠[/]"
                    self._item("   ", f"{check.what}: {check.left} {sign} {check.right}")

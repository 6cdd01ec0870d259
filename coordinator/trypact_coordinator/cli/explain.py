"""`trypact explain`: describes an error reason and its fix. Needs no coordinator."""

import re
from difflib import get_close_matches

import click

from trypact_coordinator.cli.error_help import entries
from trypact_coordinator.cli.errors import NOT_FOUND, CommandError
from trypact_coordinator.cli.output import print_prose, print_table


@click.command()
@click.argument("reason", required=False)
def explain(reason: str | None) -> None:
    """Explain an error REASON and how to fix it. Without REASON, list all of them.

    `trypact tx explain XID` explains a transaction.
    """
    known = entries()
    if reason is None:
        rows = [(name, entry.category, entry.summary) for name, entry in known.items()]
        print_table(("REASON", "CATEGORY", "MEANING"), rows)
        return
    entry = known.get(_normalized(reason))
    if entry is None:
        raise _unknown_reason(reason, list(known))
    print_prose(f"{_normalized(reason)}: {entry.summary}")
    for title, text in entry.paragraphs.items():
        click.echo()
        print_prose(f"{title}: {text}")


def _normalized(reason: str) -> str:
    """Return XID_CONFLICT for `xid-conflict`, `XidConflict` and the like."""
    words = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", reason)
    return "_".join(words.upper().replace("-", " ").replace("_", " ").split())


def _unknown_reason(reason: str, known: list[str]) -> CommandError:
    similar = get_close_matches(_normalized(reason), known)
    cause = f"similar reasons: {', '.join(similar)}" if similar else "no reason is similar to it"
    return CommandError(
        f"unknown reason {reason!r}",
        cause,
        "`trypact explain` lists all of them; `trypact tx explain XID` explains a transaction.",
        NOT_FOUND,
    )

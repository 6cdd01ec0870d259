"""`trypact fence`: print the fence's SQL routines, and delete old fence rows."""

from collections.abc import Sequence

import click

from trypact._optional_imports import requires_extra
from trypact.client.outcome import DecisionStatus
from trypact.client.sync_client import SyncClient
from trypact.errors import TrypactError
from trypact.fence import FenceCleaner, routines
from trypact.protocol.durations import parse_ms, write_ms
from trypact.protocol.signatures import TOLERANCE_S

_PROGRESS_EVERY = 10_000


@click.group()
def fence() -> None:
    """Print the SQL of a fence; delete its old rows."""


@fence.command()
@click.argument("dialect", type=click.Choice(routines.DIALECTS))
@click.option(
    "--format",
    "script_format",
    type=click.Choice(routines.FORMATS),
    default="client",
    help="client: for psql, mysql and Flyway. goose: with its annotations. plain: for tools that "
    "send the whole script to the server. [default client]",
)
def sql(dialect: str, script_format: str) -> None:
    """Print the script that creates the fence's table and routines.

    The script for mysql is also for MariaDB. It can be run again, and keeps the rows.
    """
    click.echo(routines.script(dialect, script_format), nl=False)


def _age_s(text: str) -> float:
    """Parse the option --older-than. Raises ValueError."""
    age_s = parse_ms(text) / 1_000
    if age_s < TOLERANCE_S:
        raise ValueError(
            f"is {text}; allowed: at least {write_ms(TOLERANCE_S * 1_000)}, because a participant "
            "accepts a replayed call for that long"
        )
    return age_s


class _DecisionsWithProgress:
    """Prints the number of checked transactions during a long cleanup."""

    def __init__(self, client: SyncClient) -> None:
        self._client = client
        self._checked = 0

    def decisions(
        self, xids: Sequence[str], *, began_until_us: int = 0
    ) -> Sequence[DecisionStatus]:
        statuses = self._client.decisions(xids, began_until_us=began_until_us)
        self._checked += len(xids)
        if self._checked % _PROGRESS_EVERY < len(xids):
            click.echo(f"{self._checked} transactions checked", err=True)
        return statuses


@fence.command()
@click.argument("url", envvar="TRYPACT_FENCE_DATABASE")
@click.option(
    "--older-than",
    type=_age_s,
    default="1d",
    metavar="DURATION",
    help="Minimum time since the last call of a branch; at least 5m. [default 1d]",
)
@click.option(
    "--participant",
    default="",
    metavar="NAME",
    help="The participant of the token, if several participants share the table.",
)
@click.option(
    "--table",
    default="trypact_fence",
    help="The table, optionally with its schema. [default trypact_fence]",
)
@click.option(
    "--server",
    envvar="TRYPACT_SERVER",
    default="127.0.0.1:7000",
    metavar="HOST:PORT",
    help="Address of the coordinator, or of several with commas between them. "
    "[TRYPACT_SERVER; default 127.0.0.1:7000]",
)
def clean(url: str, older_than: float, participant: str, table: str, server: str) -> None:
    """Delete the fence rows for which no further call can arrive.

    URL is the participant's database, such as postgresql://user@host/database or
    mysql://user@host/database; the default is TRYPACT_FENCE_DATABASE. The coordinator reports which
    transactions have ended; set TRYPACT_TOKEN to the participant's token. Transactions with
    orphaned reservations are printed, and the exit code is then 6.
    """
    # Imported here, because `trypact fence sql` needs no SQLAlchemy.
    with requires_extra("trypact fence clean"):
        from sqlalchemy import MetaData

        from trypact._database.message_cli import PartlyDone, opened
        from trypact.fence import SqlAlchemyFence, fence_table

    try:
        with opened(url, "URL", table) as engine, SyncClient(server) as client:
            rows = SqlAlchemyFence(engine, table=fence_table(MetaData(), table))
            source = _DecisionsWithProgress(client)
            result = FenceCleaner(
                source, rows, older_than=older_than, participant=participant
            ).run()
    except (TrypactError, ValueError) as error:
        raise click.ClickException(str(error)) from error
    click.echo(
        f"Rows deleted: {result.removed}. Transactions whose rows stay: {result.kept} open or of "
        f"other participants, {result.unknown} unknown to the coordinator.",
        err=True,
    )
    if result.orphaned:
        click.echo("\n".join(result.orphaned))
        more = f", except for {result.more_orphaned} more" if result.more_orphaned else ""
        raise PartlyDone(
            f"the transactions with orphaned reservations are listed{more}; they will get no "
            "Confirm or Cancel. See 'Orphaned reservations' in docs/how-to/back-up-and-restore.md"
        )

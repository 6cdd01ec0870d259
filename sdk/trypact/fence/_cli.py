"""`trypact fence`: print the fence's SQL routines."""

import click

from trypact._shared.command_line.command_group import CommandGroup
from trypact.fence import _routines as routines


@click.group(cls=CommandGroup)
def fence() -> None:
    """Print the fence's SQL."""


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
    """Print the script that creates the fence's table and routines, and the outbox.

    The mysql script also works on MariaDB. The script is idempotent, and keeps existing rows. It
    converts the tables of 0.9.0 and earlier, whose processes must be stopped first.
    """
    click.echo(routines.script(dialect, script_format), nl=False)

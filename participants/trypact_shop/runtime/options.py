"""Command-line options of the programs that run participants."""

from pathlib import Path

import click
from trypact.protocol.urls import hide_secrets

from trypact_shop.runtime.endpoints import COORDINATOR, COORDINATOR_VARIABLE, ENDPOINTS


def _database(text: str) -> tuple[str, str]:
    """Read NAME=URL. Raises click.BadParameter."""
    name, separator, url = text.partition("=")
    if not separator or name not in ENDPOINTS:
        raise click.BadParameter(
            f"{hide_secrets(text)!r} is not NAME=URL with the name of a participant"
        )
    return name, url


databases_option = click.option(
    "--database",
    "databases",
    multiple=True,
    type=_database,
    metavar="NAME=URL",
    help="The database of a participant; may be repeated. By default an embedded one in --data.",
)
data_option = click.option(
    "--data",
    type=click.Path(file_okay=False, path_type=Path),
    default="shop-data",
    show_default=True,
    help="Folder for embedded databases.",
)
coordinator_option = click.option(
    "--coordinator",
    envvar=COORDINATOR_VARIABLE,
    default=COORDINATOR,
    show_default=True,
    help="Address of the coordinator.",
)

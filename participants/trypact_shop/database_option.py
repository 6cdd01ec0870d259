"""The option `--database NAME=URL` of commands that run several participants."""

import click

from trypact_shop.endpoints import ENDPOINTS


def _database(text: str) -> tuple[str, str]:
    """Read NAME=URL. Raises click.BadParameter."""
    name, separator, url = text.partition("=")
    if not separator or name not in ENDPOINTS:
        raise click.BadParameter(f"{text!r} is not NAME=URL with the name of a participant")
    return name, url


databases_option = click.option(
    "--database",
    "databases",
    multiple=True,
    type=_database,
    metavar="NAME=URL",
    help="The database of a participant; may be repeated. By default an embedded one in --data.",
)

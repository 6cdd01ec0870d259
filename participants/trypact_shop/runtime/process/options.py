"""The command-line options and the start that the programs of the shop share."""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import click
from trypact.contrib.services import hide_secrets

from trypact_shop.contracts.errors import Invalid
from trypact_shop.runtime.process.endpoints import COORDINATOR, COORDINATOR_VARIABLE, ENDPOINTS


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
    help="Folder for embedded databases and logs.",
)
coordinator_option = click.option(
    "--coordinator",
    envvar=COORDINATOR_VARIABLE,
    default=COORDINATOR,
    show_default=True,
    help="Address of the coordinator.",
)


def listen_option(default: str | None = None) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return the option `--listen`."""
    return click.option(
        "--listen",
        envvar="TRYPACT_SHOP_LISTEN",
        default=default,
        show_default=True,
        help="Address to serve on, HOST:PORT; port 0 selects a free port.",
    )


def run_program(main: Coroutine[Any, Any, None], loop_factory: Any = None) -> None:
    """Run a server with its log on stderr. Raises UsageError for an invalid setting."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    try:
        with asyncio.Runner(loop_factory=loop_factory) as runner:
            runner.run(main)
    except Invalid as error:
        raise click.UsageError(str(error)) from None

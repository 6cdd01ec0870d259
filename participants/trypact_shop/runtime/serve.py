"""`python -m trypact_shop.runtime.serve NAME...`: several participants in one process.

Each has its own database, address and credentials, as in a process of its own. One process needs
less memory and starts faster, but a crash stops all its participants, and an attacker who controls
the process has the rights of all of them.
"""

import os
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from importlib import import_module
from pathlib import Path

import click
from trypact.protocol.metadata import using_token_file

from trypact_shop.credentials import configured_folder, token_path
from trypact_shop.runtime.endpoints import ENDPOINTS, database_variable, endpoint_of
from trypact_shop.runtime.options import coordinator_option, data_option, databases_option
from trypact_shop.runtime.service import (
    Service,
    embedded,
    opened,
    run_to_end,
    serve_until,
    stop_signal,
)


@click.command()
@click.argument("names", nargs=-1, required=True, type=click.Choice(list(ENDPOINTS)))
@databases_option
@data_option
@coordinator_option
def serve(
    names: Sequence[str], databases: Sequence[tuple[str, str]], data: Path, coordinator: str
) -> None:
    """Run the participants NAMES of the shop in one process.

    TRYPACT_SHOP_ORDER and so on set their addresses, and TRYPACT_SHOP_DATABASE_ORDER and so on
    their databases.
    """
    urls = dict(databases)
    services = {
        name: import_module(f"trypact_shop.{name}.__main__").service()
        for name in dict.fromkeys(names)
    }
    for name, service in services.items():
        urls.setdefault(name, os.environ.get(database_variable(name)) or embedded(service, data))
    run_to_end(_serve(services, urls, coordinator))


async def _serve(
    services: Mapping[str, Service], urls: Mapping[str, str], coordinator: str
) -> None:
    stop = stop_signal()
    async with AsyncExitStack() as stack:
        servers = []
        for name, service in services.items():
            stack.enter_context(using_token_file(token_path(configured_folder(), name)))
            server = opened(service, endpoint_of(name), None, urls[name], coordinator, f"{name}-1")
            servers.append(await stack.enter_async_context(server))
        await serve_until(stop, servers)


if __name__ == "__main__":
    serve(prog_name="python -m trypact_shop.runtime.serve")

"""`python -m trypact_shop.storefront`: the web pages as a process."""

import os
import socket
from typing import Any

import click

from trypact_shop.runtime.process.endpoints import (
    CONSOLE_VARIABLE,
    HTTPS_VARIABLE,
    PAYMENT_HTTP,
    STOREFRONT,
    without_secret,
)
from trypact_shop.runtime.process.options import listen_option, run_program
from trypact_shop.runtime.web.http_server import bind, serve_until_signal
from trypact_shop.storefront.app import storefront
from trypact_shop.storefront.control import CONTROL_VARIABLE, Control
from trypact_shop.storefront.services import Services


@click.command()
@listen_option(STOREFRONT)
@click.option(
    "--payment-url",
    envvar="TRYPACT_SHOP_PAYMENT_URL",
    default=f"http://{PAYMENT_HTTP}",
    show_default=True,
    help="Public URL of the payment participant.",
)
@click.option(
    "--console-url",
    envvar=CONSOLE_VARIABLE,
    default="",
    help="URL of the coordinator's console. Orders then link to their transactions.",
)
@click.option(
    "--https",
    envvar=HTTPS_VARIABLE,
    is_flag=True,
    help="Browsers use HTTPS, through a proxy: send the session cookie only by HTTPS.",
)
@click.option(
    "--sample-accounts",
    is_flag=True,
    help="Show the sample accounts and their password to all visitors. Only for local trials.",
)
def main(**options: Any) -> None:
    """Serve the shop's web pages."""
    run_program(_serve(**options))


async def _serve(
    listen: str, payment_url: str, console_url: str, https: bool, sample_accounts: bool
) -> None:
    fd = os.environ.get(CONTROL_VARIABLE)
    control = Control(socket.socket(fileno=int(fd))) if fd else None
    with bind(listen) as http_socket:
        async with Services() as services:
            app = storefront(
                services,
                without_secret("payment-url", payment_url),
                console_url=without_secret("console-url", console_url),
                https=https,
                sample_accounts=sample_accounts,
                control=control,
            )
            await serve_until_signal(app, http_socket, listen)


if __name__ == "__main__":
    main(prog_name="python -m trypact_shop.storefront")

"""`python -m trypact_shop.sandbox`: the sandbox as a process."""

import asyncio
import logging
from collections.abc import Sequence
from pathlib import Path

import click
import httpx

from trypact_shop.clock import now_us
from trypact_shop.runtime.process.endpoints import GATEWAY, KEYS, KEYS_VARIABLE
from trypact_shop.runtime.process.options import data_option, listen_option, run_program
from trypact_shop.runtime.web.gateway_keys import load_gateway_keys
from trypact_shop.runtime.web.http_server import bind, serve_until_signal
from trypact_shop.sandbox.app import Gateway
from trypact_shop.sandbox.trade_store import open_trades


class FastClock:
    """The wall clock with shorter waits.

    Args:
        speed: waits are divided by it.
    """

    def __init__(self, speed: float) -> None:
        self._speed = speed

    def now(self) -> float:
        """Return seconds since 1970."""
        return now_us() / 1_000_000

    async def sleep(self, seconds: float) -> None:
        """Wait."""
        await asyncio.sleep(seconds / self._speed)


@click.command()
@listen_option(GATEWAY)
@click.option(
    "--keys",
    envvar=KEYS_VARIABLE,
    type=click.Path(file_okay=False, path_type=Path),
    default=KEYS,
    show_default=True,
    help="Folder with the keys of the gateways and the shop; missing ones are created.",
)
@data_option
@click.option(
    "--speed",
    type=click.FloatRange(min=1),
    default=120,
    show_default=True,
    help="Speeds up callback retries: the first retry comes after 240 s / SPEED.",
)
@click.option(
    "--user",
    "users",
    envvar="TRYPACT_SHOP_SANDBOX_USERS",
    multiple=True,
    help="NAME:PASSWORD of the user operator, sms or express. Without any user, any client can pay"
    " and read the text messages.",
)
def gateway(listen: str, keys: Path, data: Path, speed: float, users: Sequence[str]) -> None:
    """Run a sandbox of the payment gateways Alipay and WeChat Pay."""
    logging.getLogger("httpx").setLevel(logging.WARNING)
    run_program(_serve(listen, keys, data, FastClock(speed), users))


async def _serve(
    listen: str, keys: Path, data: Path, clock: FastClock, users: Sequence[str]
) -> None:
    loaded = load_gateway_keys(keys)
    # Callbacks go to the shop directly, without the proxy of the environment.
    async with httpx.AsyncClient(trust_env=False) as http:
        with (
            bind(listen) as http_socket,
            open_trades(data / "gateway.db", first=int(clock.now()) * 1_000) as trades,
        ):
            sandbox = Gateway(loaded, trades, clock, http, users)
            await serve_until_signal(sandbox.app, http_socket, listen)
            await sandbox.callbacks.close()


if __name__ == "__main__":
    gateway(prog_name="python -m trypact_shop.sandbox")

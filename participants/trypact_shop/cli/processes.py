"""Commands that run the shop and add sample data: up, seed."""

import os
import shlex
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from trypact_shop.access import OPERATOR
from trypact_shop.cli.calls import connected
from trypact_shop.cli.credentials import OPEN_WARNING, write_credentials
from trypact_shop.cli.errors import Failure
from trypact_shop.credentials import FOLDER, FOLDER_VARIABLE, token_path
from trypact_shop.runtime.endpoints import (
    CONSOLE,
    CONSOLE_VARIABLE,
    COORDINATOR,
    COORDINATOR_VARIABLE,
    EVENTS_VARIABLE,
    GATEWAY,
    GATEWAY_URL,
    GATEWAY_VARIABLE,
    HOSTS_VARIABLE,
    HTTPS_VARIABLE,
    KEYS,
    KEYS_VARIABLE,
    PAYMENT_HTTP,
    PAYMENT_HTTP_VARIABLE,
    QUERY_INTERVAL_VARIABLE,
    REDIS,
    REDIS_VARIABLE,
    STOREFRONT,
    STOREFRONT_VARIABLE,
    WECHAT_URL,
    WECHAT_VARIABLE,
    endpoint_of,
    environment_variable,
)
from trypact_shop.runtime.options import databases_option

if TYPE_CHECKING:
    import grpc

    from trypact_shop.demo.processes import Child, Children

# The processes with web pages.
_PAGES = {"shop": "storefront", "gateway": "gateway"}
_GATEWAY_LISTEN_VARIABLE = "TRYPACT_SHOP_GATEWAY_LISTEN"
# How long `up` looks for the coordinator, in seconds.
_COORDINATOR_TIMEOUT_S = 2.0
# The gateway repeats a callback after 2 s instead of 4 minutes.
_GATEWAY_SPEED = 120
_BUYERS = 8
# The time in seconds between queries for lost callbacks.
_QUERY_INTERVAL_S = "5"
# Settings of a single process, with their replacement in `up`.
_PER_PROCESS = {
    "TRYPACT_SHOP_DATABASE": "Use --database NAME=URL for each participant.",
    "TRYPACT_SHOP_LISTEN": "Use TRYPACT_SHOP_ORDER=HOST:PORT and so on.",
    "TRYPACT_SHOP_ADVERTISE": "Start each participant with `python -m trypact_shop.NAME`.",
}


@click.command()
@click.option(
    "--coordinator",
    envvar=COORDINATOR_VARIABLE,
    default=COORDINATOR,
    show_default=True,
    help="Address of the coordinator.",
)
@click.option(
    "--data",
    type=click.Path(file_okay=False),
    default="shop-data",
    show_default=True,
    help="Folder for embedded databases and logs.",
)
@click.option(
    "--gateway",
    envvar=_GATEWAY_LISTEN_VARIABLE,
    default=GATEWAY,
    show_default=True,
    help="Address for the sandbox of the payment gateway.",
)
@click.option(
    "--payment-http",
    envvar=PAYMENT_HTTP_VARIABLE,
    default=PAYMENT_HTTP,
    show_default=True,
    help="Address for the HTTP endpoints of the payment participant.",
)
@click.option(
    "--storefront",
    envvar=STOREFRONT_VARIABLE,
    default=STOREFRONT,
    show_default=True,
    help="Address for the web pages.",
)
@click.option(
    "--events",
    envvar=EVENTS_VARIABLE,
    default="",
    help="URL of a message broker for the events of orders: redis://..., nats://..., amqp://...,"
    " kafka://... or rocketmq://... By default the Redis server of `checkout`.",
)
@databases_option
def up(
    coordinator: str,
    data: str,
    gateway: str,
    payment_http: str,
    storefront: str,
    events: str,
    databases: Sequence[tuple[str, str]],
) -> None:
    """Run all participants, a payment gateway and the web pages until interrupted.

    Without --coordinator it also runs a `trypact dev` that requires tokens, unless a coordinator
    runs at the default address. An empty shop gets sample data: goods, buyers, sellers and the
    platform.
    Each service gets its own credentials, as with `trypact shop credentials`.
    If a process ends, all other processes keep running, and the command that restarts it is
    printed. On a loopback address, the platform's pages can stop and start services.
    """
    import signal

    from trypact_shop.demo.processes import ChildFailed, Children

    credentials = Path(os.environ.get(FOLDER_VARIABLE) or Path(data) / "credentials")
    # For the services, and for the calls that add the sample data.
    os.environ[FOLDER_VARIABLE] = str(credentials)
    settings = _settings() | ({EVENTS_VARIABLE: events} if events else {})
    source = click.get_current_context().get_parameter_source("coordinator")
    has_coordinator = source is not ParameterSource.DEFAULT or _is_open(coordinator)
    if has_coordinator:
        _require_coordinator(coordinator)

    _require_free(storefront, gateway, payment_http)

    def interrupted(number: int, frame: object) -> None:
        raise KeyboardInterrupt

    signal.signal(signal.SIGTERM, interrupted)
    click.echo("starting the shop", err=True)
    with Children(Path(data), credentials) as children:
        try:
            access = _prepare_coordinator(children, coordinator, is_own=not has_coordinator)
            environment = _start(
                children, coordinator, gateway, payment_http, storefront, settings, dict(databases)
            )
        except ChildFailed as error:
            raise Failure(
                "the shop did not start",
                str(error).splitlines()[0],
                "The end of the log has the details.",
            ) from None
        _announce(children, access, environment.get(CONSOLE_VARIABLE))
        try:
            while True:
                name = children.wait_any()
                click.echo(_exit_message(children.all[name], name, environment), err=True)
        except KeyboardInterrupt:
            click.echo("stopping", err=True)


def _settings() -> dict[str, str]:
    """Return the shop's variables of the environment, for all processes. Raises Failure."""
    for name, advice in _PER_PROCESS.items():
        if os.environ.get(name):
            cause = f"{name} is set, but each process needs another value"
            raise Failure("the shop did not start", cause, f"Unset it. {advice}")
    # TRYPACT_TOKEN is not passed on, because it may be the token of an administrator.
    shared = ("TRYPACT_SHOP_", "TRYPACT_CA")
    return {name: text for name, text in os.environ.items() if name.startswith(shared)}


def _prepare_coordinator(children: "Children", address: str, *, is_own: bool) -> str:
    """Start the shop's own coordinator, and write the credentials; return a note on its access.

    Another coordinator is never made to require tokens, because it may have other clients.
    """
    if is_own:
        children.add_coordinator(address).start()
        journal = f"the journal {children.journal}, not that of `trypact dev`"
        click.echo(f"The shop's own coordinator uses {journal}.", err=True)
    if not write_credentials(address, children.credentials, require_tokens=is_own):
        return OPEN_WARNING
    token = shlex.quote(str(token_path(children.credentials, OPERATOR)))
    return (
        f"`trypact tx` needs: export TRYPACT_TOKEN_FILE={token}\n"
        "Sign in to the console with the token in that file."
    )


def _announce(children: "Children", access: str, console_url: str | None) -> None:
    """Add sample data to an empty shop; print the processes, the accounts and the web pages."""
    from trypact_shop import seed as seeds

    for name, child in children.all.items():
        click.echo(f"{name:<13} {child.endpoint}  log {child.log}", err=True)
    with _channel("inventory", children.endpoint_of("inventory")) as inventory:
        is_empty = not seeds.has_goods(inventory)
    if is_empty:
        _seed(_BUYERS, children.endpoint_of)
    _print_accounts(_BUYERS)
    if children.credentials != Path(FOLDER):
        setting = f"{FOLDER_VARIABLE}={shlex.quote(str(children.credentials))}"
        click.echo(f"Other commands of the shop need: export {setting}", err=True)
    click.echo(access, err=True)
    pages = [f"{name} http://{children.all[at].endpoint}" for name, at in _PAGES.items()]
    if console_url:
        pages.append(f"console {console_url}")
    click.echo(" · ".join([*pages, "Ctrl-C stops all"]), err=True)


def _start(
    children: "Children",
    coordinator: str,
    gateway: str,
    payment_http: str,
    storefront: str,
    settings: dict[str, str],
    databases: Mapping[str, str],
) -> dict[str, str]:
    """Start all processes at the given addresses; return the variables of their environment."""
    from trypact_shop.cli.control import launch_with_control
    from trypact_shop.demo.processes import provider_environment
    from trypact_shop.runtime.endpoints import ENDPOINTS

    sandbox = children.add_gateway(gateway, _GATEWAY_SPEED)
    sandbox.start()
    addresses = {environment_variable(name): endpoint_of(name) for name in ENDPOINTS}
    payment = children.payment_environment(sandbox.endpoint, payment_http)
    defaults = children.redis_environment(databases.get("checkout", "")) | _console_of(coordinator)
    defaults |= provider_environment(sandbox.endpoint)
    defaults[EVENTS_VARIABLE] = settings.get(REDIS_VARIABLE) or defaults[REDIS_VARIABLE]
    defaults[QUERY_INTERVAL_VARIABLE] = _QUERY_INTERVAL_S
    environment = defaults | settings | addresses | payment | {STOREFRONT_VARIABLE: storefront}
    endpoints = {name: endpoint_of(name) for name in ENDPOINTS}
    added = children.add_participants(endpoints, coordinator, lambda name: databases.get(name, ""))
    for child in set(added.values()):
        child.launch(environment)
    # The password of the platform's sample account is public, so other hosts get no control.
    if _is_local(storefront, settings):
        pages = children.add_storefront(storefront, payment_http, sample_accounts=True)
        launch_with_control(pages, children.all, environment)
    else:
        children.add_storefront(storefront, payment_http).launch(environment)
    for child in children.all.values():
        child.wait_ready()
    return environment


def _exit_message(child: "Child", name: str, environment: dict[str, str]) -> str:
    """Describe how a process ended, and the command that restarts it."""
    from trypact_shop.runtime.endpoints import ENDPOINTS

    if child.is_stopped_by_user:
        return f"{name} was stopped in the storefront; start it there again"
    usual = {environment_variable(other): at for other, at in ENDPOINTS.items()}
    usual |= {
        PAYMENT_HTTP_VARIABLE: PAYMENT_HTTP,
        GATEWAY_VARIABLE: GATEWAY_URL,
        WECHAT_VARIABLE: WECHAT_URL,
        STOREFRONT_VARIABLE: STOREFRONT,
        KEYS_VARIABLE: KEYS,
        FOLDER_VARIABLE: FOLDER,
        REDIS_VARIABLE: REDIS,
        QUERY_INTERVAL_VARIABLE: _QUERY_INTERVAL_S,
        EVENTS_VARIABLE: "",
    }
    # Only the settings that differ from the defaults.
    elsewhere = {key: value for key, value in environment.items() if usual.get(key) != value}
    how = f"{child.describe_exit()}, see {child.log}; all other processes keep running"
    return f"{name} {how}; restart it with: {child.restart_command(elsewhere)}"


def _console_of(coordinator: str) -> dict[str, str]:
    """Return the setting for the console of `trypact dev`, if it runs."""
    if coordinator == COORDINATOR and _is_open(CONSOLE):
        return {CONSOLE_VARIABLE: f"http://{CONSOLE}"}
    return {}


def _is_local(storefront: str, settings: Mapping[str, str]) -> bool:
    """Return whether the web pages listen on loopback, and no proxy is configured."""
    from ipaddress import ip_address

    if settings.get(HTTPS_VARIABLE) or settings.get(HOSTS_VARIABLE):
        return False
    host = storefront.rpartition(":")[0]
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _is_open(address: str) -> bool:
    """Return whether a process listens at a local address."""
    import socket

    host, _, port = address.rpartition(":")
    # The process that gets a malformed address explains it.
    with suppress(OSError, ValueError, OverflowError):
        socket.create_connection((host, int(port)), _COORDINATOR_TIMEOUT_S).close()
        return True
    return False


def _require_free(storefront: str, gateway: str, payment_http: str) -> None:
    """Raise Failure if another process listens at an address of the shop."""
    from trypact_shop.runtime.endpoints import ENDPOINTS

    served = [
        ("storefront", STOREFRONT_VARIABLE, storefront),
        ("gateway", _GATEWAY_LISTEN_VARIABLE, gateway),
        ("payment", PAYMENT_HTTP_VARIABLE, payment_http),
        *((name, environment_variable(name), endpoint_of(name)) for name in ENDPOINTS),
    ]
    for name, variable, address in served:
        if _is_open(address):
            raise Failure(
                "the shop did not start",
                f"another process listens at {address}, the address of {name}",
                "Stop that process, which may be another `trypact shop up`, or choose another"
                f" address: {variable}=127.0.0.1:PORT",
            )


def _require_coordinator(coordinator: str) -> None:
    import trypact

    with trypact.SyncClient(coordinator, request_timeout=_COORDINATOR_TIMEOUT_S) as client:
        try:
            client.ping()
        except trypact.TrypactError as error:
            raise Failure(
                "the shop did not start",
                str(error),
                "Start a coordinator with `trypact dev`, or name its address with --coordinator.",
            ) from None


@click.command()
@click.option(
    "--buyers",
    type=click.IntRange(1, 1_000),
    default=_BUYERS,
    show_default=True,
    help="Number of buyers.",
)
@click.option(
    "--password",
    envvar="TRYPACT_SHOP_SAMPLE_PASSWORD",
    default="",
    help="Password of the new accounts. The default is public, so set it if other hosts or"
    " containers can reach the web pages.",
)
def seed(buyers: int, password: str) -> None:
    """Add goods of two shops, buyers with money and coupons, the sellers and the platform."""
    _seed(buyers, endpoint_of, password)
    _print_accounts(buyers, is_public=not password)


def _seed(buyers: int, address_of: Callable[[str], str], password: str = "") -> None:
    """Add sample data to the services at the given addresses. Raises Failure."""
    from trypact_shop import seed as seeds

    everyone, password = seeds.buyers(buyers), password or seeds.PASSWORD
    with _channel("inventory", address_of("inventory")) as inventory:
        seeds.stock_goods(inventory)
    with _channel("order", address_of("order")) as order:
        seeds.register_order_types(order)
    with _channel("balance", address_of("balance")) as balance:
        for buyer in everyone:
            seeds.open_account(balance, buyer)
    with _channel("coupon", address_of("coupon")) as coupon:
        for buyer in everyone:
            seeds.issue_coupons(coupon, buyer)
    with _channel("member", address_of("member")) as member:
        for buyer in everyone:
            seeds.register(member, buyer, password)
        seeds.register_staff(member, password)
    stocked = f"{len(seeds.GOODS)} goods stocked; {buyers} buyers with money and coupons."
    click.echo(stocked, err=True)


def _print_accounts(buyers: int, *, is_public: bool = True) -> None:
    from trypact_shop import seed as seeds

    accounts = {
        f"buyer1 to buyer{buyers}": "order, pay, cancel and return goods",
        ", ".join(shop.seller for shop in seeds.SHOPS): "ship orders and answer returns",
        seeds.PLATFORM: "reviews returns, decides appeals, stops services",
    }
    password = f"the password {seeds.PASSWORD}" if is_public else "your password"
    click.echo(f"Sample accounts, with {password}:", err=True)
    for names, work in accounts.items():
        click.echo(f"  {names:<18}{work}", err=True)


def _channel(participant: str, endpoint: str) -> "AbstractContextManager[grpc.Channel]":
    return connected(participant, endpoint, "the sample data was not added")

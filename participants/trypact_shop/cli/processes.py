"""Commands that run the shop and add sample data: up, seed."""

import os
import shlex
import signal
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from ipaddress import ip_address
from pathlib import Path

import click
import grpc
import trypact
from click.core import ParameterSource

from trypact_shop import seed as seeds
from trypact_shop.access import OPERATOR
from trypact_shop.cli.calls import connected
from trypact_shop.cli.control import launch_with_control
from trypact_shop.cli.credentials import OPEN_WARNING, write_credentials
from trypact_shop.cli.errors import Failure
from trypact_shop.credentials import FOLDER, FOLDER_VARIABLE, token_path
from trypact_shop.demo.cluster import LISTENERS, ShopCluster
from trypact_shop.demo.processes import Child, ChildFailed, Children
from trypact_shop.runtime.process.endpoints import (
    CONSOLE,
    CONSOLE_VARIABLE,
    COORDINATOR,
    ENDPOINTS,
    EVENTS_VARIABLE,
    GATEWAY,
    GATEWAY_LISTEN_VARIABLE,
    HOSTS_VARIABLE,
    HTTPS_VARIABLE,
    PAYMENT_HTTP,
    PAYMENT_HTTP_VARIABLE,
    QUERY_INTERVAL_VARIABLE,
    STOREFRONT,
    STOREFRONT_VARIABLE,
    database_variable,
    endpoint_of,
    environment_variable,
)
from trypact_shop.runtime.process.options import coordinator_option, data_option, databases_option

# The processes with web pages.
_PAGES = {"shop": "storefront", "gateway": "gateway"}
# How long `up` looks for the coordinator, in seconds.
_COORDINATOR_TIMEOUT_S = 2.0
# The gateway retries a callback after 2 s instead of 4 minutes.
_GATEWAY_SPEED = 120
_BUYERS = 8
# The time in seconds between queries for lost callbacks.
_QUERY_INTERVAL_S = "5"
# Settings of a single process, with their replacement in `up`.
_PER_PROCESS = {
    "TRYPACT_SHOP_DATABASE": "Use --database NAME=URL for each participant.",
    "TRYPACT_SHOP_LISTEN": "Use TRYPACT_SHOP_ORDER=HOST:PORT and so on.",
    "TRYPACT_SHOP_ADVERTISE": "Run `python -m trypact_shop.runtime.serve NAME` for each service.",
}


@click.command()
@coordinator_option
@data_option
@click.option(
    "--gateway",
    envvar=GATEWAY_LISTEN_VARIABLE,
    default=GATEWAY,
    show_default=True,
    help="Address for the payment gateway sandbox.",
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
    help="URL of a message broker for order events: redis://..., nats://..., amqp://...,"
    " kafka://... or rocketmq://... By default the Redis server of `checkout`.",
)
@databases_option
def up(
    coordinator: str,
    data: Path,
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
    credentials = Path(os.environ.get(FOLDER_VARIABLE) or data / "credentials")
    # For the services, and for the calls that add the sample data.
    os.environ[FOLDER_VARIABLE] = str(credentials)
    settings = _settings() | ({EVENTS_VARIABLE: events} if events else {})
    settings |= {environment_variable(name): endpoint_of(name) for name in ENDPOINTS}
    settings |= {
        STOREFRONT_VARIABLE: storefront,
        GATEWAY_LISTEN_VARIABLE: gateway,
        PAYMENT_HTTP_VARIABLE: payment_http,
    }
    # Removed from the settings, so that each URL reaches only the process of its participant.
    urls = {name: settings.pop(database_variable(name), "") for name in ENDPOINTS} | dict(databases)
    source = click.get_current_context().get_parameter_source("coordinator")
    has_coordinator = source is not ParameterSource.DEFAULT or _is_open(coordinator)
    if has_coordinator:
        _require_coordinator(coordinator)
    _require_free(settings)

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    click.echo("starting the shop", err=True)
    with Children(data, credentials) as children:
        try:
            access = _prepare_coordinator(children, coordinator, is_own=not has_coordinator)
            cluster = _start(children, coordinator, settings, urls)
        except ChildFailed as error:
            raise Failure(
                "the shop did not start",
                str(error).splitlines()[0],
                "The end of the log has the details.",
            ) from None
        _announce(cluster, access)
        try:
            while True:
                ended = children.all[children.wait_any()]
                click.echo(_exit_message(ended, cluster.environment()), err=True)
        except KeyboardInterrupt:
            click.echo("stopping", err=True)
        cluster.close()


def _settings() -> dict[str, str]:
    """Return the shop's variables of the environment, for all processes. Raises Failure."""
    for name, advice in _PER_PROCESS.items():
        if os.environ.get(name):
            cause = f"{name} is set, but each process needs a different value"
            raise Failure("the shop did not start", cause, f"Unset it. {advice}")
    # TRYPACT_TOKEN is not passed on, because it may be the token of an administrator.
    shared = ("TRYPACT_SHOP_", "TRYPACT_CA")
    return {name: text for name, text in os.environ.items() if name.startswith(shared)}


def _prepare_coordinator(children: Children, address: str, *, is_own: bool) -> str:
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


def _announce(cluster: ShopCluster, access: str) -> None:
    """Add sample data to an empty shop; print the processes, the accounts and the web pages."""
    children = cluster.children
    for name, child in children.all.items():
        click.echo(f"{name:<13} {child.endpoint}  log {child.log.name}", err=True)
    click.echo(f"The logs are in {children.logs}", err=True)
    with _channel("inventory", cluster.endpoints["inventory"]) as inventory:
        is_empty = not seeds.has_goods(inventory)
    if is_empty:
        _seed(_BUYERS, lambda name: cluster.endpoints[name])
    _print_accounts(_BUYERS)
    if children.credentials != Path(FOLDER):
        setting = f"{FOLDER_VARIABLE}={shlex.quote(str(children.credentials))}"
        click.echo(f"Other commands of the shop need: export {setting}", err=True)
    click.echo(access, err=True)
    pages = [f"{name} http://{children.all[at].endpoint}" for name, at in _PAGES.items()]
    if console_url := cluster.environment().get(CONSOLE_VARIABLE):
        pages.append(f"console {console_url}")
    click.echo(" · ".join([*pages, "Ctrl-C stops all"]), err=True)


def _start(
    children: Children, coordinator: str, settings: dict[str, str], databases: Mapping[str, str]
) -> ShopCluster:
    """Start the participants, the gateway and the web pages. Raises ChildFailed."""
    cluster = ShopCluster(
        children,
        lambda name: databases[name],
        {QUERY_INTERVAL_VARIABLE: _QUERY_INTERVAL_S} | _console_of(coordinator) | settings,
        server=coordinator,
        gateway_speed=_GATEWAY_SPEED,
        with_events=True,
        with_providers=True,
    )
    # The password of the platform's sample account is public, so other hosts get no control.
    local = _is_local(cluster.storefront, settings)
    pages = children.add_storefront(cluster.storefront, cluster.payment_http, sample_accounts=local)
    if local:
        launch_with_control(pages, children.all, cluster.environment())
    else:
        pages.launch(cluster.environment())
    cluster.open()
    pages.wait_ready()
    return cluster


def _exit_message(child: Child, environment: dict[str, str]) -> str:
    """Describe how a process ended, and the command that restarts it."""
    if child.is_stopped_by_user:
        return f"{child.name} was stopped in the storefront; start it there again"
    # The participants' default addresses would only lengthen the command.
    usual = {environment_variable(name): at for name, at in ENDPOINTS.items()}
    settings = {key: value for key, value in environment.items() if usual.get(key) != value}
    how = f"{child.describe_exit()}, see {child.log}; all other processes keep running"
    return f"{child.name} {how}; restart it with: {child.restart_command(settings)}"


def _console_of(coordinator: str) -> dict[str, str]:
    """Return the setting for the console of `trypact dev`, if it runs."""
    if coordinator == COORDINATOR and _is_open(CONSOLE):
        return {CONSOLE_VARIABLE: f"http://{CONSOLE}"}
    return {}


def _is_local(storefront: str, settings: Mapping[str, str]) -> bool:
    """Return whether the web pages listen on loopback, and no proxy is configured."""
    if settings.get(HTTPS_VARIABLE) or settings.get(HOSTS_VARIABLE):
        return False
    host = storefront.rpartition(":")[0]
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _is_open(address: str) -> bool:
    """Return whether a process listens at a local address."""
    host, _, port = address.rpartition(":")
    # The process that gets a malformed address explains it.
    with suppress(OSError, ValueError, OverflowError):
        socket.create_connection((host, int(port)), _COORDINATOR_TIMEOUT_S).close()
        return True
    return False


def _require_free(settings: Mapping[str, str]) -> None:
    """Raise Failure if another process listens at an address of the shop."""
    for variable, name in LISTENERS.items():
        if _is_open(address := settings[variable]):
            raise Failure(
                "the shop did not start",
                f"another process listens at {address}, the address of {name}",
                "Stop that process, which may be another `trypact shop up`, or choose another"
                f" address: {variable}=127.0.0.1:PORT",
            )


def _require_coordinator(coordinator: str) -> None:
    with trypact.SyncClient(coordinator, request_timeout=_COORDINATOR_TIMEOUT_S) as client:
        try:
            client.ping()
        except trypact.TrypactError as error:
            raise Failure(
                "the shop did not start",
                str(error),
                "Start a coordinator with `trypact dev`, or pass its address with --coordinator.",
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
    accounts = {
        f"buyer1 to buyer{buyers}": "order, pay, cancel and return goods",
        ", ".join(shop.seller for shop in seeds.SHOPS): "ship orders and answer returns",
        seeds.PLATFORM: "reviews returns, decides appeals, stops services",
    }
    password = f"the password {seeds.PASSWORD}" if is_public else "your password"
    click.echo(f"Sample accounts, with {password}:", err=True)
    for names, work in accounts.items():
        click.echo(f"  {names:<18}{work}", err=True)


def _channel(participant: str, endpoint: str) -> AbstractContextManager[grpc.Channel]:
    return connected(participant, endpoint, "the sample data was not added")

"""The demo's processes and their clients: coordinator, participants and payment gateway."""

import json
import os
import subprocess
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path
from types import MappingProxyType
from typing import Any, TypeVar

import grpc
import httpx

from trypact_shop.access import OPERATOR
from trypact_shop.credentials import FOLDER_VARIABLE, token_path
from trypact_shop.credentials.keys import write_keys
from trypact_shop.credentials.tokens import TokenIssuer
from trypact_shop.demo.clients import ShopClients, with_any_key
from trypact_shop.demo.ports import Ports
from trypact_shop.demo.processes import Child, Children, find_trypact, provider_environment
from trypact_shop.runtime.endpoints import (
    ENDPOINTS,
    QUERY_INTERVAL_VARIABLE,
    STOREFRONT_VARIABLE,
    environment_variable,
)

_COMMAND_TIMEOUT_S = 30.0
# The gateway repeats a callback after 0.24 s instead of 4 minutes.
_GATEWAY_SPEED = 1_000

ValueT = TypeVar("ValueT")


class DemoFailed(Exception):
    """A step of the demo failed."""


class ShopCluster(ShopClients):
    """The processes of one demo.

    Args:
        children: starts and stops the processes.
        folder: for databases and logs.
        database_of: the URL of a participant's database; "" for a file in the folder.
        settings: environment variables of all participants.
        with_console: run the coordinator's web console too.
        with_providers: use the sandbox for text messages and parcel numbers.
    """

    def __init__(
        self,
        children: Children,
        folder: Path,
        database_of: Callable[[str], str] = lambda name: "",
        settings: Mapping[str, str] = MappingProxyType({}),
        *,
        with_console: bool = False,
        with_providers: bool = False,
    ) -> None:
        super().__init__()
        self._settings = children.redis_environment(database_of("checkout")) | dict(settings)
        self.children = children
        self._folder = folder
        self._connections: list[grpc.Channel] = []
        # It is in no file, and no service receives it.
        self.admin_token = ""
        self._trypact = find_trypact()
        self._ports = Ports(5 + len(ENDPOINTS))
        first, gateway, self.payment_http, self.storefront, console, *others = (
            f"127.0.0.1:{port}" for port in self._ports.numbers
        )
        self.console_url = f"http://{console}" if with_console else ""
        self.coordinator = self._add_coordinator(first, console if with_console else "off")
        self.gateway = children.add_gateway(gateway, _GATEWAY_SPEED)
        if with_providers:
            self._settings |= provider_environment(gateway)
        self.endpoints = dict(zip(ENDPOINTS, others, strict=True))
        self.participants = children.add_participants(self.endpoints, self.server, database_of)

    @property
    def server(self) -> str:
        """The coordinator's address."""
        return self.coordinator.listen

    def open(self) -> None:
        """Start all processes and connect. Raises ChildFailed."""
        self.gateway.launch()
        self.coordinator.start()
        write_keys(self.children.credentials)
        with closing(TokenIssuer(self.server)) as issuer:
            issuer.write_tokens(self.children.credentials)
            self._require_tokens(issuer)
        # Some participants share a process.
        processes = set(self.participants.values())
        for child in processes:
            child.launch(self.environment())
        self.gateway.wait_ready()
        for child in processes:
            child.wait_ready()
        for name, endpoint in self.endpoints.items():
            channel = grpc.insecure_channel(
                endpoint, options=[("grpc.max_reconnect_backoff_ms", 500)]
            )
            self._connections.append(channel)
            self.channels[name] = with_any_key(channel, self.children.credentials)

    def close(self) -> None:
        """Disconnect."""
        for channel in self._connections:
            channel.close()
        self._ports.close()

    def environment(self) -> dict[str, str]:
        """Return the variables with the participants' addresses and settings."""
        addresses = {environment_variable(name): at for name, at in self.endpoints.items()}
        payment = self.children.payment_environment(self.gateway.listen, self.payment_http)
        settings = {QUERY_INTERVAL_VARIABLE: "1", STOREFRONT_VARIABLE: self.storefront}
        settings[FOLDER_VARIABLE] = str(self.children.credentials)
        return addresses | payment | settings | self._settings

    def gateway_bill(self) -> str:
        """Return the sandbox gateway's bill as CSV."""
        url = f"http://{self.gateway.endpoint}/bill.csv"
        return httpx.get(url, timeout=_COMMAND_TIMEOUT_S, trust_env=False).text

    # ------------------------------------------------------------ the command line

    def command(self, *words: str, width: int = 120) -> str:
        """Run `trypact WORDS` with the operator's token; return what it printed.

        Raises DemoFailed if it fails.
        """
        token = str(token_path(self.children.credentials, OPERATOR))
        done = subprocess.run(
            [self._trypact, *words, "--server", self.server],
            capture_output=True,
            text=True,
            timeout=_COMMAND_TIMEOUT_S,
            env=os.environ | {"COLUMNS": str(width), "TRYPACT_TOKEN_FILE": token},
            check=False,
        )
        if done.returncode != 0:
            raise DemoFailed(f"`trypact {' '.join(words)}` failed:\n{done.stderr}")
        return done.stdout

    def transactions(self, *words: str) -> list[dict[str, Any]]:
        """Return what `trypact tx WORDS -o jsonl` lists."""
        lines = self.command("tx", *words, "-o", "jsonl").splitlines()
        return [json.loads(line) for line in lines if line.strip()]

    def _require_tokens(self, issuer: TokenIssuer) -> None:
        self.admin_token = issuer.require_tokens()

    def _add_coordinator(self, listen: str, console: str) -> Child:
        command = [self._trypact, "serve", "--journal", f"sqlite:///{self._folder / 'journal.db'}"]
        # Short waits keep the demo short; the defaults suit production.
        command += [
            "--admin-socket",
            "off",
            "--attempts-until-stuck",
            "3",
            "--stuck-retry-interval",
            "1s",
            "--backoff-cap",
            "500ms",
            "--console-listen",
            console,
        ]
        return self.children.add("coordinator", command, listen)


def wait_for(what: str, find: Callable[[], ValueT], timeout: float, pause: float = 0.05) -> ValueT:
    """Poll until `find` returns a true value; return it. Raises DemoFailed."""
    deadline = time.monotonic() + timeout
    rest = threading.Event()
    while not (found := find()):
        if time.monotonic() > deadline:
            raise DemoFailed(f"timed out after {timeout:.0f} s: {what}")
        rest.wait(pause)
    return found

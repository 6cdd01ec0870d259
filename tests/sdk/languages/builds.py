"""Builds the libraries and examples for Go and TypeScript."""

import os
from pathlib import Path
from urllib.parse import urlsplit

from tests.support.language_services import Service, build_once, run_tool
from tests.support.repository import ROOT
from tests.support.servers.process import BIN, free_address, free_port
from tests.support.servers.programs import require

GO_LIBRARY, GO_EXAMPLE = ROOT / "sdk" / "go", ROOT / "examples" / "go"
GO_RECIPES = GO_LIBRARY / "integration" / "recipes"
TS_LIBRARY, TS_EXAMPLE = ROOT / "sdk" / "typescript", ROOT / "examples" / "typescript"
TS_RECIPES = TS_LIBRARY / "recipes"
GO_ORDERS, TS_ORDERS = GO_EXAMPLE / "orders", TS_EXAMPLE / "orders"
JEST_PROJECT = ROOT / "tests" / "sdk" / "languages" / "jest_project"


def go(folder: Path, *arguments: str, **variables: str) -> str:
    """Run `go`; return its output, or fail with it."""
    return run_tool([require("go")[0], *arguments], folder, variables)


def go_test_variables() -> dict[str, str]:
    """Return the variables for a program that runs `go` or `trypact` itself.

    Only with `-race` does `go` reuse the packages of the other builds.
    """
    return {
        "PATH": f"{BIN}:{require('go')[0].parent}:{os.environ['PATH']}",
        "GOFLAGS": f"-race {go(GO_LIBRARY, 'env', 'GOFLAGS').strip()}",
    }


def npm(folder: Path, *arguments: str, **variables: str) -> str:
    """Run `npm`; return its output, or fail with it."""
    return run_tool([require("node")[1], *arguments], folder, variables)


def go_database_url(url: str) -> str:
    """Return a database's URL in the format of its driver for Go."""
    if url.startswith("postgres"):
        return url
    parts = urlsplit(url)
    return f"{parts.username}:{parts.password or ''}@tcp(127.0.0.1:{parts.port}){parts.path}"


def build_go() -> None:
    """Compile the example in Go where its tutorial expects it. Needs the marker `go`."""
    build_once("go", lambda: go(GO_EXAMPLE, "build", "-race"))


def _go_command(name: str, folder: Path) -> list[str | Path]:
    """Build a service with the race detector, whose reports fail the running test."""
    program = ROOT / "build" / name
    build_once(name, lambda: go(folder, "build", "-race", "-o", str(program)))
    return [program]


def go_recipes_command() -> list[str | Path]:
    """Build the service with the recipes for Go, and return its command."""
    return _go_command("go-recipes", GO_RECIPES)


def go_abilities_command() -> list[str | Path]:
    """Build the service for the scenarios of a participant, and return its command."""
    return _go_command("go-abilities", GO_LIBRARY / "integration" / "abilities")


def go_initiator_command() -> list[str | Path]:
    """Build the service for the scenarios of an initiator, and return its command."""
    return _go_command("go-initiator", GO_LIBRARY / "integration" / "initiator")


def go_batch_bank_command() -> list[str | Path]:
    """Build the bank with batch handlers, and return its command."""
    return _go_command("go-batch-bank", GO_LIBRARY / "integration" / "batchbank")


def go_events_command() -> list[str | Path]:
    """Build the service of the guide to reliable events, and return its command."""
    return _go_command("go-events", GO_LIBRARY / "integration" / "events")


def go_rate_limits_command() -> list[str | Path]:
    """Build the service that calls a provider with a rate limit, and return its command."""
    return _go_command("go-rate-limits", GO_LIBRARY / "integration" / "ratelimits")


def go_orders_command() -> list[str | Path]:
    """Build the README's order service, and return its command."""
    return _go_command("go-orders", GO_ORDERS)


def go_payment_command() -> list[str | Path]:
    """Build the shop whose orders are paid later, and return its command."""
    return _go_command("go-payment", GO_EXAMPLE / "payment")


def start_limits(database_url: str, ready: str = "the registration has failed") -> Service:
    """Build and start the example in Go, without a coordinator. Needs the marker `go`.

    Its participant is ready at once, whereas it is "listening on" its own port only after 5 s.
    """
    build_go()
    port = free_port()
    variables = [
        f"TRYPACT_URL=http://{free_address()}",
        f"TRYPACT_PARTICIPANT_LISTEN=127.0.0.1:{port}",
    ]
    command: list[str | Path] = ["env", *variables, GO_EXAMPLE / "limits"]
    return Service(command, database_url, ready=ready, participant_port=port)


def build_typescript() -> None:
    """Compile the library with its tests, and the example. Needs the marker `node`."""

    def build() -> None:
        for folder in (TS_LIBRARY, TS_EXAMPLE):
            assert (folder / "node_modules").is_dir(), "packages are missing: run tools/servers.sh"
            npm(folder, "run", "build")

    build_once("typescript", build)


def typescript_abilities_command() -> list[str | Path]:
    """Build the service for the scenarios of a participant, and return its command."""
    build_typescript()
    return [require("node")[0], TS_LIBRARY / "dist/test/abilities.js"]


def typescript_batch_bank_command() -> list[str | Path]:
    """Build the bank with batch handlers, and return its command."""
    build_typescript()
    return [require("node")[0], TS_LIBRARY / "dist/test/batch-bank.js"]


def typescript_events_command() -> list[str | Path]:
    """Build the service of the guide to reliable events, and return its command."""
    build_typescript()
    return [require("node")[0], TS_LIBRARY / "dist/test/events.js"]


def typescript_rate_limits_command() -> list[str | Path]:
    """Build the service that calls a provider with a rate limit, and return its command."""
    build_typescript()
    return [require("node")[0], TS_LIBRARY / "dist/test/rate-limits.js"]


def typescript_orders_command() -> list[str | Path]:
    """Build the README's order service, and return its command."""
    build_typescript()
    assert (TS_ORDERS / "node_modules").is_dir(), "packages are missing: run tools/servers.sh"
    build_once("typescript-orders", lambda: npm(TS_ORDERS, "run", "build"))
    return [require("node")[0], TS_ORDERS / "dist" / "main.js"]


def typescript_payment_command() -> list[str | Path]:
    """Build the shop whose orders are paid later, and return its command."""
    build_typescript()
    return [require("node")[0], TS_EXAMPLE / "dist" / "payment"]


def start_seats(database_url: str) -> Service:
    """Build and start the example in TypeScript. Needs the marker `node`."""
    build_typescript()
    return Service([require("node")[0], TS_EXAMPLE / "dist" / "seats.js"], database_url)


def typescript_recipes_command(program: str) -> list[str | Path]:
    """Build the programs with the guides' recipes, and return the command of one."""
    build_typescript()
    assert (TS_RECIPES / "node_modules").is_dir(), "packages are missing: run tools/servers.sh"
    build_once("typescript-recipes", lambda: npm(TS_RECIPES, "run", "build"))
    return [require("node")[0], TS_RECIPES / "dist" / f"{program}.js"]


def start_typescript_recipes(database_url: str, coordinator_url: str) -> Service:
    """Build and start the service with the guides' recipes. Needs the marker `node`."""
    program = typescript_recipes_command("service")
    return Service(["env", f"TRYPACT_URL={coordinator_url}", *program], database_url)

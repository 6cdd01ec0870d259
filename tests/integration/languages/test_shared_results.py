"""Each library shares results and reads them exactly, over HTTP and with a real coordinator.

`python.echo` returns its payload. Every handler of `library.read` inserts the results of the steps
that its payload lists, and a message after a Cancel skips the missing ones. `library.initiate`
runs both actions with the library's client, as the transactions `one-shot` and `interactive`.
"""

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import trypact
from trypact import message, saga, tcc
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact.protocol.limits import PAYLOAD_BYTES_MAX, RESULT_BYTES_MAX, SHARED_RESULTS_MAX

from tests.integration.languages import builds, wallet
from tests.servers.process import BIN, free_address, start_coordinator
from tests.support.language_services import (
    SECRET,
    TOOL_SECONDS_MAX,
    Service,
    connect,
    execute,
    install_fence,
    run_tool,
)
from tests.support.waiting import SECONDS_MAX, until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(TOOL_SECONDS_MAX)]

READ = "library.read"
# A float would round both numbers.
AMOUNT, ID = "12345678901234567.890", str(2**53 + 1)
TEXT = '"payload": "metadata": \' \\ \0 \u2028 😀'
# The SQL routines search a body for the first two names.
STEPS = ["payload", "metadata", "__proto__", *map(str, range(SHARED_RESULTS_MAX - 3))]
FIELDS = f'"amount":{AMOUNT},"id":{ID},"text":{json.dumps(TEXT)}'
BOOKING = f"{{{FIELDS}}}"


def largest_booking() -> str:
    """Return a result that is too deep for MariaDB's JSON, and has twice its size in a call."""
    start = f'{{{FIELDS},"payload":{"[" * 60}{"]" * 60},"metadata":"'
    return start + '\\"' * ((RESULT_BYTES_MAX - len(start) - 2) // 2) + '"}'


def echo(step: str, result: str = BOOKING, *, is_shared: bool = True) -> trypact.Branch:
    return saga("python.echo", result.encode(), id=step, share_result=is_shared)


def python_command() -> list[str | Path]:
    return [sys.executable, Path(__file__).with_name("mounted_service.py")]


@dataclass
class Library:
    service: Service
    client: trypact.Client
    address: str
    folder: Path

    async def cli(self, *arguments: str) -> None:
        variables = {"TRYPACT_SERVER": self.address, "TRYPACT_SIGNING_SECRET": SECRET}
        await asyncio.to_thread(run_tool, [BIN / "trypact", *arguments], self.folder, variables)

    async def run(self, xid: str, *branches: trypact.Branch) -> None:
        await self.client.execute("trip", branches, xid=xid, timeout=4 * SECONDS_MAX)

    async def expect(self, xid: str, steps: list[str], *operations: str) -> None:
        """Require that these operations, and no others, have read the result of each step."""
        values = (AMOUNT, ID, TEXT.encode().hex())
        expected = [(xid, operation, step, *values) for operation in operations for step in steps]
        query = f"SELECT * FROM received WHERE xid = '{xid}'"
        with connect(self.service.database_url) as run:
            await until(lambda: len(run(query)) >= len(expected))
            rows = [tuple(map(str, row)) for row in run(query)]
        assert sorted(rows) == sorted(expected)


@pytest.fixture(
    params=[
        pytest.param((python_command, "postgres"), id="python", marks=pytest.mark.postgres),
        pytest.param(
            (builds.go_values_command, "postgres"),
            id="go",
            marks=[pytest.mark.go, pytest.mark.postgres],
        ),
        pytest.param(
            (wallet.values_command, "mariadb"),
            id="java",
            marks=[pytest.mark.maven, pytest.mark.mariadb],
        ),
        pytest.param(
            (builds.typescript_values_command, "mysql"),
            id="typescript",
            marks=[pytest.mark.node, pytest.mark.mysql],
        ),
    ]
)
async def library(
    request: pytest.FixtureRequest, tmp_path: Path, processes: None
) -> AsyncIterator[Library]:
    command, server = request.param
    url = request.getfixturevalue(f"{server}_url")
    install_fence(url)
    columns = "xid TEXT, operation TEXT, step TEXT, amount DECIMAL(30, 3), id BIGINT, hex TEXT"
    execute(url, f"CREATE TABLE received ({columns})")
    fence = SqlAlchemyFence(engine := sqlite_engine(tmp_path / "python.db"))
    fence.create_tables()
    python = trypact.Participant("python", fence=fence)

    @python.saga("echo", request=bytes)
    class Echo:
        def try_(self, call: trypact.Call[bytes], connection: Any) -> bytes:
            if not call.request:
                raise trypact.Refuse("empty")
            return call.request

        def cancel(self, call: trypact.Call[bytes], connection: Any) -> None: ...

    http = free_address()
    coordinator, address = start_coordinator(
        f"sqlite:///{tmp_path}/journal.db",
        arguments=("--http-listen", http, "--backoff-base", "10ms", "--backoff-cap", "200ms"),
    )
    (tmp_path / "secret").write_text(SECRET)
    front = address if command is python_command else f"http://{http}"
    with ExitStack() as stack:
        stack.callback(engine.dispose)
        stack.callback(coordinator.kill)
        service = stack.enter_context(Service([*command(), front], url))
        async with trypact.Client(address) as client, python.serve(coordinator=address) as served:
            await served.wait_registered()
            library = Library(service, client, address, tmp_path)
            await library.cli(
                *("participant", "add", "library", "--url", service.url, "--secret-file", "secret"),
                *("--action", "read:tcc,saga,message", "--action", "initiate:message"),
            )
            yield library


async def test_library_shares_and_reads_results_in_every_operation(library: Library) -> None:
    await check_largest_calls_and_their_replay(library)
    await check_cancel(library)
    await check_missing_values(library)

    await library.run("initiate", message("library.initiate", BOOKING.encode()))
    for xid in ("one-shot", "interactive"):
        await library.expect(xid, ["echo"], "try")

    options = ("--kind", "message", "--payload", '["car"]', "--shared-result", f"car={BOOKING}")
    waivers = ("--waive", "probe", "--waive", "restart")
    await library.cli("conformance", library.service.url, READ, *options, *waivers)


async def check_largest_calls_and_their_replay(library: Library) -> None:
    payload = json.dumps(STEPS).encode().ljust(PAYLOAD_BYTES_MAX)
    steps = [echo(step, largest_booking()) for step in STEPS]
    await library.run("largest", *steps, tcc(READ, payload, after=STEPS))
    await library.expect("largest", STEPS, "try", "confirm")

    lost = ("DELETE FROM received", "DELETE FROM trypact_fence WHERE xid = 'largest'")
    execute(library.service.database_url, *lost)
    await library.cli("reconcile", "--apply", "--action", READ, "--reason", "restore")
    await library.expect("largest", STEPS, "try", "confirm")


async def check_cancel(library: Library) -> None:
    with pytest.raises(trypact.TransactionCancelled, match="empty"):
        await library.run(
            "cancelled",
            echo("flight"),
            saga(READ, ["flight"], after=["flight"]),
            saga("python.echo", id="car", after=["read"], share_result=True),
            message(READ, ["flight", "car"], id="mail", on="cancel", after=["flight", "car"]),
        )
    await library.expect("cancelled", ["flight"], "try", "cancel", "deliver")


async def check_missing_values(library: Library) -> None:
    for xid, step in [
        ("private", echo("car", is_shared=False)),
        ("no-number", echo("car", BOOKING.replace('"id"', '"other"'))),
        ("fraction", echo("car", BOOKING.replace(ID, "5.9"))),
    ]:
        with pytest.raises(trypact.TransactionFailed):
            await library.run(xid, step, saga(READ, ["car"], after=["car"]))
        await library.expect(xid, [])
    await until(lambda: "that branch needs share_result" in library.service.process.output)

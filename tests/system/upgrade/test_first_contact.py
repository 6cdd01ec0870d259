"""A process of 0.5.0 and one of the working tree fail at their first contact, without an effect.

The contacts that look like those of hand-written code keep their meaning instead.
Delete this module when `last-release.toml` names 0.6.0.
"""

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import trypact

from tests.sdk.languages.abilities.initiators import pay, run_system, script
from tests.sdk.languages.builds import go
from tests.support.language_services import TOOL_SECONDS_MAX, run_tool
from tests.support.repository import ROOT
from tests.support.routines import run_client
from tests.support.servers.process import (
    BIN,
    ServerProcess,
    free_address,
    free_port,
    start_coordinator,
)
from tests.support.servers.sql import execute
from tests.support.waiting import SECONDS_MAX, wait_until
from tests.system.upgrade.last_release import environment_of

pytestmark = pytest.mark.processes

# Prints the first error of each kind of contact.
SERVICE = """
import asyncio, logging, sys
import trypact
from trypact.fence import SqlAlchemyFence, sqlite_engine

async def main(address):
    async with trypact.Client(address) as client:
        with trypact.SyncClient(address) as blocking:
            for request in (
                client.execute("order", [trypact.message("bank.note")]),
                client.decision("a", cancel_if_unknown=True),
                asyncio.to_thread(blocking.decision, "b", cancel_if_unknown=True),
            ):
                print(*await asyncio.gather(request, return_exceptions=True))

    fence = SqlAlchemyFence(sqlite_engine("bank.db"))
    fence.create_tables()
    bank = trypact.Participant("bank", fence=fence)
    bank.message("note", request=dict)(lambda call, connection: None)
    warnings = asyncio.Queue()
    logging.getLogger("trypact.participant").addFilter(warnings.put_nowait)
    async with bank.serve(coordinator=address):
        print((await warnings.get()).getMessage())

asyncio.run(main(sys.argv[1]))
"""
# Orders from the example `limits`, whose account has 100000 cents.
GO_INITIATOR = """
package main

import (
    "context"
    "errors"
    "fmt"

    "trypact.example/trypact"
)

func use(id string, cents int) trypact.Branch {
    payload := map[string]any{"account": "ada", "cents": cents}
    return trypact.Branch{ID: id, Action: "limits.use", Payload: payload}
}

func execute(xid string, branches ...trypact.Branch) {
    request := trypact.Request{Xid: xid, Name: "order", Branches: branches}
    _, err := trypact.NewClient().Execute(context.Background(), request)
    fmt.Println(xid, err)
}

func run(xid string, cents int, required string, failure error) {
    request := trypact.Request{Xid: xid, Name: "order", Requires: []string{required}}
    block := func(ctx context.Context, tx *trypact.Interactive) error {
        return errors.Join(tx.Try(ctx, use("a", cents), nil), failure)
    }
    _, err := trypact.NewClient().Run(context.Background(), request, block)
    fmt.Println(xid, err)
}

func main() {
    execute("paid", use("a", 1))
    execute("paid", use("a", 1))
    execute("refused", use("a", 10), use("b", 200000))
    run("committed", 100, "limits", nil)
    run("failed", 1000, "limits", errors.New("own error"))
    run("incomplete", 10000, "wallet", nil)
}
"""


@pytest.mark.parametrize(
    ("older", "message"),
    [("service", "upgrade that sender"), ("coordinator", "is older than 0.6")],
)
def test_clients_participant_and_command_are_rejected_with_the_remedy(
    release: Path, tmp_path: Path, older: str, message: str
) -> None:
    sender, receiver = (release, ROOT) if older == "service" else (ROOT, release)
    coordinator, address = start_coordinator("memory:", "127.0.0.1:0", environment_of(receiver))

    def run(tree: Path, *command: str | Path) -> subprocess.CompletedProcess[str]:
        variables = {**os.environ, **environment_of(tree), "TRYPACT_SERVER": address}
        return subprocess.run(
            command,
            cwd=tmp_path,
            env=variables,
            capture_output=True,
            text=True,
            timeout=2 * SECONDS_MAX,
            check=False,
        )

    try:
        service = run(sender, sys.executable, "-c", SERVICE, address)
        command = run(sender, BIN / "trypact", "tx", "list")
        stored = [
            json.loads(run(receiver, BIN / "trypact", kind, "list", "-o", "json").stdout)
            for kind in ("tx", "participant")
        ]
    finally:
        coordinator.kill()

    errors = [*service.stdout.splitlines(), " ".join(command.stderr.split())]
    assert [message in each for each in errors] == [True] * 5, (errors, service.stderr)
    assert stored == [[], []]


@pytest.mark.soak
def test_old_coordinator_rejects_a_client_that_names_its_installation(
    release: Path, tmp_path: Path
) -> None:
    journal = f"sqlite:///{tmp_path}/journal.db"
    coordinator, address = start_coordinator(journal, "127.0.0.1:0", environment_of(release))
    program = (
        f"import trypact; c = trypact.SyncClient('{address}'); c.ping(); print(c.installation)"
    )
    try:
        own = run_tool([sys.executable, "-c", program], tmp_path, environment_of(release)).strip()
        with (
            trypact.SyncClient(address, installation=own, request_timeout=5) as client,
            pytest.raises(trypact.errors.OtherInstallation, match=f"{own}, not to only {own}"),
        ):
            client.decision("a")
    finally:
        coordinator.kill()


@pytest.mark.soak
@pytest.mark.timeout(TOOL_SECONDS_MAX)
@pytest.mark.parametrize(
    "language",
    [
        pytest.param("Go", marks=pytest.mark.go),
        pytest.param("Java", marks=pytest.mark.maven),
        pytest.param("TypeScript", marks=pytest.mark.node),
    ],
)
def test_old_coordinator_rejects_the_new_library(
    release: Path, tmp_path: Path, postgres_url: str, language: str
) -> None:
    listen = free_address()
    coordinator, _ = start_coordinator(
        "memory:", "127.0.0.1:0", environment_of(release), ("--http-listen", listen)
    )
    try:
        with run_system(tmp_path, postgres_url) as system:
            system.url = f"http://{listen}"
            response = system.start(language, "shop").run(script(pay()))
    finally:
        coordinator.kill()

    assert "query: is not supported" in response


@pytest.mark.soak
@pytest.mark.go
@pytest.mark.timeout(TOOL_SECONDS_MAX)
@pytest.mark.parametrize("routines", ["old", "new"])
def test_old_initiator_and_old_fixed_url_keep_their_meaning(
    release: Path, tmp_path: Path, postgres_url: str, routines: str
) -> None:
    example, listen, port = release / "examples/go", free_address(), free_port()
    (tmp_path / "main.go").write_text(GO_INITIATOR)
    go(example, "build", "-o", f"{tmp_path}/initiator", f"{tmp_path}/main.go")
    go(example, "build", "-o", f"{tmp_path}/limits")
    tree = release if routines == "old" else ROOT
    run_client(postgres_url, (tree / "sdk/go/sql/postgresql.sql").read_text())
    with ExitStack() as stack:
        coordinator, address = start_coordinator(
            "memory:", "127.0.0.1:0", {}, ("--http-listen", listen)
        )
        stack.callback(coordinator.kill)
        add = f"participant add limits --url http://127.0.0.1:{port}/trypact --action use:tcc"
        secret = run_tool([BIN / "trypact", *add.split(), "--server", address], tmp_path).strip()
        variables = {
            "DATABASE_URL": postgres_url,
            "PORT": str(port),
            "TRYPACT_SIGNING_SECRET": secret,
        }
        limits = ServerProcess([tmp_path / "limits"], variables)
        stack.callback(limits.kill)
        limits.wait_for("is listening")

        output = run_tool([tmp_path / "initiator"], tmp_path, {"TRYPACT_URL": f"http://{listen}"})

        endings = ("<nil>", "<nil>", "OVER_DAILY_LIMIT", "<nil>", "own error", "wallet")
        for line, ending in zip(output.splitlines(), endings, strict=True):
            assert ending in line, output
        wait_until(lambda: execute(postgres_url, "SELECT free, held FROM limits") == [(99_899, 0)])

"""A process of 0.5.0 and one of the working tree fail at their first contact, without an effect."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.repository import ROOT
from tests.support.servers.process import BIN, start_coordinator
from tests.support.waiting import SECONDS_MAX
from tests.system.upgrade.last_release import environment_of

pytestmark = [pytest.mark.processes, pytest.mark.soak]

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


@pytest.mark.parametrize(
    ("older", "message"),
    [("service", "upgrade that sender"), ("coordinator", "is older than 0.6")],
)
def test_clients_participant_and_command_are_rejected_with_the_remedy(
    release_0_5: Path, tmp_path: Path, older: str, message: str
) -> None:
    sender, receiver = (release_0_5, ROOT) if older == "service" else (ROOT, release_0_5)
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

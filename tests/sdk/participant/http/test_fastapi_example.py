"""The example of a participant inside FastAPI, with a real coordinator."""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import trypact

from tests.support.language_services import Service, run_tool
from tests.support.servers.process import BIN, free_port, start_coordinator
from tests.support.sessions import EXAMPLES

pytestmark = pytest.mark.processes

EXAMPLE = EXAMPLES / "fastapi_participant.py"
COMMAND = (sys.executable, EXAMPLE)


@pytest.fixture
def coordinator(tmp_path: Path, processes: None) -> Iterator[str]:
    process, address = start_coordinator(f"sqlite:///{tmp_path}/journal.db")
    yield address
    process.kill()


@pytest.mark.soak
def test_example_registers_as_its_docstring_shows_and_survives_a_kill(
    coordinator: str, tmp_path: Path
) -> None:
    port = free_port()
    url = f"http://127.0.0.1:{port}/trypact"
    (shown,) = re.findall(r"trypact (participant add .+)", EXAMPLE.read_text())
    add = [BIN / "trypact", *shown.replace(":8083", f":{port}").split()]
    secret = run_tool(add, tmp_path, {"TRYPACT_SERVER": coordinator}).strip()
    database = f"sqlite:///{tmp_path}/fees.db"

    with (
        Service(COMMAND, database, secret=secret, ready="running on", port=port) as service,
        trypact.SyncClient(coordinator) as client,
    ):
        with client.transaction("transfer", xid="t-1", timeout=200) as transaction:
            assert transaction.try_("fees.charge", {"cents": 500}) == {"cents": 10}
            assert service.get("/fees") == {"pending": 10, "earned": 0}
            service.kill()
            service.start()
        assert service.get("/fees") == {"pending": 0, "earned": 10}

        payloads = ("--payload", '{"cents": 500}', "--refused-payload", '{"cents": 0}')
        waivers = ("--waive", "probe", "--waive", "restart")
        conformance = [BIN / "trypact", "conformance", url, "fees.charge", *payloads, *waivers]
        run_tool(conformance, tmp_path, {"TRYPACT_SIGNING_SECRET": secret})
        assert service.get("/fees")["pending"] == 0

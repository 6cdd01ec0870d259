"""The commands of the page about transactions over HTTP print the fields that it shows."""

import json
import shlex
import subprocess

import pytest
import trypact

from tests.support.pages import sections
from tests.support.sandbox import Sandbox
from tests.support.waiting import wait_until
from tests.system.docs.quick_start import SET_UP

pytestmark = pytest.mark.processes


@pytest.mark.curl
def test_http_initiators_page_commands_print_shown_fields(sandbox: Sandbox) -> None:
    page = sections("docs/how-to/http-participants.md")
    headings = (
        "One-shot transactions",
        "Interactive transactions",
        "Retries after an unknown outcome",
    )
    runs = [block for heading in headings for block in page[heading]]
    command = (
        f"trypact dev --listen {sandbox.address} --http-listen 127.0.0.1:0 --console-listen off"
    )
    address = sandbox.terminal(command, "listening on").wait_for(r"HTTP +http://([^/]+)/v1")[1]
    sandbox.save(SET_UP)
    sandbox.start("python -c 'from stock import stock; stock.run()'")
    with trypact.SyncClient(sandbox.address) as client:
        wait_until(lambda: "stock.reserve" in client.actions())

    assert runs
    for command_block, shown in zip(runs[::2], runs[1::2], strict=True):
        line = command_block.text.replace("127.0.0.1:7080", address).replace("\\\n", "")
        for _ in range(2):
            words = ["curl", "--noproxy", "*", *shlex.split(line)[1:]]
            printed = json.loads(subprocess.run(words, capture_output=True, check=True).stdout)
            assert printed == printed | json.loads(shown.text)

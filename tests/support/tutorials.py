"""Runs the commands of a tutorial in one shell, and compares their output."""

import contextlib
import json
import os
import re
import signal
import subprocess
from pathlib import Path
from urllib.parse import urlsplit

from tests.support.pages import Block
from tests.support.repository import ROOT
from tests.support.servers.process import BIN, MINIMAL_ENVIRONMENT, free_address, free_port
from tests.support.servers.programs import require


def run_in_bash(script: str, variables: dict[str, str], folder: Path) -> str:
    """Return the output of a script that must succeed, and kill the processes that it leaves."""
    shell = subprocess.Popen(
        ["bash", "-ec", script],
        cwd=folder,
        env=MINIMAL_ENVIRONMENT | variables,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    try:
        output, _ = shell.communicate()
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
    assert shell.returncode == 0, [output, *(log.read_text() for log in folder.glob("*.log"))]
    return output


def check_commands(
    blocks: list[Block], mysql_url: str, postgres_url: str, folder: Path, **more: str
) -> None:
    ports = {shown: free_port() for shown in ("7080", "8081", "8082", "8083")}
    ports |= {"5432": urlsplit(postgres_url).port or 0, "3306": urlsplit(mysql_url).port or 0}
    commands = (block.text for block in blocks if block.language == "sh")
    script = "".join(f"echo; echo '== {n}'\n{text}" for n, text in enumerate(commands))
    script = re.sub(rf"\b({'|'.join(ports)})\b", lambda shown: str(ports[shown[0]]), script)
    password = urlsplit(mysql_url).password or ""
    script = script.replace("//root@", f"//root:{password}@")
    server = free_address()
    folders = [BIN, os.environ["PATH"]]
    if postgres_url:
        folders.insert(1, require("postgres")[0].parent)
    variables = {
        "EXAMPLES": str(ROOT / "examples"),
        "PATH": ":".join(map(str, folders)),
        "MYSQL_PWD": password,
        "TRYPACT_SERVER": server,
        "TRYPACT_LISTEN": server,
        "TRYPACT_HTTP_LISTEN": f"127.0.0.1:{ports['7080']}",
        "TRYPACT_URL": f"http://127.0.0.1:{ports['7080']}",
        "TRYPACT_CONSOLE_LISTEN": "off",
    }

    outputs = iter(re.split(r"== \d+\n", run_in_bash(script, variables | more, folder))[1:])

    for block in blocks:
        if block.language == "sh":
            output = next(outputs)
        elif block.language == "text":
            assert _words(output) == _words(block.text), output
        elif block.language == "json":
            assert json.loads(block.text).items() <= json.loads(output).items()


def _words(output: str) -> list[str]:
    """Return the words of an output, without the duration that pytest prints."""
    return re.sub(r"(?<= passed) in .*", "", output).split()

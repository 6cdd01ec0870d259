"""Follows the blocks of the quick start and of the tutorial in their order, as a reader does."""

import re
import signal
import subprocess

from tests.support.pages import Block, files
from tests.support.repository import ROOT
from tests.support.sandbox import Sandbox
from tests.support.servers.process import MINIMAL_ENVIRONMENT, ServerProcess, free_port
from tests.support.waiting import SECONDS_MAX, wait_until

# A participant can hold the lock of its database at any time, for example for a cleanup.
_PATIENT_SQLITE = "sqlite3() { command sqlite3 -cmd '.timeout 30000' \"$@\"; }\n"
# Starlette warns about the httpx of this repository; the tutorial installs httpx2.
_PYTEST_OPTIONS = "-W 'ignore:Using `httpx`'"
_QUERY = re.compile(r"rows$|sqlite3 |curl .*/dashboard")


class Reader:
    """Has two terminals: the first starts and kills the processes, and the second runs the rest."""

    def __init__(self, sandbox: Sandbox) -> None:
        self._sandbox = sandbox
        self._ports = {shown: str(free_port()) for shown in ("8081", "8082")}
        self._jobs: dict[str, ServerProcess] = {}
        self._shell_state = sandbox.folder / "shell-state"
        self._shell_state.write_text(_PATIENT_SQLITE)
        sandbox.environment |= {
            "TRYPACT_LISTEN": sandbox.address,
            "TRYPACT_HTTP_LISTEN": "off",
            "TRYPACT_CONSOLE_LISTEN": "off",
        }

    def follow(self, blocks: list[Block]) -> None:
        """Save each file, run each command except an installation, and compare each output."""
        blocks = [Block(each.language, self._adapted(each.text)) for each in blocks]
        for block, following in zip(blocks, [*blocks[1:], None], strict=True):
            if block.language == "python":
                assert files([block]), f"this block names no file: {block.text}"
                self._sandbox.save([block])
            elif block.language == "sh" and re.search(r"(?m)^kill | &$", block.text):
                for line in block.text.splitlines():
                    self._control(line)
            elif block.language == "sh":
                is_shown = following is not None and following.language == "text"
                self._check(block.text, following.text if following and is_shown else "")

    def _adapted(self, text: str) -> str:
        text = re.sub(r"(?m)^pip install .*\n", "", text).replace("~/trypact", str(ROOT))
        return re.sub(r"\b808[12]\b", lambda shown: self._ports[shown[0]], text)

    def _control(self, line: str) -> None:
        if line.startswith("kill "):
            for name in re.findall(r"%([^\s;]+)", line):
                self._end(name, signal.SIGKILL if " -9 " in line else signal.SIGTERM)
            return
        variables, command = re.findall(r"^(?:([A-Z_]+=\S+) )?(.*) &$", line)[0]
        self._sandbox.environment.update([variables.split("=")] if variables else [])
        self._jobs[line] = process = self._sandbox.start(command)
        if command.startswith("uvicorn"):
            process.wait_for("Uvicorn running")
        elif command.startswith("trypact"):
            process.wait_for("listening on")
        else:
            name = command.removeprefix("python ").removesuffix(".py")
            self._sandbox.run_until(f"trypact participant ping {name}", "SERVING")

    def _end(self, name: str, sent: signal.Signals) -> None:
        """End the job whose command begins with `name`, or contains it if it begins with "?"."""
        pattern = re.escape(name[1:]) if name.startswith("?") else f"^{re.escape(name)}"
        (line,) = (line for line in self._jobs if re.search(pattern, line))
        process = self._jobs.pop(line)
        process.signal(sent)
        process.wait()

    def _check(self, commands: str, shown: str) -> None:
        def prints_shown_output() -> bool:
            output = _words(self._run(commands))
            assert output == _words(shown)
            return True

        # Confirms, Cancels and polls can follow the response, so a query is repeated.
        if all(_QUERY.match(line) for line in commands.splitlines()):
            wait_until(prints_shown_output, period_s=0.2, ignoring=(AssertionError,))
        else:
            prints_shown_output()

    def _run(self, commands: str) -> str:
        """Run commands in a shell that has the functions and variables of the earlier commands."""
        names = " ".join(re.findall(r"(?m)^(\w+)=", commands))
        keep = f"declare -f; for name in {names}; do declare -p $name; done"
        script = f"source shell-state\n{commands}{{ {keep}; }} >>shell-state"
        variables = {"TRYPACT_SERVER": self._sandbox.address, "PYTEST_ADDOPTS": _PYTEST_OPTIONS}
        done = subprocess.run(
            ["bash", "-ec", script],
            cwd=self._sandbox.folder,
            env=MINIMAL_ENVIRONMENT | variables,
            capture_output=True,
            text=True,
            check=False,
            timeout=4 * SECONDS_MAX,
        )
        assert done.returncode == 0, f"{commands}{done.stdout}{done.stderr}"
        return done.stdout


def _words(output: str) -> list[str]:
    """Return the words of an output, without the duration that pytest prints.

    The state "confirming" counts as "confirmed", as the quick start says.
    """
    return re.sub(r"(?<= passed) in .*", "", output).replace('"confirming"', '"confirmed"').split()

"""Runs the commands of the examples with the addresses of the test's servers."""

import doctest
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from tests.support.servers.process import BIN, MINIMAL_ENVIRONMENT, OutputNotFound, ServerProcess
from tests.support.sessions import Step
from tests.support.waiting import SECONDS_MAX

# The addresses in the examples. The tests replace them with those of real servers.
PORT_SHOWN = "8000"
MONGODB_SHOWN = "mongodb://127.0.0.1:27017/shop"
REDIS_SHOWN = "redis://127.0.0.1:6379"
NATS_SHOWN = "nats://127.0.0.1:4222"
KAFKA_SHOWN = "127.0.0.1:9092"
RABBITMQ_SHOWN = "amqp://127.0.0.1:5672"
POSTGRES_SHOWN = "postgresql://postgres@127.0.0.1:5432/shop"
STARTED = r"[Rr]unning on http://\S+:(\d+)|is registered with the coordinator"
# Each commit runs one program of each kind, and `make soak` runs the others.
SAMPLE = {
    "fastapi_app.py",
    "fence_django.py",
    "interactive.py",
    "joining_http.py",
    "mixed.py",
    "outbox_messages.py",
    "pending.py",
    "sync.py",
    "tcc.py",
    "testing_a_participant.py",
}


def program_case(program: str) -> object:
    """Return a program as a parameter, with its tier and the servers that only it needs."""
    markers = [name for name in ("kafka", "mongodb") if name in program]
    if program not in SAMPLE:
        markers.append("soak")
    return pytest.param(program, marks=[getattr(pytest.mark, name) for name in markers])


class CommandFailed(Exception):
    """A command has ended with an error, or has not started in the background."""

    def __init__(self, message: str, stdout: str = "") -> None:
        super().__init__(message)
        self.stdout = stdout


class Terminal:
    """Runs the commands of a session; commands that end in `&` run in the background."""

    def __init__(self, folder: Path, coordinator: str, servers: Mapping[str, str]) -> None:
        self._folder = folder
        self._servers = servers
        self._environment = {"TRYPACT_SERVER": coordinator}
        self._port = PORT_SHOWN
        self._background: list[ServerProcess] = []

    def check(self, steps: list[Step]) -> None:
        """Run commands, and compare the output of each. Raises CommandFailed."""
        for step in steps:
            printed = self.run(step)
            # A web server's answer need not end its line.
            got = printed.rstrip("\n") + "\n" if printed else ""
            matches = doctest.OutputChecker().check_output(step.output, got, doctest.ELLIPSIS)
            assert matches, f"{step}\nexpected:\n{step.output}printed:\n{printed}"

    def run(self, step: Step) -> str:
        """Run one command, which must succeed; return its stdout."""
        if step.in_background:
            self._start(step.words)
            return ""
        done = subprocess.run(
            self._local(word.replace(f":{PORT_SHOWN}", f":{self._port}") for word in step.words),
            cwd=self._folder,
            env={**MINIMAL_ENVIRONMENT, **self._environment},
            capture_output=True,
            text=True,
            check=False,
            timeout=SECONDS_MAX,
        )
        output = "".join(process.output for process in self._background)
        if done.returncode != 0:
            raise CommandFailed(f"{step}: {done.stdout}{done.stderr}{output}", done.stdout)
        return done.stdout

    def _start(self, words: tuple[str, ...]) -> None:
        free = ["0" if word == PORT_SHOWN else word for word in words]
        process = ServerProcess(self._local(free), self._environment, self._folder)
        self._background.append(process)
        try:
            self._port = process.wait_for(STARTED)[1] or self._port
        except OutputNotFound as error:
            raise CommandFailed(str(error)) from None

    def _local(self, words: Iterator[str] | list[str]) -> list[str]:
        program, *rest = (self._servers.get(word, word) for word in words)
        return [str(BIN / program) if (BIN / program).exists() else program, *rest]

    def stop(self) -> str:
        """Stop the background commands; return their output."""
        for process in self._background:
            process.stop()
        output = "".join(process.output for process in self._background)
        self._background.clear()
        return output

    def close(self) -> None:
        """Stop the background commands, and check that none has failed."""
        output = self.stop()
        assert "Traceback" not in output, output

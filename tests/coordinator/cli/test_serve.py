"""`trypact serve`, `dev` and `journal`, run as processes on files."""

import asyncio
import contextlib
import ctypes
import errno
import itertools
import json
import os
import re
import select
import signal
import socket
import sqlite3
from pathlib import Path

import grpc
import httpx
import pytest
import trypact
from grpc_health.v1 import health_pb2, health_pb2_grpc
from trypact._enums import Decision
from trypact.v1 import initiator_pb2, initiator_pb2_grpc, registry_pb2, registry_pb2_grpc
from trypact_coordinator.server import supervisor

from tests.support.cli import RunningCoordinator, run, run_process, serving, start
from tests.support.harness import TCC, branch
from tests.support.scripted_participant import ScriptedParticipant, hangs
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.processes


@pytest.mark.one_case
@pytest.mark.parametrize("command", ["serve --workers 2", "serve", "journal migrate"])
async def test_command_creates_no_journal_that_is_not_named(command, tmp_path):
    variables = {"TRYPACT_JOURNAL_URL": "postgresql://ada:secret@db/journal", "TRYPACT_JOURNAL": ""}

    ended = await run_process(*command.split(), cwd=tmp_path, variables=variables)

    assert "set --journal or TRYPACT_JOURNAL to its URL" in ended.error
    assert "does not read TRYPACT_JOURNAL_URL" in ended.error
    assert "secret" not in ended.err
    assert list(tmp_path.iterdir()) == []


async def test_serve_opens_an_existing_default_journal_and_names_it(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    await run("journal", "migrate", "--journal", "sqlite:///trypact.db")

    async with serving(None) as coordinator:
        assert f'"journal": "{tmp_path.resolve()}/trypact.db"' in coordinator.output


async def test_serve_stops_on_sigterm_and_keeps_transactions(tmp_path: Path) -> None:
    async with serving(tmp_path / "journal.db") as coordinator:
        async with grpc.aio.insecure_channel(coordinator.address) as channel:
            health = health_pb2_grpc.HealthStub(channel)
            request = health_pb2.HealthCheckRequest(service="trypact.v1.TransactionService")
            assert (await health.Check(request)).status == 1
            transactions = initiator_pb2_grpc.TransactionServiceStub(channel)
            begin = initiator_pb2.Begin(xid="kept", name="n", timeout_ms=600_000)
            await transactions.Begin(initiator_pb2.BeginRequest(begin=begin))

        ended = await coordinator.stop()

    assert (ended.code, ended.out) == (0, "")
    for line in ended.err.splitlines():
        if not line.startswith("listening on "):
            assert json.loads(line)["level"] == "info"

    async with serving(tmp_path / "journal.db", "--shutdown-grace", "1ms") as again:
        shown = await run("tx", "show", "kept", "-o", "json", server=again.address)
        assert json.loads(shown.out)["summary"]["state"] == "TRYING"
        await again.stop()


async def test_second_signal_ends_the_process_immediately(tmp_path: Path) -> None:
    arguments = ("--shutdown-grace", "1h", "--call-timeout", "5m")
    async with (
        ScriptedParticipant() as participant,
        serving(tmp_path / "journal.db", *arguments) as coordinator,
        grpc.aio.insecure_channel(coordinator.address) as channel,
    ):
        registration = registry_pb2.RegisterRequest(
            participant="inventory",
            instance="inventory-1",
            endpoint=participant.endpoint,
            actions=[registry_pb2.Action(verb="reserve", kinds=[TCC])],
        )
        await registry_pb2_grpc.RegistryServiceStub(channel).Register(registration)
        watching = health_pb2_grpc.HealthStub(channel).Watch(health_pb2.HealthCheckRequest())
        assert (await watching.read()).status == 1
        # A call in flight keeps the coordinator from stopping immediately.
        participant.on("b", "Try", hangs())
        begin = initiator_pb2.Begin(xid="undecided", name="n", timeout_ms=600_000)
        waiting = initiator_pb2_grpc.TransactionServiceStub(channel).Execute(
            initiator_pb2.ExecuteRequest(begin=begin, branches=[branch()])
        )
        await participant.called("b", "Try")

        coordinator.process.send_signal(signal.SIGINT)
        assert (await watching.read()).status == 2
        logged = json.loads(await wait_for_log(coordinator, '"stopping"'))
        assert logged["transactions"] == 1
        assert logged["waits"] == "up to 1 hour; a second signal ends it"
        coordinator.process.send_signal(signal.SIGINT)

        assert await coordinator.process.wait() == -signal.SIGINT
        with pytest.raises(grpc.aio.AioRpcError):
            await waiting


async def test_coordinator_stops_when_another_one_owns_the_journal(tmp_path: Path) -> None:
    journal = tmp_path / "journal.db"
    async with serving(journal) as coordinator:
        with contextlib.closing(sqlite3.connect(journal, isolation_level=None)) as database:
            # A newer coordinator raises the epoch first.
            database.execute("UPDATE term SET epoch = epoch + 1")
        async with grpc.aio.insecure_channel(coordinator.address) as channel:
            transactions = initiator_pb2_grpc.TransactionServiceStub(channel)
            begin = initiator_pb2.Begin(xid="x", name="n")
            with pytest.raises(grpc.aio.AioRpcError) as raised:
                await transactions.Begin(initiator_pb2.BeginRequest(begin=begin))
            # The status depends on whether the writer or the sweeper detects it first.
            assert raised.value.code().name in ("UNAVAILABLE", "CANCELLED")

        _, err = await coordinator.process.communicate()

    assert coordinator.process.returncode == 1
    assert b"error: the coordinator stopped" in err
    assert b"Traceback" not in err


@pytest.mark.soak
async def test_serve_reports_invalid_addresses_journals_and_settings(tmp_path: Path) -> None:
    read_only = tmp_path / "folder.db"
    read_only.mkdir()
    free = ("serve", "--listen", "127.0.0.1:0", "--journal")
    http_listen = ("--http-listen", "127.0.0.1:0")
    async with serving(tmp_path / "journal.db", *http_listen) as first:
        http = re.search(r"metrics at http://(\S+)/metrics", first.output)
        assert http
        assert f"transactions over HTTP at http://{http[1]}\n" in first.output
        (
            taken,
            http_taken,
            locked,
            exposed,
            http_exposed,
            console_exposed,
            no_port,
            no_journal,
            no_folder,
            folder,
            bad,
        ) = await asyncio.gather(
            run_process("serve", "--listen", first.address, "--journal", "memory:"),
            run_process(*free, "memory:", "--http-listen", http[1]),
            run_process(*free, f"sqlite:///{tmp_path}/journal.db", *http_listen),
            run_process("serve", "--listen", "0.0.0.0:0", "--journal", "memory:"),
            run_process(*free, "memory:", "--http-listen", "0.0.0.0:0"),
            run_process(*free, "memory:", "--insecure", "--console-listen", "0.0.0.0:0"),
            run_process("serve", "--listen", "localhost", "--journal", "memory:"),
            run_process(*free, "oracle://x"),
            run_process(*free, f"sqlite:///{tmp_path}/none/journal.db"),
            run_process(*free, f"sqlite:///{read_only}"),
            run_process("serve", "--call-timeout", "soon"),
        )

    assert "another process uses this address" in taken.error
    assert "is used by another coordinator" in locked.error
    assert f"http-listen: cannot listen on {http[1]}: another process" in http_taken.error
    assert exposed.code == 3
    assert "--insecure" in exposed.error
    assert http_exposed.code == 3
    assert "http-listen: 0.0.0.0:0 is reachable from other machines" in http_exposed.error
    assert "--http-listen" in http_exposed.error
    assert console_exposed.code == 3
    assert "The console listens on loopback addresses only." in console_exposed.error
    assert "'localhost' is not a valid address" in no_port.error
    assert no_journal.code == 2
    assert "is not a journal URL" in no_journal.error
    assert "there is no folder" in no_folder.error
    assert folder.code == 1
    assert bad.code == 2
    assert "call-timeout (--call-timeout) is invalid: 'soon' is not a duration" in bad.error
    codes = {result.code for result in (taken, http_taken, locked, no_port, no_folder)}
    assert codes == {1}


async def test_insecure_flag_allows_non_loopback_address(tmp_path: Path) -> None:
    process = await start(
        "serve", "--listen", "0.0.0.0:0", "--insecure", "--journal", "memory:", cwd=tmp_path
    )
    assert process.stderr is not None
    while not (line := await process.stderr.readline()).startswith(b"listening on 0.0.0.0:"):
        assert line
    process.terminate()
    await process.communicate()
    assert process.returncode == 0


async def test_dev_prints_its_addresses_and_journal(tmp_path: Path) -> None:
    http = ("--http-listen", "127.0.0.1:0")
    console = ("--console-listen", "127.0.0.1:0")
    async with serving(tmp_path / "dev.db", *http, *console, command="dev") as coordinator:
        assert f"coordinator   {coordinator.address}" in coordinator.output
        assert f"sqlite:///{tmp_path}/dev.db" in coordinator.output
        assert re.search(r"HTTP          http://127.0.0.1:\d+/v1/transactions", coordinator.output)
        assert re.search(r"metrics       http://127.0.0.1:\d+/metrics", coordinator.output)
        address = re.search(r"console       (http://127.0.0.1:\d+)", coordinator.output)
        assert address
        async with httpx.AsyncClient(timeout=SECONDS_MAX) as client:
            assert "No transaction is stuck" in (await client.get(address[1])).text
        await coordinator.stop()


@pytest.mark.soak
@pytest.mark.linux
async def test_console_restarts_and_ends_with_the_coordinator(tmp_path: Path) -> None:
    console = ("--console-listen", "127.0.0.1:0")
    async with serving(tmp_path / "journal.db", *console) as coordinator:
        address = re.search(r"console at (http://\S+)", coordinator.output)
        assert address
        assert await health_of(address[1]) == "serving\n"
        first = child_of(coordinator.process.pid)
        os.kill(first, signal.SIGKILL)
        await end_of(first)
        # The coordinator keeps the port open, so the request waits for the next process.
        assert await health_of(address[1]) == "serving\n"
        second = child_of(coordinator.process.pid)

        coordinator.process.kill()
        await end_of(second)


@pytest.mark.soak
@pytest.mark.linux
async def test_frozen_console_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    before = children_of(os.getpid())
    console = supervisor.ConsoleProcess("127.0.0.1:0")
    console.start("127.0.0.1:1")
    try:
        assert await health_of(console.url) == "serving\n"
        monkeypatch.setattr(supervisor, "_SIGN_OF_LIFE_INTERVAL_S", 0.1)
        (frozen,) = children_of(os.getpid()) - before
        os.kill(frozen, signal.SIGSTOP)
        await end_of(frozen)
        monkeypatch.undo()
        assert await health_of(console.url) == "serving\n"
    finally:
        await console.stop()


@pytest.mark.linux
@pytest.mark.soak
async def test_frozen_worker_is_replaced(tmp_path: Path, postgres_url: str) -> None:
    arguments = ("--journal", postgres_url, "--workers", "2")
    async with serving(tmp_path / "unused", *arguments) as parent:
        frozen, healthy = children_of(parent.process.pid)
        os.kill(frozen, signal.SIGSTOP)
        await end_of(frozen)
        await wait_for_log(parent, "coordinator started")
        children = children_of(parent.process.pid)
        assert (len(children), healthy in children) == (2, True)
        await parent.stop()


@pytest.mark.soak
@pytest.mark.parametrize("workers", ["1", "2"])
async def test_serve_notifies_the_watchdog_of_systemd(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, postgres_url: str, workers: str
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NOTIFY_SOCKET", "notify")
    monkeypatch.setenv("WATCHDOG_USEC", "20000000")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind("notify")
        systemd.setblocking(False)
        arguments = ("--journal", postgres_url, "--workers", workers)
        async with asyncio.timeout(120), serving(tmp_path / "unused", *arguments) as coordinator:
            assert await asyncio.get_running_loop().sock_recv(systemd, 99) == b"WATCHDOG=1"
            await coordinator.stop()


async def health_of(console: str) -> str:
    async with httpx.AsyncClient(timeout=60) as client:
        return (await client.get(f"{console}/healthz")).text


def children_of(pid: int) -> set[int]:
    return {int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()}


def command_line_of(pid: int) -> str:
    return Path(f"/proc/{pid}/cmdline").read_text()


def child_of(pid: int) -> int:
    """Return the only child process of a process."""
    (child,) = children_of(pid)
    return child


async def end_of(pid: int) -> None:
    """Return when a process has ended."""
    # Some builds of Python lack `os.pidfd_open`. The system call has this number on all machines.
    process = ctypes.CDLL(None, use_errno=True).syscall(434, pid, 0)
    if process < 0:
        assert ctypes.get_errno() == errno.ESRCH
        return
    await asyncio.to_thread(select.select, [process], [], [])
    os.close(process)


async def test_journal_migrate_verify_and_prune(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/journal.db"

    migrated = await run("journal", "migrate", "--journal", url)
    again = await run("journal", "migrate", "--journal", url)
    verified = await run("journal", "verify", "--journal", url, "-o", "json")
    pruned = await run("journal", "prune", "--journal", url, "--older-than", "30d")
    absent = await run("journal", "verify", "--journal", f"sqlite:///{tmp_path}/absent.db")

    assert (migrated.code, again.code, verified.code, pruned.code) == (0, 0, 0, 0)
    assert migrated.err == f"A new, empty journal was created at {url}.\n"
    assert "already" in again.err
    assert json.loads(verified.out)["problems"] == []
    assert pruned.err == "0 transactions deleted.\n"
    assert absent.code == 1
    assert "there is no journal" in absent.error


async def test_serve_leaves_a_non_journal_file_unchanged(tmp_path: Path) -> None:
    other = tmp_path / "letter.txt"
    other.write_text("Dear Ann, " * 1_000)

    result = await run_process(
        "serve", "--listen", "127.0.0.1:0", "--journal", f"sqlite:///{other}"
    )

    assert result.code == 1
    assert result.error
    assert other.read_text() == "Dear Ann, " * 1_000


async def test_journal_commands_reject_non_journal_databases(tmp_path: Path) -> None:
    other = tmp_path / "other.db"
    with contextlib.closing(sqlite3.connect(other)) as database:
        database.execute("CREATE TABLE letters (text TEXT)")

    result, bare, memory = await asyncio.gather(
        run("journal", "migrate", "--journal", f"sqlite:///{other}"),
        run("journal", "verify", "--journal", str(other)),
        run("journal", "prune", "--journal", "memory:", "--older-than", "1d"),
    )

    assert "contains tables, but no journal" in result.error
    assert "migrate" not in result.error.partition("cause: ")[2]
    assert "Set --journal to another file or database" in result.error
    assert os.listdir(tmp_path) == ["other.db"]
    assert (bare.code, memory.code) == (2, 2)
    assert "; use sqlite:///file.db" in bare.error
    assert "; use sqlite:///file.db" in memory.error


async def test_dev_reads_config_file_and_help_has_its_defaults(tmp_path: Path) -> None:
    config = tmp_path / "coordinator.toml"
    config.write_text("call-timeout = 'soon'\n")

    dev_help, invalid, serve, verified = await asyncio.gather(
        run("dev", "--help"),
        run_process("dev", "--config", str(config)),
        run("serve", "--help"),
        run_process("journal", "verify", cwd=tmp_path),
    )

    assert "sqlite:///trypact-dev.db]" in "".join(dev_help.out.split())
    assert "sqlite:///trypact.db" not in dev_help.out
    assert "[TRYPACT_JOURNAL]" in serve.out
    assert f"call-timeout ({config})" in invalid.error
    assert "journal is not set" in verified.error
    assert "`trypact dev` uses sqlite:///trypact-dev.db" in verified.error


@pytest.mark.soak
@pytest.mark.linux
async def test_requests_succeed_while_workers_restart_one_after_another(
    tmp_path: Path, postgres_url: str
) -> None:
    arguments = ("--journal", postgres_url, "--workers", "2")
    async with serving(tmp_path / "unused", *arguments) as parent:
        before = children_of(parent.process.pid)
        # All users can read a command line, and the URL may have a password.
        assert all(postgres_url not in command_line_of(pid) for pid in before)
        restarted = asyncio.create_task(wait_for_log(parent, "workers restarted"))
        parent.process.send_signal(signal.SIGHUP)
        async with trypact.Client(parent.address, request_timeout=SECONDS_MAX) as client:
            for number in itertools.count():
                cancelled = await client.decision(f"x{number}", cancel_if_unknown=True)
                assert cancelled.decision is Decision.CANCEL
                assert (await client.get(f"x{number // 2}")).cancelled
                if restarted.done():
                    break
        after = children_of(parent.process.pid)
        assert len(before) == len(after) == 2
        assert not before & after

        parent.process.kill()
        for pid in after:
            await end_of(pid)


async def wait_for_log(coordinator: RunningCoordinator, event: str) -> bytes:
    assert coordinator.process.stderr is not None
    async for line in coordinator.process.stderr:
        if event.encode() in line:
            return line
    raise AssertionError(f"the coordinator ended without logging {event}")


@pytest.mark.soak
async def test_invalid_settings_of_workers_are_reported_once(tmp_path: Path) -> None:
    unreachable = ("--journal", "postgresql://127.0.0.1:1/none")
    result, sqlite = await asyncio.gather(
        run_process("serve", "--workers", "3", "--listen", "127.0.0.1:0", *unreachable),
        run_process("serve", "--workers", "3", "--journal", f"sqlite:///{tmp_path}/journal.db"),
    )

    assert result.code == 1
    assert result.err.count("error: the coordinator cannot start") == 1
    assert "workers above 1 requires a PostgreSQL or MySQL journal" in sqlite.error

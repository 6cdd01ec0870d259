"""`trypact audit`, against a coordinator process on the same host."""

import csv
import io
import json
import re
import sqlite3
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from trypact.v1 import initiator_pb2, initiator_pb2_grpc

from tests.support.cli import run, serving

pytestmark = pytest.mark.processes


async def begin(server: str, xid: str) -> None:
    async with grpc.aio.insecure_channel(server) as channel:
        stub: Any = initiator_pb2_grpc.TransactionServiceStub(channel)
        begin = initiator_pb2.Begin(xid=xid, name="order", timeout_ms=60_000)
        await stub.Begin(initiator_pb2.BeginRequest(begin=begin))


async def test_audit_lists_commands_by_actor_command_xid_and_day(tmp_path: Path) -> None:
    async with serving(tmp_path / "journal.db") as coordinator:
        server = coordinator.address
        await begin(server, "order-17")
        for command, actor, reason in (
            ("pause", "ada", "stocktaking"),
            ("resume", "bob", "=1+1"),
            ("cancel", "ada", "customer called"),
        ):
            arguments = ("order-17", "--actor", actor, "--reason", reason)
            assert (await run("tx", command, *arguments, server=server)).code == 0

        listed = await run("audit", "list", server=server)
        assert [line.split()[2:6] for line in listed.out.splitlines()[1:]] == [
            ["ada", "cancel", "order-17", "done"],
            ["bob", "resume", "order-17", "done"],
            ["ada", "pause", "order-17", "done"],
        ]
        rows = json.loads((await run("audit", "list", "-o", "json", server=server)).out)
        today = rows[0]["at"].partition("T")[0]
        for option, value, expected in (
            ("--actor", "ada", ["cancel", "pause"]),
            ("--command", "resume", ["resume"]),
            ("--xid", "order-1", []),
            ("--xid", "order-17", ["cancel", "resume", "pause"]),
            ("--day", today, [row["command"] for row in rows if row["at"].startswith(today)]),
            ("--day", "2020-02-29", []),
        ):
            found = await run("audit", "list", option, value, "-o", "json", server=server)
            assert [row["command"] for row in json.loads(found.out)] == expected, option
        table = await run("audit", "list", "--limit", "1", server=server)
        assert table.err == "Not listed: 2 more. Use --limit 3 to list them.\n"

        written = await run("audit", "list", "-o", "csv", server=server)
        rows = list(csv.DictReader(io.StringIO(written.out)))
        assert [row["client"] for row in rows] == ["api"] * 3
        # A spreadsheet does not evaluate it.
        assert rows[1]["reason"] == "'=1+1"


@pytest.mark.soak
async def test_audit_verification_names_a_changed_row_and_a_cut_end(tmp_path: Path) -> None:
    path = tmp_path / "journal.db"
    async with serving(path) as coordinator:
        server = coordinator.address
        assert (await run("audit", "verify", server=server)).out == "The audit log is empty.\n"
        for name in ("a", "b", "c"):
            await run("token", "create", name, "--scope", "viewer", server=server)
        verified = await run("audit", "verify", server=server)
        found = re.fullmatch(
            r"3 rows verified, up to row 1\.3\n(1\.3\.\d+\.\w{64})\n", verified.out
        )
        assert found, verified
        ended = await coordinator.stop()
    head = found[1]
    # The hash is in the log too.
    assert any(f'"hash": "{head}"' in line for line in ended.err.splitlines())

    with sqlite3.connect(path) as file:
        with pytest.raises(sqlite3.IntegrityError, match="cannot be changed"):
            file.execute("UPDATE audit SET target = 'd' WHERE number = 2")
        file.execute("DROP TRIGGER audit_rejects_update")
        file.execute("DROP TRIGGER audit_rejects_delete")
        file.execute("DELETE FROM audit WHERE number = 3")
    async with serving(path) as coordinator:
        assert (await run("audit", "verify", server=coordinator.address)).code == 0
        cut = await run("audit", "verify", "--head", head, server=coordinator.address)
        assert cut.code == 1
        assert "row 1.3 is missing" in cut.error
        invalid = await run("audit", "verify", "--head", head[-64:], server=coordinator.address)
        assert "has an invalid hash" in invalid.error
        await coordinator.stop()
    with sqlite3.connect(path) as file:
        file.execute("UPDATE audit SET target = 'd' WHERE number = 2")
    async with serving(path) as coordinator:
        changed = await run("audit", "verify", server=coordinator.address)
        assert changed.code == 1
        assert "row 1.2 was changed" in changed.error

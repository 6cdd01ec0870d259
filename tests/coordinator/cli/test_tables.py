"""The tables of all commands in a terminal of 80 columns."""

import re
import uuid
from pathlib import Path

import pytest
from rich.cells import cell_len
from trypact._shared.command_line.tables import print_table
from trypact.fence import sqlite_engine
from trypact.inbox import Inbox
from trypact.outbox import Message, Outbox

from tests.support.cli import run
from tests.support.harness import branch, run_harness
from tests.support.scripted_participant import refuses

ERROR = "the reservation of this order does not exist any more in the warehouse of Hangzhou"


def database_with_messages(path: Path, message_id: str) -> str:
    message = Message("order.payment_received", id=message_id, key="order-2612290001016001")
    outbox, inbox, engine = Outbox(), Inbox("shipping"), sqlite_engine(path)
    with engine.begin() as connection:
        outbox.create_tables(connection)
        outbox.add(connection, message)
        inbox.create_tables(connection)
        inbox.fail(connection, message, ERROR)
    engine.dispose()
    return f"sqlite:///{path}"


@pytest.mark.parametrize("xid", ["order-2612290001016001", f"order.refund-{uuid.UUID(int=17)}"])
async def test_tables_fit_80_columns_and_keep_ids_whole(xid: str, tmp_path: Path) -> None:
    database = database_with_messages(tmp_path / "shop.db", xid)
    async with run_harness() as harness:
        server = harness.server.address
        harness.participant.on("reservation", "Confirm", refuses(ERROR))
        await harness.execute(
            branch("reservation"), xid=xid, name="order.submit", labels={"order": xid}, wait_until=2
        )
        await harness.coordinator._driver.wait(xid, lambda tx: bool(tx.stuck))
        created = await run("token", "create", "operations-team", "--scope", "admin", server=server)
        token = created.out.strip()
        # Each command, and a word that its table must contain.
        with_formats = {
            "tx list": xid,
            "tx stuck": xid,
            "tx causes": "inventory.reserve",
            f"tx show {xid} --payloads": "inventory.reserve",
            f"tx pause {xid} --reason INC-2041": xid,
            "participant list": "inventory",
            "participant ping inventory": "ENDPOINT",
            "cluster": "ready",
            "token list": "operations-team",
            "audit list": xid,
        }
        commands = {
            **with_formats,
            **{f"{command} -o wide": word for command, word in with_formats.items()},
            f"tx bulk skip-branch {xid} --reason INC-2041 --yes": "EFFECT",
            f"tx watch {xid}": "Hangzhou",
            "shop call": "inventory.AddStock",
            "explain": "PARTICIPANT_UNAVAILABLE",
            f"outbox list --database {database}": xid,
            f"inbox list --database {database} --group shipping": xid,
        }
        for command, word in commands.items():
            result = await run(*command.split(), server=server, token=token, columns="80")

            assert word in result.out.split(), (command, result.out, result.err)
            # The commands in an explanation and the audit log's hashes must stay copyable too.
            lines = re.sub(r"`.*`|[0-9a-f]{64}", "", result.out).splitlines()
            assert [line for line in lines if len(line) > 80] == [], command


@pytest.mark.parametrize("width", [40, 60, 80, 120])
def test_table_keeps_every_word_at_any_width(
    width: int, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", str(width))
    row = ["order-2612290001016001", "[red] 西湖龙井茶 青瓷茶杯", "9.00", ERROR]

    print_table(["XID", "GOODS", "PRICE", "ERROR"], [row, ["a\nb", "\x1b[2J", "", "-"]])

    out = capsys.readouterr().out
    assert max(map(cell_len, out.splitlines())) <= width
    assert set(" ".join(row).split()) <= set(out.split())
    assert "\na b" in out
    assert "\x1b" not in out

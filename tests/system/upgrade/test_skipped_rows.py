"""A participant of 0.4 takes a skip for a read, and runs no handler for a skipped row."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from trypact._call import IncomingCall
from trypact._enums import Kind, Operation
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact.v1.participant_pb2 import InspectRequest

from tests.support.calls import run_call
from tests.support.waiting import SECONDS_MAX
from tests.system.upgrade.last_release import environment_of

pytestmark = pytest.mark.processes

# Receives a skip of "open" in both formats, and then the Cancels of "skipped" and "open".
INSTANCE = """
import asyncio, json, sys
from trypact import Kind, Operation, Participant
from trypact.call import IncomingCall
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact.participant.calls.inspection import FenceInspector, row_of
from trypact.participant.http import json_calls
from trypact.v1.participant_pb2 import InspectRequest

bank = Participant("bank", fence=SqlAlchemyFence(sqlite_engine("bank.db")))

@bank.tcc("hold")
class Hold:
    def try_(self, call, connection): print("try", call.xid)
    def confirm(self, call, connection): print("confirm", call.xid)
    def cancel(self, call, connection): print("cancel", call.xid)

body = json.dumps({
    "operation": "inspect", "participant": "bank", "branches": [{"xid": "open", "branch_id": "b"}],
    "skip": {"action": "bank.hold", "kind": "tcc", "operation": "cancel"},
})
over_http = json_calls._inspection(json_calls._members(body)).request
for request in (InspectRequest.FromString(bytes.fromhex(sys.argv[1])), over_http):
    (row,) = asyncio.run(FenceInspector(bank.runner).answer(request)).rows
    print(row_of(row).status)
for xid in ("skipped", "open"):
    bank.runner.run([IncomingCall(xid, "b", "bank.hold", Kind.TCC, Operation.CANCEL)])
"""


def test_last_release_only_reads_for_a_skip_and_respects_a_skipped_row(
    release: Path, tmp_path: Path
) -> None:
    engine = sqlite_engine(tmp_path / "bank.db")
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    for xid in ("open", "skipped"):
        run_call(
            fence, IncomingCall(xid, "b", "bank.hold", Kind.TCC, Operation.TRY), lambda *_: b""
        )
    fence.skip(IncomingCall("skipped", "b", "bank.hold", Kind.TCC, Operation.CANCEL))
    engine.dispose()
    skip = InspectRequest.Skip(
        action="bank.hold", kind=Kind.TCC.wire, operation=Operation.CANCEL.wire
    )
    request = InspectRequest(participant="bank", skip=skip)
    request.branches.add(xid="open", branch_id="b")

    output = subprocess.check_output(
        [sys.executable, "-c", INSTANCE, request.SerializeToString().hex()],
        cwd=tmp_path,
        env=os.environ | environment_of(release),
        text=True,
        timeout=SECONDS_MAX,
    )

    assert output.splitlines() == ["TRIED", "TRIED", "cancel open"]

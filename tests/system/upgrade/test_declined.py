"""A service that is upgraded before its coordinator warns when it declines a Try.

A coordinator of 0.3 does not state that it cancels a declined Try.
"""

from pathlib import Path
from types import SimpleNamespace

import pytest
import trypact
from trypact.fence import SqlAlchemyFence, sqlite_engine

from tests.support.repository import ROOT
from tests.support.servers.process import start_coordinator
from tests.support.waiting import until
from tests.system.upgrade.last_release import environment_of

pytestmark = pytest.mark.processes


@pytest.mark.parametrize("is_old", [True, False])
async def test_completer_warns_unless_the_coordinator_promises_the_cancel(
    release_0_3: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture, is_old: bool
) -> None:
    tried: list[str] = []

    def review(call: trypact.Call[None], connection: object) -> object:
        tried.append(call.xid)
        return trypact.PENDING

    fence = SqlAlchemyFence(sqlite_engine(tmp_path / "bank.db"))
    fence.create_tables()
    bank = trypact.Participant("bank", fence=fence)
    bank.saga("review")(SimpleNamespace(try_=review, cancel=lambda call, connection: None))
    variables = environment_of(release_0_3 if is_old else ROOT)
    coordinator, address = start_coordinator("memory:", environment=variables)
    try:
        async with bank.serve(coordinator=address) as server, trypact.Client(address) as client:
            await server.wait_registered()
            await client.execute("loan", [trypact.saga("bank.review")], xid="x", wait_until="begun")
            await until(lambda: tried)
            await bank.completer(client).refuse("x", "review", "try", "declined")
    finally:
        coordinator.kill()

    assert ("branch review of transaction x may keep its reservation" in caplog.text) is is_old

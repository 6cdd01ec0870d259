"""A participant is killed (SIGKILL) in the middle of a batch, and right after its commit."""

import asyncio
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest
import sqlalchemy as sa
import trypact

from tests.support.marks import soak_except
from tests.support.repository import ROOT
from tests.support.servers.process import ServerProcess
from tests.support.waiting import SECONDS_MAX
from tests.system.crash.batch_participant import TABLES, TOTAL
from tests.system.crash.coordinators import Coordinators

pytestmark = pytest.mark.processes

KILLED = -9
BRANCHES = 8
DRIVERS = {"postgres": "postgresql+psycopg", "mariadb": "mysql+pymysql"}


def start_participant(*arguments: str) -> ServerProcess:
    command = [sys.executable, "-m", "tests.system.crash.batch_participant", *arguments]
    process = ServerProcess(command, folder=ROOT)
    process.wait_for("is registered with the coordinator")
    return process


async def take(client: trypact.Client, xid: str, *, is_refused: bool) -> None:
    """Run a transaction whose branches are called together, until it is settled."""
    branches = [trypact.tcc("account.take", 1, id=f"b{n}") for n in range(BRANCHES)]
    if is_refused:
        after = [f"b{n}" for n in range(BRANCHES)]
        branches.append(trypact.tcc("account.take", TOTAL + 1, after=after))
    with suppress(trypact.TransactionCancelled):
        timeout = 10 * SECONDS_MAX
        await client.execute("crash", branches, xid=xid, timeout=timeout, wait_until="settled")


@pytest.mark.parametrize("journal", ["sqlite"], indirect=True)
@pytest.mark.parametrize(
    "crash_at",
    soak_except(["try", "after try", "confirm", "after confirm", "cancel", "after cancel"], "try"),
)
@pytest.mark.parametrize("server", DRIVERS)
async def test_each_call_of_a_batch_takes_effect_once_after_a_participant_crash(
    server: str,
    crash_at: str,
    coordinators: Coordinators,
    request: pytest.FixtureRequest,
    tmp_path: Path,
) -> None:
    url = sa.make_url(request.getfixturevalue(f"{server}_url")).set(drivername=DRIVERS[server])
    engine = sa.create_engine(url, poolclass=sa.NullPool)
    with engine.begin() as connection:
        for statement in TABLES:
            connection.exec_driver_sql(statement)
    await coordinators.start()
    arguments = url.render_as_string(False), coordinators.address, f"unix:{tmp_path}/account.sock"
    crashing = await asyncio.to_thread(start_participant, *arguments, crash_at)
    request.addfinalizer(crashing.kill)
    is_refused = "cancel" in crash_at
    xids: list[str] = []

    async def take_until_crash(client: trypact.Client) -> None:
        # The participant decides which calls form a batch, so one transaction may not suffice.
        while not crashing.has_ended:
            xids.append(f"x{len(xids)}")
            await take(client, xids[-1], is_refused=is_refused)

    async with trypact.Client(coordinators.address) as client:
        taking = asyncio.create_task(take_until_crash(client))
        assert await asyncio.to_thread(crashing.wait) == KILLED, "the process was not killed"
        restarted = await asyncio.to_thread(start_participant, *arguments)
        request.addfinalizer(restarted.kill)
        await taking

    with engine.connect() as connection:
        balance = connection.exec_driver_sql("SELECT * FROM account").one()
        effects = Counter(map(tuple, connection.exec_driver_sql("SELECT * FROM effect")))
    spent = 0 if is_refused else BRANCHES * len(xids)
    assert tuple(balance) == (TOTAL - spent, 0, spent)
    assert effects == {
        (xid, f"b{n}", operation): 1
        for xid in xids
        for n in range(BRANCHES)
        for operation in ("try", "cancel" if is_refused else "confirm")
    }

"""The transfer of the guide "Counters" stays exact while each of its processes is killed."""

import asyncio
import re
from collections.abc import Callable
from functools import partial

import pytest
from trypact import Client, TransactionCancelled, tcc

from tests.support.pages import sections
from tests.support.sandbox import SHOWN, Sandbox
from tests.support.servers import sql
from tests.support.servers.process import ServerProcess
from tests.support.waiting import SECONDS_MAX, wait_until

pytestmark = pytest.mark.processes

GUIDE = sections("docs/how-to/counters.md")
ACCOUNTS = range(3)
CENTS = 10**6
# Starts transfers without end. Some are too large, and some name an account that does not exist.
INITIATOR = f"""
import asyncio, contextlib, random, uuid
from trypact import Client, TrypactError, tcc

async def transfer(client):
    while True:
        xid, n = uuid.uuid4().hex, random.choice([1, 7, 30, {CENTS + 1}])
        payer, payee = random.randrange(3), random.randrange(4)
        print("transfer", xid, payer, payee, n, flush=True)
        debit = tcc("bank.debit", dict(id=payer, n=n))
        credit = tcc("bank.credit", dict(id=payee, n=n))
        with contextlib.suppress(TrypactError):
            await client.execute("transfer", [debit, credit], xid=xid)
            print("confirmed", xid, flush=True)

async def main():
    async with Client("{SHOWN}") as client:
        await asyncio.gather(*(transfer(client) for _ in range(4)))

asyncio.run(main())
"""


def save_programs(sandbox: Sandbox, url: str) -> None:
    """Create the guide's tables, and save its participant in Python and as a file."""
    tables, program, _ = GUIDE["Example: a bank transfer"]
    for statement in tables.text.splitlines():
        sql.execute(url, statement)
    for account in ACCOUNTS:
        sql.execute(url, f"INSERT INTO checking VALUES ({account}, {CENTS})")
        sql.execute(url, f"INSERT INTO savings VALUES ({account}, 0)")
    text = program.text.replace("127.0.0.1:7028", "127.0.0.1:0")
    if not url.startswith("sqlite"):
        text = text.replace("sqlite_engine", "postgresql_engine").replace("bank.db", url)
    (sandbox.folder / "bank.py").write_text(
        "import logging; logging.basicConfig(level='INFO')\n" + text.replace(SHOWN, sandbox.address)
    )
    (sandbox.folder / "bank.toml").write_text(GUIDE["Counters in a TOML file"][0].text)
    (sandbox.folder / "transfers.py").write_text(INITIATOR.replace(SHOWN, sandbox.address))
    sandbox.environment["TRYPACT_DATABASE"] = url


async def confirmed_of(address: str, transfers: list[tuple[str, ...]]) -> list[tuple[str, ...]]:
    """Retry each transfer with its xid until it is settled; return those that are confirmed."""

    async def is_confirmed(client: Client, xid: str, payer: str, payee: str, n: str) -> bool:
        debit = tcc("bank.debit", {"id": int(payer), "n": int(n)})
        credit = tcc("bank.credit", {"id": int(payee), "n": int(n)})
        try:
            await client.execute("transfer", [debit, credit], xid=xid, wait_until="settled")
        except TransactionCancelled:
            return False
        return True

    async with Client(address) as client, asyncio.timeout(4 * SECONDS_MAX):
        return [one for one in transfers if await is_confirmed(client, *one)]


@pytest.mark.soak
@pytest.mark.parametrize("rounds", [1, 5])
@pytest.mark.parametrize("database", ["sqlite", "postgres"])
def test_transfer_stays_exact_while_each_process_is_killed(
    sandbox: Sandbox, request: pytest.FixtureRequest, database: str, rounds: int
) -> None:
    in_file = f"sqlite:///{sandbox.folder}/bank.db"
    url = in_file if database == "sqlite" else request.getfixturevalue("postgres_url")
    save_programs(sandbox, url)
    starts: dict[str, Callable[[], ServerProcess]] = {
        "coordinator": sandbox.start_coordinator,
        "python": partial(sandbox.terminal, "python bank.py", "is registered"),
        "file": partial(sandbox.terminal, "trypact participant serve bank.toml", "is registered"),
        "initiator": partial(sandbox.terminal, "python transfers.py", "transfer"),
    }
    running = {name: start() for name, start in starts.items()}
    initiators = [running["initiator"]]

    def wait_for_transfers() -> None:
        before = running["initiator"].output.count("confirmed")
        wait_until(lambda: running["initiator"].output.count("confirmed") > before + 4)

    for name in list(starts) * rounds:
        wait_for_transfers()
        running[name].kill()
        if name in ("python", "file"):
            # The other form of the participant finishes the open branches.
            wait_for_transfers()
        running[name] = starts[name]()
        if name == "initiator":
            initiators.append(running[name])
    running["initiator"].kill()

    output = "".join(one.output for one in initiators)
    transfers = re.findall(r"transfer (\w+) (\d) (\d) (\d+)\n", output)
    confirmed = asyncio.run(confirmed_of(sandbox.address, transfers))
    assert 0 < len(confirmed) < len(transfers)
    assert set(re.findall(r"confirmed (\w+)\n", output)) <= {xid for xid, *_ in confirmed}
    checking = dict.fromkeys(ACCOUNTS, CENTS)
    savings = dict.fromkeys(ACCOUNTS, 0)
    for _, payer, payee, n in confirmed:
        checking[int(payer)] -= int(n)
        savings[int(payee)] += int(n)
    assert dict(sql.execute(url, "SELECT id, cents FROM checking")) == checking
    assert dict(sql.execute(url, "SELECT id, cents FROM savings")) == savings

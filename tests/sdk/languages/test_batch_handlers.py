"""Batch handlers in Go, Java and TypeScript keep transfers exact under faults, and are conformant.

The action `bank.move` debits or credits an account, and returns its xid and its branch. Each call
with an effect adds a row to `entry`, with the number of calls that its handler has received. After
these writes, the first attempt of each operation in the payload's `fails` raises an error.
"""

import asyncio
import itertools
import json
import random
from collections import Counter
from collections.abc import Iterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest
import trypact
from trypact._enums import Kind
from trypact._shared.protocol.signatures import key_of
from trypact._shared.testing.conformance import ActionUnderTest
from trypact._shared.testing.report import CaseStatus
from trypact_coordinator.testing.conformance import run_cases
from trypact_coordinator.testing.conformance.cases import CASES
from trypact_coordinator.testing.conformance.http_target import HttpTarget

from tests.sdk.languages import builds, wallet
from tests.sdk.languages.recipes import start_recipes
from tests.support.language_services import (
    TOOL_SECONDS_MAX,
    Service,
    connect,
    execute,
    install_fence,
)
from tests.support.servers.process import free_address, start_coordinator
from tests.support.servers.proxy import Cut, Proxy
from tests.support.waiting import SECONDS_MAX, last_for, until, until_settled

pytestmark = [pytest.mark.soak, pytest.mark.processes, pytest.mark.timeout(TOOL_SECONDS_MAX)]

TRANSFERS, CLIENTS, ACCOUNTS, MONEY = 5_000, 64, 500, 1_000_000
# Each instance gets a lost COMMIT, a lost reply to a COMMIT, and a SIGKILL in each round.
ROUNDS = 3
# Longer than the back-off of a call that has met several faults.
TIMEOUT_S = 300
OPERATIONS, BRANCHES = ("try", "confirm", "cancel"), ("debit", "credit")
TABLES = (
    "CREATE TABLE account (id int PRIMARY KEY, free bigint, held bigint)",
    "INSERT INTO account VALUES " + ", ".join(f"({n}, {MONEY}, 0)" for n in range(ACCOUNTS)),
    # Without a key, so that a duplicate effect stays visible.
    "CREATE TABLE entry (xid text, branch text, operation text, calls int)",
)
GO = pytest.param("go", marks=pytest.mark.go)
TYPESCRIPT = pytest.param("typescript", marks=pytest.mark.node)
# With these options, the proxy can read each COMMIT.
JDBC_OPTIONS = {
    "postgres": "&prepareThreshold=0",
    "mysql": "&sslMode=DISABLED&allowPublicKeyRetrieval=true",
}


class Transfers:
    """Runs transfers, of which a tenth lack the money, and records their outcomes."""

    def __init__(self, client: trypact.Client) -> None:
        self._client = client
        self._numbers = itertools.count()
        self.is_confirmed: dict[str, bool] = {}
        self.balances = dict.fromkeys(range(ACCOUNTS), MONEY)

    async def run_client(self, faults: asyncio.Task[None]) -> None:
        while (number := next(self._numbers)) < TRANSFERS or not faults.done():
            await self._transfer(number)

    async def wait_for_more(self, count: int) -> None:
        goal = len(self.is_confirmed) + count
        await until(lambda: len(self.is_confirmed) >= goal, seconds_max=TIMEOUT_S)

    async def _transfer(self, number: int) -> None:
        xid, chance = f"transfer-{number}", random.Random(number)
        sender, receiver = chance.sample(range(ACCOUNTS), 2)
        # The refused transfers are consecutive, so that their Cancels form batches too.
        amount = chance.randint(1, 100) if number % 500 < 450 else 2 * MONEY
        branches = []
        for branch, account in zip(BRANCHES, (sender, receiver), strict=True):
            fails = [operation for operation in OPERATIONS if chance.random() < 0.01]
            move = {"account": account, "debit": 0, "credit": 0, "fails": fails, branch: amount}
            branches.append(trypact.tcc("bank.move", move, id=branch))
        try:
            outcome = await self._client.execute("transfer", branches, xid=xid, timeout=TIMEOUT_S)
        except trypact.TransactionCancelled as cancelled:
            outcome = cancelled.outcome
            await until_settled(self._client, xid, seconds_max=TIMEOUT_S)
            self.is_confirmed[xid] = False
        else:
            assert all(outcome.result(branch) == f"{xid} {branch}" for branch in BRANCHES)
            self.balances[sender] -= amount
            self.balances[receiver] += amount
            self.is_confirmed[xid] = True
        assert outcome.reason == ("no_money" if amount > MONEY else ""), xid


@dataclass
class Instance:
    """A process of the bank, and the proxy in front of its database."""

    service: Service
    proxy: Proxy

    async def lose_commit(self, cut: Cut) -> None:
        before = self.proxy.cuts
        self.proxy.next_cut = cut
        await until(lambda: self.proxy.cuts > before, seconds_max=TIMEOUT_S)
        # Without its COMMIT, the server keeps the locks while the calls are retried.
        await last_for(0.5)
        self.proxy.close_connections()

    async def crash(self) -> None:
        self.service.kill()
        await asyncio.to_thread(self.service.start)


async def inject_faults(instances: list[Instance], transfers: Transfers) -> None:
    interval = TRANSFERS // (4 * ROUNDS * len(instances))
    for instance in instances * ROUNDS:
        for cut in (Cut.REQUEST, Cut.REPLY):
            await transfers.wait_for_more(interval)
            await instance.lose_commit(cut)
        await transfers.wait_for_more(interval)
        assert "injected failure" in instance.service.process.output
        await instance.crash()


def start_bank(library: str, server: str, url: str, coordinator_url: str) -> Service:
    if library == "go":
        program = builds.go_batch_bank_command()
    elif library == "typescript":
        program = builds.typescript_batch_bank_command()
    else:
        database = wallet.jdbc_url(server, url) + JDBC_OPTIONS[server]
        program = wallet.recipes_command(database, "BatchBank")
    command = ["env", f"TRYPACT_URL={coordinator_url}", *program]
    return Service(command, url, secret="", ready="is registered")


def audit(url: str, transfers: Transfers) -> None:
    with connect(url) as query:
        accounts, entries = query("SELECT * FROM account"), query("SELECT * FROM entry")
    assert set(accounts) == {(account, free, 0) for account, free in transfers.balances.items()}
    effects = Counter(entry[:3] for entry in entries)
    expected: Counter[tuple[str, ...]] = Counter()
    for xid, is_confirmed in transfers.is_confirmed.items():
        if is_confirmed:
            expected.update(itertools.product([xid], BRANCHES, ["try", "confirm"]))
        elif (xid, "credit", "try") in effects:
            expected.update(itertools.product([xid], ["credit"], ["try", "cancel"]))
    assert (effects - expected, expected - effects) == ({}, {})
    batched = Counter(operation for _, _, operation, calls in entries if calls > 1)
    print(f"{len(transfers.is_confirmed)} transfers, {len(entries)} effects, in batches: {batched}")
    assert set(batched) == set(OPERATIONS)
    # The share is low, because the coordinator shrinks its batches on a busy machine.
    assert batched.total() > len(entries) / 20


@pytest.fixture
def coordinator(tmp_path: Path, processes: None) -> Iterator[tuple[str, str]]:
    """The gRPC address and the URL of a coordinator."""
    http = free_address()
    process, address = start_coordinator(
        f"sqlite:///{tmp_path}/journal.db", arguments=("--http-listen", http)
    )
    yield address, f"http://{http}"
    process.kill()


@pytest.mark.parametrize("server", ["postgres", "mysql"])
@pytest.mark.parametrize(
    "library",
    [GO, pytest.param("java", marks=pytest.mark.maven), TYPESCRIPT],
)
async def test_batch_handlers_keep_transfers_exact_under_faults(
    library: str, server: str, coordinator: tuple[str, str], request: pytest.FixtureRequest
) -> None:
    url: str = request.getfixturevalue(f"{server}_url")
    port: int = request.getfixturevalue(f"{server}_server").port
    install_fence(url)
    execute(url, *TABLES)
    address, http = coordinator
    async with AsyncExitStack() as stack:
        instances = []
        for _ in range(2):
            proxy = await stack.enter_async_context(Proxy(port))
            proxy.marker = b"commit" if (library, server) == ("go", "postgres") else b"COMMIT"
            # Only a batch sends a list of calls.
            proxy.earlier_marker = b"},{"
            service = await asyncio.to_thread(start_bank, library, server, proxy.url(url), http)
            instances.append(Instance(stack.enter_context(service), proxy))
        transfers = Transfers(await stack.enter_async_context(trypact.Client(address)))

        async with asyncio.TaskGroup() as tasks:
            faults = tasks.create_task(inject_faults(instances, transfers))
            for _ in range(CLIENTS):
                tasks.create_task(transfers.run_client(faults))

    audit(url, transfers)


@pytest.mark.parametrize("library", [GO, TYPESCRIPT])
async def test_batch_handlers_of_the_guides_pass_conformance(
    library: str, postgres_url: str
) -> None:
    install_fence(postgres_url)
    with start_recipes(library, "postgres", postgres_url) as shop, connect(postgres_url) as query:
        query("CREATE TABLE limits (account text PRIMARY KEY, free bigint, held bigint)")
        query("INSERT INTO limits VALUES ('ada', 300, 0)")
        subject = ActionUnderTest(
            "limits.use",
            Kind.TCC,
            lambda _: json.dumps({"account": "ada", "cents": 5}).encode(),
            refused_payload=lambda _: json.dumps({"account": "none", "cents": 7}).encode(),
            probe=lambda: asyncio.to_thread(query, "SELECT * FROM limits"),
            request_timeout=SECONDS_MAX,
        )
        target = HttpTarget(f"{shop.url}/batches", key_of(shop.secret))
        try:
            report = await run_cases(target, subject, CASES)
        finally:
            await target.close()

    assert (report.failed, report.unwaived) == ((), ("restart",)), str(report)
    passed = {case.name for case in report.results if case.status is CaseStatus.PASSED}
    assert "overselling" in passed, str(report)
    for name in ("refusals", "results", "duplicates", "late-tries"):
        assert f"{name}-in-batch" in passed, str(report)

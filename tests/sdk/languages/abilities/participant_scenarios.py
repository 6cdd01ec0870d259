"""The fixtures and steps that the scenarios of participants share, and the cases of each one."""

import json
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from typing import Any

import pytest
import trypact
from trypact import saga, tcc
from trypact.fence import SqlAlchemyFence, sqlite_engine

from tests.sdk.languages.abilities.participants import GRPC, HTTP, Participants, new_xid
from tests.sdk.languages.abilities.table import read_table
from tests.support import cli
from tests.support.waiting import SECONDS_MAX, until

TABLE = read_table("participants")
TOOLS = {"Go": [pytest.mark.go], "Java": [pytest.mark.maven], "TypeScript": [pytest.mark.node]}
# tests/sdk/participant covers Python's participants for each commit.
MARKS = {**TOOLS, GRPC: [pytest.mark.soak], HTTP: [pytest.mark.soak]}
WORK, READ = "library.work", "library.read"
CONFIRMED, CANCELLED = ["try 5", "confirm 5"], ["try 5", "cancel 5"]
# A float would round both numbers.
AMOUNT, ID = "12345678901234567.890", str(2**53 + 1)
TEXT = '"payload": "metadata": \' \\ \0 \u2028 😀'
FIELDS = f'"amount":{AMOUNT},"id":{ID},"text":{json.dumps(TEXT)}'
BOOKING = f"{{{FIELDS}}}"
# The rows of the table that have a scenario.
verified: set[str] = set()


def ability[TestT: Callable[..., Any]](
    name: str, *, on_mysql: bool = False, is_essential: bool = False
) -> Callable[[TestT], TestT]:
    """Run a scenario for each column of the table that has the ability, on PostgreSQL.

    With `on_mysql`, the libraries also run it on MariaDB, and all columns on MySQL. Each commit
    runs the scenario for one library, or for all three if it `is_essential`.
    """
    verified.add(name)
    columns = [column for column, has_it in TABLE[name].items() if has_it]
    cases = [(column, "postgres") for column in columns]
    if on_mysql:
        cases += [(column, "mariadb") for column in columns if column in TOOLS]
        cases += [(column, "mysql") for column in columns]
    marks = [] if is_essential else [pytest.mark.one_case]
    parameters = [
        pytest.param(case, id="-".join(case).replace(", ", "-"), marks=[*marks, *MARKS[case[0]]])
        for case in cases
    ]
    return pytest.mark.parametrize("library", parameters, indirect=True)  # type: ignore[return-value]


@pytest.fixture(scope="module")
def library(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, processes: None
) -> Iterator[Participants]:
    column, kind = request.param
    server = request.getfixturevalue(f"{kind}_server")
    with ExitStack() as stack:
        yield Participants(column, kind, server, tmp_path_factory.mktemp("participants"), stack)


@pytest.fixture
async def client(library: Participants) -> AsyncIterator[trypact.Client]:
    async with trypact.Client(library.fronts.grpc, request_timeout=4 * SECONDS_MAX) as client:
        yield client


@pytest.fixture
async def python(library: Participants) -> AsyncIterator[None]:
    """The participant `python`, whose action `echo` returns its payload, or refuses without one."""

    def echo(self: object, call: trypact.Call[Any], connection: Any) -> Any:
        if not call.request:
            raise trypact.Refuse("empty")
        return call.request

    fence = SqlAlchemyFence(engine := sqlite_engine(library.folder / "python.db"))
    fence.create_tables()
    participant = trypact.Participant("python", fence=fence)
    step = {"try_": echo, "cancel": lambda self, call, connection: None}
    participant.saga("echo", request=bytes)(type("Step", (), step))
    async with participant.serve(coordinator=library.fronts.grpc) as served:
        await served.wait_registered()
        yield
    engine.dispose()


def work(**fields: Any) -> dict[str, Any]:
    return {"cents": 5, **fields}


async def run(client: trypact.Client, *branches: trypact.Branch, **options: Any) -> str:
    """Run a transaction until it is closed, and return its xid. Raises if it is cancelled."""
    options = {"xid": new_xid(), "timeout": 4 * SECONDS_MAX, **options}
    try:
        await client.execute("scenario", branches, **options)
    except trypact.TransactionCancelled, trypact.TransactionFailed:
        await closed(client, options["xid"])
        raise
    return await closed(client, options["xid"])


async def closed(client: trypact.Client, xid: str) -> str:
    async def is_closed() -> bool:
        return (await client.decision(xid)).closed

    await client.wait(xid)
    await until(is_closed)
    return xid


async def cancel(client: trypact.Client, action: str, payload: object, **options: Any) -> str:
    """Make a Try, roll it back, and return the xid when the Cancel has succeeded."""
    with suppress(InterruptedError):
        async with client.transaction("scenario", xid=(xid := new_xid())) as tx:
            await tx.try_(action, payload, **options)
            raise InterruptedError
    return await closed(client, xid)


def echo(
    step: str, result: str = BOOKING, *, is_shared: bool = True, after: Sequence[str] = ()
) -> trypact.Branch:
    return saga("python.echo", result.encode(), id=step, after=after, share_result=is_shared)


def check_received(library: Participants, xid: str, steps: list[str], *operations: str) -> None:
    """Require that these operations, and no others, have read the result of each step."""
    values = (AMOUNT, ID, TEXT.encode().hex())
    expected = [(xid, operation, step, *values) for operation in operations for step in steps]
    rows = library.query(f"SELECT * FROM received WHERE xid = '{xid}'")
    assert sorted(tuple(map(str, row)) for row in rows) == sorted(expected)


async def stuck_causes(library: Participants, transactions: int) -> list[Any]:
    """Return the rows of `trypact tx causes` when so many transactions are stuck.

    They may not stay stuck, because the first check of a fixed URL retries its branches.
    """
    causes: list[Any] = []

    async def are_stuck() -> bool:
        shown = await cli.run("tx", "causes", "-o", "json", server=library.fronts.grpc)
        causes[:] = json.loads(shown.out)
        return sum(int(cause["transactions"]) for cause in causes) == transactions

    await until(are_stuck, period_s=0.1)
    return causes


async def debit(client: trypact.Client, tenant: str, **options: Any) -> str:
    return await run(client, tcc("bank.debit", work()), metadata={"tenant": tenant}, **options)


def effects_by_tenant(library: Participants, xid: str) -> dict[str, list[str]]:
    return {name: found for name in library.tenants if (found := library.effects(xid, name))}

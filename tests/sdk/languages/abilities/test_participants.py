"""The scenarios of a participant, for each "yes" in the table "Participants" of the reference.

participants.py describes the services. Each starts once, so a scenario leaves no transaction open.
"""

import asyncio
import json
import re
import socket
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp
import httpx
import pytest
import trypact
from trypact import message, notice, saga, tcc
from trypact._concurrency.clock import now_us
from trypact._shared.protocol.limits import RESULT_BYTES_MAX
from trypact._shared.protocol.signatures import key_of, signed_headers
from trypact_coordinator.core.events import Unknown
from trypact_coordinator.core.transaction import Kind, Operation
from trypact_coordinator.ports import (
    Deletion,
    ExpiredQuery,
    FenceQuery,
    FenceRequest,
    Skip,
)
from trypact_coordinator.transport import fence_wire

from tests.sdk.languages.abilities import (
    failing_pivots,
    generated_values,
    local_pivots,
    participant_scenarios,
    shared_results,
)
from tests.sdk.languages.abilities.local_pivots import FAILED, GIVEN_UP, SAVED, Pivot
from tests.sdk.languages.abilities.participant_scenarios import (
    CANCELLED,
    CONFIRMED,
    READ,
    TABLE,
    TOOLS,
    WORK,
    ability,
    cancel,
    check_received,
    closed,
    debit,
    echo,
    effects_by_tenant,
    run,
    stuck_causes,
    verified,
    work,
)
from tests.sdk.languages.abilities.participants import GRPC, HTTP, Participants, new_xid
from tests.sdk.languages.values import cases_for_handlers, check_values
from tests.support import cli
from tests.support.call_sequences import StockAction
from tests.support.language_services import (
    SECRET,
    TOOL_SECONDS_MAX,
    connect,
    execute,
    install_fence,
)
from tests.support.repository import ROOT
from tests.support.routines import skip_body
from tests.support.servers.process import free_port, start_coordinator
from tests.support.servers.proxy import Cut
from tests.support.servers.sql import execute as execute_on_journal
from tests.support.waiting import SECONDS_MAX, until

pytestmark = [pytest.mark.long, pytest.mark.shares_processes, pytest.mark.timeout(TOOL_SECONDS_MAX)]

# Fixtures.
library = participant_scenarios.library
client = participant_scenarios.client
python = participant_scenarios.python


@pytest.mark.reads_repository
def test_each_row_of_the_table_has_a_scenario() -> None:
    assert verified == set(TABLE)
    assert all(list(row) == [GRPC, HTTP, *TOOLS] for row in TABLE.values())


# ---------------------------------------------------------------- handlers


@ability("tcc branches, saga steps, messages and notices", is_essential=True)
async def test_participant_runs_each_kind_of_branch(
    library: Participants, client: trypact.Client
) -> None:
    for kind, effects in [
        (tcc, CONFIRMED),
        (saga, ["try 5"]),
        (message, ["deliver 5"]),
        (notice, ["deliver 5"]),
    ]:
        assert library.effects(await run(client, kind(WORK, work()))) == effects
    for name in ("tcc", "saga"):
        assert library.effects(await cancel(client, WORK, work(), kind=name)) == CANCELLED


@ability("duplicate, concurrent and late calls have no effect", is_essential=True)
async def test_participant_passes_the_conformance_suite(library: Participants) -> None:
    payloads = (
        "--payload",
        json.dumps(work()),
        "--refused-payload",
        json.dumps(work(then="refuse")),
    )
    # The examples are also tested with a probe and with crashes.
    waivers = ("--waive", "probe", "--waive", "restart")
    try:
        await library.cli("conformance", library.target, WORK, *payloads, *waivers)
        rows = library.query("SELECT xid, operation FROM effects WHERE xid LIKE 'conformance%'")
        # One case has two branches in a transaction.
        branches = library.query("SELECT xid FROM trypact_fence WHERE xid LIKE 'conformance%'")
        assert rows
        assert all(rows.count(row) <= branches.count(row[:1]) for row in rows)
    finally:
        library.query("DELETE FROM trypact_fence WHERE lower(xid) LIKE 'conformance%'")


@ability("a refusal, an exception or the result `false` rolls back", is_essential=True)
async def test_handler_that_does_not_succeed_has_no_effect(
    library: Participants, client: trypact.Client
) -> None:
    async def ends_with(error: type[Exception], then: str) -> None:
        with pytest.raises(error, match="DECLINED" if then == "refuse" else None):
            # The Cancel of a failed Try waits for the timeout of its call.
            await run(client, tcc("library.locking", work(then=then)), xid=then)
        assert library.effects(then) == []

    async def is_repeated(on: str, then: str) -> None:
        xid = await run(client, tcc(WORK, work(on=on, then=then, times=1)))
        assert library.effects(xid) == CONFIRMED

    await asyncio.gather(
        ends_with(trypact.TransactionCancelled, "refuse"),
        ends_with(trypact.TransactionFailed, "raise"),
        ends_with(trypact.TransactionFailed, "false"),
        is_repeated("try", "raise"),
        is_repeated("confirm", "raise"),
        is_repeated("confirm", "refuse"),
    )


@ability(
    "a refusal, an exception or the result `false` rolls back", on_mysql=True, is_essential=True
)
async def test_refusal_after_a_commit_of_the_handler_is_never_confirmed(library, client):
    is_postgresql = library.kind == "postgres"
    if not is_postgresql:
        execute(library.url, "CREATE PROCEDURE restarts() START TRANSACTION")
    payload = work(sql="COMMIT" if is_postgresql else "CALL restarts()", then="refuse")
    xid, branch = new_xid(), tcc("library.locking", payload, id="work")

    with pytest.raises((trypact.TransactionCancelled, trypact.TransactionFailed)):
        await client.execute("scenario", [branch], xid=xid, timeout=2, wait_until="decided")

    assert library.effects(xid) == ([] if is_postgresql else ["try 5"])
    if not is_postgresql:
        await library.cli("tx", "skip-branch", xid, "work", "--reason", "test")
    await closed(client, xid)


@ability("tcc branches, saga steps, messages and notices")
async def test_handler_commits_durably_although_its_database_does_not(library, client):
    assert list(library.query("SHOW synchronous_commit")) == [("off",)]
    for operation in ("try", "confirm"):
        xid = new_xid()
        sql = f"INSERT INTO effects SELECT '{xid}', current_setting('synchronous_commit'), '', 0"
        await run(client, tcc(WORK, work(on=operation, sql=sql)))
        assert library.effects(xid) == ["on 0"]


@ability("a handler requests a later retry")
async def test_call_is_repeated_after_the_delay_of_its_handler(
    library: Participants, client: trypact.Client
) -> None:
    clock = asyncio.get_running_loop().time
    started_at = clock()

    xid = await run(client, tcc(WORK, work(then="later", times=1)))

    assert clock() - started_at >= 1
    assert library.effects(xid) == CONFIRMED
    timeline = await library.cli("tx", "show", xid)
    assert "Try postponed" in timeline
    assert "HTTP 503" not in timeline


@ability("a handler may outlast the timeout of its call")
async def test_slow_handler_has_its_effect_once(
    library: Participants, client: trypact.Client
) -> None:
    xid = await run(client, tcc("library.hurried", work(on="confirm", then="sleep")))

    assert library.effects(xid) == CONFIRMED


@ability("a handler receives the metadata and the `traceparent`")
async def test_handler_receives_the_context_of_its_transaction(library: Participants) -> None:
    trace = "4bf92f3577b34da6a3ce929d0e0e4736"
    branches = [{"action": WORK, "payload": work()}]
    body = {"name": "scenario", "metadata": {"note": "a b"}, "branches": branches}
    async with (
        aiohttp.ClientSession(headers={"traceparent": f"00-{trace}-00f067aa0ba902b7-01"}) as http,
        http.put(f"{library.fronts.http}/v1/transactions/{new_xid()}", json=body) as response,
    ):
        note, traceparent = (await response.json())["branches"][0]["result"]["context"]

    assert (note, traceparent.split("-")[1]) == ("a b", trace)


@ability("a reservation expires")
async def test_transaction_is_cancelled_before_its_reservation_expires(
    library: Participants, client: trypact.Client
) -> None:
    with pytest.raises(trypact.TransactionCancelled):
        async with client.transaction("scenario", xid="expires", timeout=4 * SECONDS_MAX) as tx:
            await tx.try_(WORK, work(then="expire"))
            await until(lambda: library.effects("expires") == CANCELLED)


@ability("pending operations", on_mysql=True)
async def test_pending_operation_is_completed_once(
    library: Participants, client: trypact.Client
) -> None:
    async def complete(xid: str, operation: str = "try", **query: str) -> str:
        call = asyncio.to_thread(library.control, "complete", xid=xid, operation=operation, **query)
        return str(await call)

    async def pending(xid: str, on: str = "try") -> asyncio.Task[str]:
        assert "CompletionTooEarly" in await complete(xid, on)
        running = asyncio.create_task(run(client, tcc(WORK, work(on=on, then="pend")), xid=xid))
        await until(lambda: f"{on} 5" in library.effects(xid))
        assert not running.done()
        return running

    for operation in ("try", "confirm"):
        running = await pending(xid := new_xid(), operation)
        assert await complete(xid, operation) == "None"
        assert library.effects(await running) == CONFIRMED
        assert "AlreadyCompleted" in await complete(xid, operation)

    running = await pending("declined")
    assert await complete("declined", refuse="DECLINED") == "None"
    with pytest.raises(trypact.TransactionCancelled, match="DECLINED"):
        await running
    assert library.effects("declined") == CANCELLED

    pivot = saga(WORK, work(on="try", then="pend"), id="work", pivot=True)
    running = asyncio.create_task(run(client, pivot, xid="pivot"))
    await until(lambda: "try 5" in library.effects("pivot"))
    assert "no Cancel follows a pivot" in await complete("pivot", refuse="DECLINED")
    assert await complete("pivot", refuse="DECLINED", undo="nothing") == "None"
    with pytest.raises(trypact.TransactionCancelled, match="DECLINED"):
        await running


@ability("pending operations", on_mysql=True)
async def test_late_completion_leaves_the_next_run_pending(
    library: Participants, client: trypact.Client
) -> None:
    async def complete(number: int, **query: str) -> str:
        key = {"xid": xid, "operation": operation, "run": str(number)}
        return str(await asyncio.to_thread(library.control, "complete", **key, **query))

    async def has_begun(number: int) -> bool:
        if number > 1:
            await cli.run("tx", "retry", xid, server=library.fronts.grpc)
        return f"{operation} {number}" in library.effects(xid)

    for branch, operation in (tcc, "confirm"), (message, "deliver"):
        xid = new_xid()
        pending = branch(WORK, work(on=operation, then="pend with its run"), id="work")
        await client.execute("scenario", [pending], xid=xid, wait_until="decided")
        await until(partial(has_begun, 1))
        for number in (1, 2):
            assert await complete(number, refuse="FAILED") == "None"
            await until(partial(has_begun, number + 1))
            assert "AlreadyCompleted" in await complete(number, refuse="FAILED")
            assert "AlreadyCompleted" in await complete(number)

        assert await complete(3) == "None"
        await closed(client, xid)


@ability("pending operations", on_mysql=True)
async def test_commit_of_an_effect_does_not_store_its_completion(
    library: Participants, client: trypact.Client
) -> None:
    xid = new_xid()
    complete = partial(asyncio.to_thread, library.control, "complete", xid=xid, operation="confirm")
    pending = tcc(WORK, work(on="confirm", then="pend"))
    await client.execute("scenario", [pending], xid=xid, wait_until="decided")
    await until(lambda: library.effects(xid) == CONFIRMED)
    is_postgresql = library.url.startswith("postgresql")
    if not is_postgresql:
        execute(library.url, "CREATE PROCEDURE commits() COMMIT")

    assert await complete(sql="COMMIT" if is_postgresql else "CALL commits()") is not None

    row = f"SELECT status FROM trypact_fence WHERE xid = '{xid}'"
    assert list(library.query(row)) == [("CONFIRM_PENDING",)]
    if is_postgresql:
        assert await complete() is None
    else:
        assert "committed early" in await complete()
        skip = ("tx", "skip-branch", xid, "work", "--reason", "test")
        assert (await cli.run(*skip, server=library.fronts.grpc)).code == 0
    await closed(client, xid)


# ---------------------------------------------------------------- payloads and results


@ability("all calls of a branch get the same generated values", on_mysql=True)
async def test_confirm_and_cancel_get_the_values_that_were_generated_for_the_try(library, client):
    await generated_values.check_all_calls(library, client)


@ability("values arrive exactly or are refused", on_mysql=True)
@pytest.mark.usefixtures("python")
async def test_participant_keeps_or_refuses_each_value(library: Participants) -> None:
    unchecked = {"Go": ["date", "uuid"], "TypeScript": ["instant", "date", "uuid"]}
    cases = cases_for_handlers(library.url, unchecked.get(library.column, ()))

    await check_values(library.fronts, "library", library.url, cases)


@pytest.mark.soak
@pytest.mark.parametrize(
    "library",
    [pytest.param((name, "mariadb"), id=f"{name}-mariadb", marks=TOOLS[name]) for name in TOOLS],
    indirect=True,
)
async def test_call_ends_when_its_connection_lacks_a_character(
    library: Participants, client: trypact.Client
) -> None:
    note = "ü谢😀"
    # The connection stays so, and the result repeats the note of the metadata.
    branch = tcc(WORK, work(sql="SET NAMES utf8mb3", note=note), id="work")
    refusing = tcc(WORK, work(then="refuse", note=note), id="refusing", after=["work"])
    try:
        outcome = await client.execute("scenario", [branch], metadata={"note": note})
        with pytest.raises(trypact.TransactionCancelled, match="DECLINED"):
            await run(client, branch, refusing, xid=(xid := new_xid()), metadata={"note": note})
    finally:
        library.deploy(release=1)

    assert outcome.result("work")["context"][0] == note
    assert library.effects(xid) == CANCELLED


@ability("an invalid payload fails its Try, and does not block its Cancel")
async def test_transaction_is_closed_when_its_payload_does_not_fit(
    library: Participants, client: trypact.Client
) -> None:
    await library.add_tenants("a")
    for action in (WORK, "bank.debit"):
        for payload in (b"{}", b'{"cents": 5.9}', b'{"cents": null}', b"[]", b"null"):
            with pytest.raises(trypact.TransactionFailed, match="invalid payload"):
                await run(client, tcc(action, payload), xid=(xid := new_xid()), metadata=TENANT_A)
            assert library.effects(xid) == library.effects(xid, "a") == []


@pytest.mark.soak
@ability("a payload changes while branches are open")
async def test_new_release_uses_defaults_and_never_reads_a_missing_number_as_zero(
    library: Participants, client: trypact.Client
) -> None:
    async def has_failed(xid: str) -> bool:
        shown = await library.cli("tx", "show", xid, "-o", "json")
        assert library.effects(xid) == ["try 5"]
        return "invalid payload" in shown or "handler_failed" in shown.lower()

    # The old release ignores a new field.
    assert library.effects(await run(client, saga("library.added", work(fee=3)))) == ["try 5"]
    try:
        with suppress(InterruptedError):
            async with AsyncExitStack() as blocks:
                for verb in ("added", "renamed", "result"):
                    tx = client.transaction(
                        "scenario", xid=verb, timeout=600, wait_until="decided", independent=True
                    )
                    await (await blocks.enter_async_context(tx)).try_(
                        f"library.{verb}", work(tip=2)
                    )
                library.deploy(release=2)
                raise InterruptedError
        await closed(client, "added")
        without_tip = await run(client, saga("library.added", work()))
        await until(lambda: has_failed("renamed"))
        await until(lambda: has_failed("result"))
    finally:
        library.deploy(release=1)

    assert library.effects("added") == ["try 5", "cancel 8"]
    assert library.effects(without_tip) == ["try 6"]
    for verb in ("renamed", "result"):
        await closed(client, verb)
        assert library.effects(verb) == CANCELLED


@ability("results of earlier steps")
@pytest.mark.usefixtures("python")
async def test_every_operation_reads_shared_results(
    library: Participants, client: trypact.Client
) -> None:
    await shared_results.check_each_operation(library, client)


@ability("the largest payload with the largest shared results", on_mysql=True)
@pytest.mark.usefixtures("python")
async def test_participant_reads_the_largest_call(
    library: Participants, client: trypact.Client
) -> None:
    await shared_results.check_largest_call(library, client)


@ability("results of later steps in a Confirm")
@pytest.mark.usefixtures("python")
async def test_confirm_reads_the_results_of_its_followers_that_fit(
    library: Participants, client: trypact.Client
) -> None:
    await shared_results.check_followers(library, client)


@ability("a result that is too large fails its Try with the reason")
async def test_oversized_result_fails_a_try_but_does_not_block_a_step_after_the_pivot(
    library: Participants, client: trypact.Client
) -> None:
    oversized = {"value": "x" * RESULT_BYTES_MAX, "table": "unused"}
    sizes = r"65538 bytes.* at most 65536|at most 65536 bytes, got 65538"
    with pytest.raises(trypact.TransactionFailed, match=sizes):
        await run(client, tcc("library.store_result", oversized))
    if library.column == GRPC:
        return

    call: dict[str, object] = {"xid": new_xid(), "branch_id": "b", "action": "library.store_result"}
    call |= {"kind": "tcc", "operation": "try", "attempt": 1, "timeout_ms": 60_000}
    call |= {"no_cancel": True}

    async def send(payload: object) -> Any:
        body = json.dumps({**call, "metadata": {}, "payload": payload}).encode()
        headers = signed_headers([key_of(SECRET)], "1", now_us() // 1_000_000, body)
        headers["content-type"] = "application/json"
        async with httpx.AsyncClient(timeout=SECONDS_MAX) as http:
            return (await http.post(library.target, content=body, headers=headers)).json()

    failed = await send(oversized)
    # This stands for a release whose handler returns less.
    corrected = await send({**oversized, "value": "short"})
    library.query(f"DELETE FROM trypact_fence WHERE xid = '{call['xid']}'")
    assert "resulttoolarge" in failed.get("exception", "").lower(), failed
    assert corrected == {"ok": "short"}


# ---------------------------------------------------------------- faults and operations


@ability("a locked row does not fill the pool", on_mysql=True)
@pytest.mark.soak
async def test_other_calls_succeed_while_a_row_is_locked(
    library: Participants, client: trypact.Client
) -> None:
    def count(row: int) -> trypact.Branch:
        return saga("library.locking", work(sql=f"UPDATE counter SET n = n + 1 WHERE id = {row}"))

    # One more than the connections of a library, or the workers of Python.
    calls = 5 if library.column in TOOLS else 9
    xids = [new_xid() for _ in range(calls)]

    async def is_repeated(xid: str) -> bool:
        shown = await cli.run("tx", "show", xid, server=library.fronts.grpc)
        return "needs a lock" in " ".join(shown.out.split())

    with connect(library.url) as locking:
        locking("BEGIN")
        locking("SELECT 1 FROM counter WHERE id = 1 FOR UPDATE")
        waiters = [asyncio.create_task(run(client, count(1), xid=xid)) for xid in xids]
        await until(lambda: is_repeated(xids[-1]))
        await run(client, count(2), timeout=SECONDS_MAX)
        assert not any(waiter.done() for waiter in waiters)
    await asyncio.gather(*waiters)

    assert list(library.query("SELECT n FROM counter ORDER BY id")) == [(calls,), (1,)]


@ability("lost connections to the database are replaced")
async def test_participant_continues_when_its_connections_are_lost(
    library: Participants, client: trypact.Client
) -> None:
    await asyncio.gather(*(run(client, tcc(WORK, work())) for _ in range(20)))
    library.query(
        "SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity "
        "WHERE datname = current_database() AND pid <> pg_backend_pid()"
    )
    lose = work(sql="SELECT pg_terminate_backend(pg_backend_pid())", times=1)

    xid = await run(client, tcc(WORK, lose), timeout=SECONDS_MAX)

    assert library.effects(xid) == CONFIRMED


@ability("the class of an exception separates the causes of stuck transactions", on_mysql=True)
async def test_causes_differ_by_the_class_of_an_exception_and_lack_its_text(
    library: Participants, client: trypact.Client
) -> None:
    faults = [
        {"then": "raise"},
        {"sql": "INSERT INTO counter VALUES (1, 0)"},
        {"sql": "DELETE FROM private_table"},
        {"sql": "DELETE FROM another_private_table"},
    ]
    xids = [new_xid() for _ in faults]
    for xid, fault in zip(xids, faults, strict=True):
        await client.execute("scenario", [message(WORK, work(on="deliver", **fault))], xid=xid)

    async def skip_all() -> bool:
        skip = ("tx", "bulk", "skip-branch", "--filter", "stuck=true", "--reason", "test", "--yes")
        await cli.run(*skip, server=library.fronts.grpc)
        return all([(await client.decision(xid)).closed for xid in xids])

    causes = await stuck_causes(library, len(faults))
    await until(skip_all, period_s=0.1)

    assert sorted(int(cause["transactions"]) for cause in causes) == [1, 1, 2], causes
    assert "the handler raised" in causes[0]["reason"]
    assert "private" not in str(causes)


@ability("a masked field reaches no log, and the class of the error does", on_mysql=True)
async def test_secret_of_a_failed_call_is_in_no_log_and_no_reason(
    library: Participants, client: trypact.Client
) -> None:
    card, stored_card = "4111000011110001", "5500000011110002"
    table = "bills (card VARCHAR(30) PRIMARY KEY, cents INT CHECK (cents < 100))"
    library.query(f"CREATE TABLE {table}")
    library.query(f"INSERT INTO bills VALUES ('{card}', 1), ('{stored_card}', 1)")
    faults = [
        {"sql": f"INSERT INTO bills VALUES ('{card}', 1)"},
        {"sql": f"INSERT INTO bills VALUES ('x{card}', 500)"},
        {"sql": f"INSERT INTO bills VALUES ('y', '{card}')"},
        {"sql": "UPDATE bills SET card = (SELECT concat('55000000', '11110002')) WHERE cents = 1"},
        {"then": "raise"},
        {"then": "misuse"},
        {"cents": card + "x"},
    ]
    secrets = {"payment": {"CardNumber": int(card), "password": "a private text"}}
    logged_before = len(library.service.process.output)

    async def fail(fault: dict[str, str]) -> str:
        xid = new_xid()
        with pytest.raises(trypact.TransactionFailed) as failed:
            await run(client, tcc("library.locking", work() | fault | secrets), xid=xid)
        if "cents" not in fault:
            await until(lambda: xid in library.service.process.output)
        shown = await cli.run("tx", "show", xid, "-o", "json", server=library.fronts.grpc)
        return f"{failed.value} {shown.out}"

    reported = str(await asyncio.gather(*map(fail, faults)))

    log = library.service.process.output[logged_before:]
    # Python's traceback quotes the source code of the handler.
    log = re.sub(r'.*\("a private text"\)', "", log)
    for secret in (card[:8], card[8:], stored_card, "private text"):
        assert secret not in log + reported
    assert re.search(r"Duplicate entry \*\*\* for key|duplicate key value", log)
    assert re.search("Integrity|PgError|MySQLError|PSQLException|ER_DUP_ENTRY|'23505'", log)
    assert re.search(r"participant_service.py|main.go|Abilities.java|abilities.[jt]s", log)


@ability("operators see the place and the message of an exception, and initiators do not")
async def test_exception_of_a_library_is_shown_at_the_line_of_the_handler(
    library: Participants, client: trypact.Client
) -> None:
    xid = new_xid()
    with pytest.raises(trypact.TransactionFailed) as failed:
        # The Cancel waits for the call timeout, which is short for this action.
        await run(client, tcc("library.locking", work(then="misuse")), xid=xid)

    async def show(*options: str) -> str:
        return (await cli.run("tx", "show", xid, *options, server=library.fronts.grpc)).out

    as_json = await show("-o", "json")
    [branch] = json.loads(as_json)["branches"]
    exception = branch["exception"]
    folder = ROOT / "sdk/java/src/test/java/recipes"
    source = (folder if library.column == "Java" else Path(__file__).parent) / exception["file"]
    assert "a private text" in source.read_text().splitlines()[exception["line"] - 1]
    registered = await cli.run("participant", "list", "-o", "json", server=library.fronts.grpc)
    assert f'"endpoint": "{branch["instance"]}"' in registered.out
    assert exception["host"] == socket.gethostname()
    assert f"{source.name}:{exception['line']} in {exception['function']}" in await show()
    assert "a private text" in await show("--payloads")

    async with httpx.AsyncClient(timeout=SECONDS_MAX) as http:
        over_http = await http.get(f"{library.fronts.http}/v1/transactions/{xid}")
    for received in (f"{failed.value} {await client.decision(xid)!r}", over_http.text):
        assert exception["type"] in received
        assert source.name not in received
        assert "private" not in received + as_json


@ability("a skip closes the fence row without its handler", on_mysql=True)
async def test_skipped_branch_rejects_its_completion_and_late_calls(
    library: Participants, client: trypact.Client
) -> None:
    xid = new_xid()
    branch = tcc(WORK, work(on="confirm", then="pend"))
    await client.execute("scenario", [branch], xid=xid, wait_until="decided")
    await until(lambda: library.effects(xid) == CONFIRMED)
    row = f"SELECT status, details FROM trypact_fence WHERE xid = '{xid}' AND branch_id = 'work'"
    action = StockAction(library.target, WORK, library.url)
    if library.column in TOOLS:
        call = {"xid": xid, "branch_id": "work", "action": WORK, "kind": "tcc"}
        call["operation"] = "confirm"
        hurried = skip_body("confirm", action=WORK, call=call, timeout_ms=1000)
        with connect(library.url) as locking:
            locking("BEGIN")
            locking(f"{row} FOR UPDATE")
            assert "needs a lock" in action.post(hurried)["retry"]

    skip = ("tx", "skip-branch", xid, "work", "--reason", "test")
    skipped = await cli.run(*skip, server=library.fronts.grpc)

    assert skipped.code == 0, vars(skipped)
    completed = library.control("complete", xid=xid, operation="confirm")
    assert ("AlreadyCompleted" if library.column in TOOLS else "Skipped") in completed
    if library.column != GRPC:
        assert "BRANCH_SKIPPED" in action.send("confirm", xid, work(), branch_id="work")["refused"]
    ((status, details),) = library.query(row)
    assert (status, json.loads(details)) == ("CONFIRMED", {"skipped_from": "CONFIRM_PENDING"})
    assert library.effects(await closed(client, xid)) == CONFIRMED


@ability("a skip closes the fence row without its handler", on_mysql=True)
async def test_operator_decides_for_a_local_pivot_that_keeps_failing(library, client):
    await failing_pivots.check_both_decisions(library, client)


@ability("missing or outdated SQL routines are reported with their remedy", on_mysql=True)
async def test_ping_and_cause_name_the_command_that_installs_the_routines(
    library: Participants, client: trypact.Client
) -> None:
    routine = "FUNCTION" if library.url.startswith("postgresql") else "PROCEDURE"
    try:
        library.query(f"DROP {routine} trypact_require")
        ping = await cli.run("participant", "ping", "library", server=library.fronts.grpc)
        assert (ping.code, "`trypact fence sql`" in ping.out) == (1, True), ping
        action = StockAction(library.target, WORK, library.url)
        assert action.call("skip", xid := new_xid()) == {"error": "outdated_routines"}
        assert not library.query(f"SELECT 1 FROM trypact_fence WHERE xid = '{xid}'")
        assert library.effects(await run(client, tcc(WORK, work()))) == CONFIRMED

        library.query(f"DROP {routine} trypact_enter_fields")
        xid = (await client.execute("scenario", [message(WORK, work())])).xid
        (cause,) = await stuck_causes(library, 1)
        assert "`trypact fence sql`" in cause["reason"]
    finally:
        install_fence(library.url)

    assert library.effects(await closed(client, xid)) == ["deliver 5"]


@ability("rotation of the signing secret", is_essential=True)
async def test_each_request_without_a_handler_needs_the_signing_secret(
    library: Participants,
) -> None:
    xid = new_xid()
    requests: list[FenceRequest[Any]] = [
        FenceQuery("library"),
        ExpiredQuery("library", 1),
        Deletion("library", 1, (), 1),
        Skip("library", xid, "b", WORK, Kind.TCC, Operation.CANCEL),
    ]
    bodies = [fence_wire.body_of(request, int(SECONDS_MAX * 1000)) for request in requests]
    bodies.append(json.dumps({"operation": "describe", "action": WORK, "kind": "tcc"}).encode())

    async with httpx.AsyncClient(timeout=SECONDS_MAX) as http:

        async def send(body: bytes, key: bytes) -> httpx.Response:
            headers = fence_wire.headers_of(body, [key], now_us() / 1e6)
            return await http.post(library.target, content=body, headers=headers)

        assert {(await send(body, b"another key")).status_code for body in bodies} == {401}
        *responses, described = [await send(body, key_of(SECRET)) for body in bodies]
    library.query(f"DELETE FROM trypact_fence WHERE xid = '{xid}'")

    for request, response in zip(requests, responses, strict=True):
        assert not isinstance(fence_wire.answer_of_body(request, response.content), Unknown)
    assert described.json().get("error") == ("no_handler" if library.column in TOOLS else None)


@ability("rotation of the signing secret")
async def test_participant_is_called_while_its_secret_is_rotated(
    library: Participants, client: trypact.Client
) -> None:
    await library.add_tenants("a")

    await library.cli("participant", "rotate-secret", "bank")

    assert library.effects(await debit(client, "a"), "a") == CONFIRMED


# ---------------------------------------------------------------- tenants

TENANT_A = {"tenant": "a"}


@ability("a database for each tenant")
async def test_branch_runs_only_in_the_database_of_its_tenant(
    library: Participants, client: trypact.Client
) -> None:
    await library.add_tenants("a", "b")
    for name in "ab":
        assert effects_by_tenant(library, await debit(client, name)) == {name: CONFIRMED}
    for metadata in ({"tenant": "unknown"}, {}):
        with pytest.raises(trypact.TransactionFailed, match="UNKNOWN_DATABASE"):
            await run(client, tcc("bank.debit", work()), metadata=metadata)

    library.control("move", tenant="moving", name="a")
    with suppress(InterruptedError):
        async with client.transaction("debit", xid="open", metadata={"tenant": "moving"}) as tx:
            await tx.try_("bank.debit", work())
            library.control("move", tenant="moving", name="b")
            raise InterruptedError
    await closed(client, "open")

    assert effects_by_tenant(library, "open") == {"a": CANCELLED}
    assert effects_by_tenant(library, await debit(client, "moving")) == {"b": CONFIRMED}


@ability("a tenant is served while other databases hang or are down")
async def test_tenant_is_served_when_other_databases_hang_or_are_down(
    library: Participants, client: trypact.Client
) -> None:
    await library.add_tenants("a", "b", "c")
    port = free_port()
    library.control("add", name="c", url=f"postgresql://nobody@127.0.0.1:{port}/down")
    waiting = "SELECT pid FROM pg_locks WHERE relation = 'effects'::regclass AND NOT granted"

    with connect(library.tenants["b"]) as locking:
        locking("BEGIN; LOCK TABLE effects")
        delayed = [asyncio.create_task(debit(client, name)) for name in "bc" * 10]
        await until(lambda: locking(waiting) and str(port) in library.service.process.output)
        served = [await debit(client, "a") for _ in range(5)]
        assert not any(task.done() for task in delayed)
    library.control("add", name="c", url=library.tenants["c"])

    for name, xid in zip("a" * 5 + "bc" * 10, served + await asyncio.gather(*delayed), strict=True):
        assert library.effects(xid, name) == CONFIRMED


@ability("a call has no effect in a replaced database")
async def test_call_has_no_effect_when_its_name_has_the_database_of_another_tenant(
    library: Participants, client: trypact.Client
) -> None:
    async def is_held() -> bool:
        return "accept-fence" in await library.cli("tx", "show", "held", "-o", "json")

    await library.add_tenants("a", "b")
    await asyncio.gather(debit(client, "a"), debit(client, "b"))
    library.control("add", name="b", url=library.tenants["a"])
    try:
        delayed = asyncio.create_task(debit(client, "b", xid="held"))
        await until(is_held)
    finally:
        library.control("add", name="b", url=library.tenants["b"])

    assert effects_by_tenant(library, await delayed) == {"b": CONFIRMED}


@ability("the fence shows that a restored journal has lost history")
async def test_coordinator_on_a_backup_finds_the_lost_transaction_in_the_fence(
    library: Participants, client: trypact.Client, tmp_path: Path
) -> None:
    await run(client, tcc(WORK, work()))
    execute_on_journal(f"sqlite:///{library.folder}/journal.db", f"VACUUM INTO '{tmp_path}/old.db'")
    lost = await run(client, tcc(WORK, work()))

    restored, _ = await asyncio.to_thread(
        start_coordinator,
        f"sqlite:///{tmp_path}/old.db",
        environment={"SECRET": SECRET},
        arguments=("--journal-moved", "--config", str(library.folder / "trypact.toml")),
    )
    try:
        await asyncio.to_thread(restored.wait_for, f"{lost}, but the journal lacks this trans")
    finally:
        restored.kill()


@ability("`trypact reconcile` repairs a restored database")
@pytest.mark.usefixtures("python")
async def test_reconcile_repeats_only_the_lost_calls(
    library: Participants, client: trypact.Client
) -> None:
    # The tests of local pivots share the service, and may have run first.
    execute(library.url, f"DELETE FROM trypact_fence WHERE xid LIKE '{local_pivots.XID_PREFIX}%'")
    await library.add_tenants("a", "b")
    library.control("move", tenant="restored", name="b")
    kept, lost = await debit(client, "a"), await debit(client, "restored")
    shared = await run(client, echo("car"), tcc(READ, ["car"], after=["car"]))
    for url, table, xid in [
        (library.tenants["b"], "effects", lost),
        (library.url, "received", shared),
    ]:
        execute(
            url, *(f"DELETE FROM {one} WHERE xid = '{xid}'" for one in (table, "trypact_fence"))
        )
    library.control("move", tenant="restored", name="a")

    actions = ("--action", "bank.debit", "--action", READ)
    await library.cli("reconcile", "--apply", *actions, "--reason", "restore")

    assert effects_by_tenant(library, kept) == {"a": CONFIRMED}
    assert effects_by_tenant(library, lost) == {"b": CONFIRMED}
    check_received(library, shared, ["car"], "try", "confirm")
    if library.column != GRPC:
        action, xid = StockAction(library.target, WORK, library.url), new_xid()
        answer = action.send("try", xid, work(on="try", then="refuse"), replay={"repeatable": True})
        assert answer["refused"] == "DECLINED"
        assert not library.query(f"SELECT 1 FROM trypact_fence WHERE xid = '{xid}'")


# ---------------------------------------------------------------- local pivots


@ability("local pivots")
async def test_local_pivot_is_refused_before_its_handler_when_its_branch_is_no_pivot(
    library: Participants, client: trypact.Client
) -> None:
    with pytest.raises(trypact.TransactionFailed, match="NOT_A_PIVOT"):
        await run(client, saga("library.save", work(then="refuse")))


@ability("local pivots", on_mysql=True)
async def test_local_pivot_gives_up_in_its_fifth_call(library: Participants) -> None:
    async def outcomes(failure: dict[str, str]) -> list[local_pivots.Outcome]:
        # The handler would succeed in the last call, so its refusal must be the stored one.
        pivot = Pivot(library, times=1 + 5, **failure)
        _, effects = await pivot.call(4)
        assert not effects
        return [await pivot.call(5), await pivot.call(6)]

    failures = [{"then": "raise"}, {"then": "crash"}, {"then": "false"}, {"sql": "SELECT typo"}]
    if library.kind == "postgres":
        failures.append({"sql": local_pivots.REJECTED_COMMIT})

    assert await Pivot(library, then="raise").call(4) == FAILED
    assert await asyncio.gather(*map(outcomes, failures)) == [[GIVEN_UP] * 2] * len(failures)


@ability("local pivots", on_mysql=True)
@pytest.mark.soak
async def test_local_pivot_gives_up_when_its_handler_is_slow(library: Participants) -> None:
    sleep = "SELECT pg_sleep(0.6)" if library.kind == "postgres" else "DO SLEEP(0.6)"
    pivot = Pivot(library, sql=sleep, then="raise", times=2)

    assert await pivot.call(4, timeout_ms=1000) == FAILED
    assert await pivot.call(5, timeout_ms=1000) == GIVEN_UP


@ability("local pivots", on_mysql=True)
async def test_local_pivot_succeeds_with_a_fresh_payload_after_four_failures(
    library: Participants,
) -> None:
    assert await Pivot(library, then="raise", times=4).call(50) == SAVED


@ability("local pivots")
async def test_local_pivot_never_gives_up_after_another_pivot(library: Participants) -> None:
    failing, unreadable = Pivot(library, then="raise", times=1), Pivot(library, shipping=0)

    assert await failing.call(50, follows_pivot=True) == FAILED
    assert await unreadable.call(50, follows_pivot=True) == FAILED
    assert await failing.call(51, follows_pivot=True) == SAVED


@ability("local pivots", on_mysql=True)
async def test_local_pivot_never_gives_up_after_a_transient_failure(library: Participants) -> None:
    assert await Pivot(library, then="later").call(50) == ("retry", [])
    for sql in local_pivots.transient_failures(library.kind):
        answer, effects = await Pivot(library, sql=sql).call(50)
        assert answer in ("retry", "participant_error", "database_unavailable"), sql
        assert not effects


@ability("local pivots", on_mysql=True)
@pytest.mark.soak
async def test_local_pivot_succeeds_when_its_last_run_loses_a_reply(library: Participants) -> None:
    is_pgx = (library.column, library.kind) == ("Go", "postgres")
    async with local_pivots.proxied_instance(library) as (route, proxy):
        assert await Pivot(library, route).call(1) == SAVED
        for proxy.marker in (b"commit" if is_pgx else b"COMMIT", b"SELECT 'lost'"):
            pivot = Pivot(library, route, sql="SELECT 'lost'")
            proxy.earlier_marker = b"SELECT 'lost'"
            proxy.next_cut = Cut.REPLY
            # With this timeout, the first failure of the handler would be its last.
            answer, _ = await pivot.call(5, timeout_ms=1)
            assert answer in ("participant_error", "database_unavailable"), proxy.marker
            assert proxy.next_cut is Cut.NOTHING
            proxy.close_connections()
            assert await pivot.retry() == SAVED


@ability("local pivots")
async def test_local_pivot_fails_until_its_fifth_call_when_it_cannot_read_the_payload(
    library: Participants,
) -> None:
    payloads: list[dict[str, Any]] = [{"shipping": 0}, {"cents": None}, {"cents": "five"}]
    for payload in payloads:
        pivot = Pivot(library, **payload)
        assert await pivot.call(4) == FAILED
        assert await pivot.call(50, replay={}) == FAILED
        assert await pivot.call(5) == ("invalid payload", [])


@ability("local pivots")
async def test_local_pivot_never_gives_up_in_a_replay(library: Participants) -> None:
    pivot = Pivot(library, then="raise", times=1)

    assert await pivot.call(50, replay={}) == FAILED
    assert await pivot.call(51, replay={}) == SAVED


@ability("local pivots")
async def test_local_pivot_refuses_an_oversized_result(library: Participants) -> None:
    metadata = {"note": "x" * RESULT_BYTES_MAX}
    pivot = Pivot(library)

    assert await pivot.call(1, metadata=metadata, replay={}) == FAILED
    reason, _ = await pivot.call(1, metadata=metadata)
    assert "result" in reason.lower()
    assert await pivot.call(2) == (reason, [])


@ability("local pivots")
@pytest.mark.soak
async def test_local_pivot_commits_or_gives_up_in_the_database_of_its_tenant(
    library: Participants, client: trypact.Client
) -> None:
    async def save(tenant: str) -> str:
        pivot = saga("bank.save", {"cents": 13}, pivot=True)
        return await run(client, pivot, metadata={"tenant": tenant}, xid=f"save-{tenant}")

    await library.add_tenants("a", "b")
    library.query("ALTER TABLE effects ADD CHECK (cents <> 13)", "b")

    assert effects_by_tenant(library, await save("a")) == {"a": ["try 13"]}
    for tenant, reason in ("b", "GIVEN_UP"), ("unknown", "UNKNOWN_DATABASE"):
        with pytest.raises(trypact.TransactionFailed, match=reason):
            await save(tenant)
    refusal = "SELECT 1 FROM trypact_fence WHERE xid = 'save-b'"
    assert [name for name in "ab" if library.query(refusal, name)] == ["b"]


@ability("local pivots")
async def test_short_pivot_runs_after_the_earlier_steps_and_those_that_it_names(
    library: Participants, client: trypact.Client
) -> None:
    await run(client, message("library.place", work()))

    # The coordinator rejects a pivot unless it is ordered with all tcc and saga branches.
    effects = library.effects(await closed(client, "placed"))
    assert effects == ["try 5"] * 5 + ["deliver 5"] + ["confirm 5"] * 3

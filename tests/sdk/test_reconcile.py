"""Both runbooks for restored backups, with a coordinator process and two banks on SQLite."""

import asyncio
import json
import re
import shlex
import sqlite3
import textwrap
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing
from pathlib import Path
from typing import Any

import pytest
import trypact
from sqlalchemy import Connection, text
from trypact import new_xid
from trypact._concurrency.clock import now_us
from trypact.errors import FenceUnavailable
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact.fence._inspection import InspectedPage, InspectedRow, InspectQuery

from tests.support.cleanup import CLOSED, clean_up
from tests.support.cli import Result, run, run_process
from tests.support.pages import sections
from tests.support.repository import ROOT
from tests.support.servers.postgres import PostgresServer
from tests.support.servers.process import free_address, start_coordinator
from tests.support.servers.sql import execute
from tests.support.waiting import SECONDS_MAX, until, until_settled

pytestmark = pytest.mark.processes

PAGE = (ROOT / "docs/how-to/back-up-and-restore.md").read_text()
SETTINGS = {
    "TRYPACT_HEARTBEAT_INTERVAL": "200ms",
    "TRYPACT_LEASE": "2s",
}
Moved = trypact.Call[dict[str, int]]


def blocks(heading: str, language: str = "sh") -> list[str]:
    section = PAGE.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return [
        textwrap.dedent(each) for each in re.findall(rf"(?s)```{language}\n(.*?) *```", section)
    ]


def copy(source: Path, target: Path) -> None:
    """Copy an SQLite database, even while it is in use."""
    with closing(sqlite3.connect(source)) as old, closing(sqlite3.connect(target)) as new:
        old.backup(new)


class RestorableAccount:
    """An account of 1,000 cents. It defers the operations in `deferred`."""

    def __init__(self, name: str, folder: Path) -> None:
        self.file = folder / f"{name}.db"
        self.engine = sqlite_engine(self.file)
        self.fence = SqlAlchemyFence(self.engine)
        self.fence.create_tables()
        self.execute("CREATE TABLE account AS SELECT 1000 AS free, 0 AS held")
        self.result = "held"
        self.deferred: set[str] = set()
        self.participant = trypact.Participant(name, fence=self.fence)
        self.participant.tcc("move")(self)

    def execute(self, sql: str) -> list[Any]:
        with self.engine.begin() as connection:
            result = connection.execute(text(sql))
            return list(result) if result.returns_rows else []

    @property
    def account(self) -> tuple[int, int]:
        return tuple(self.execute("SELECT free, held FROM account")[0])

    def _update(self, call: Moved, connection: Connection, change: str) -> int:
        if call.operation in self.deferred:
            raise trypact.RetryLater(0.1)
        return connection.execute(text(f"UPDATE account SET {change}"), call.request).rowcount

    def try_(self, call: Moved, connection: Connection) -> str:
        change = "free = free - :out, held = held + :out WHERE free >= :out"
        if not self._update(call, connection, change):
            raise trypact.Refuse("too_little")
        return self.result

    def confirm(self, call: Moved, connection: Connection) -> None:
        self._update(call, connection, "free = free + :into, held = held - :out")

    def cancel(self, call: Moved, connection: Connection) -> None:
        self._update(call, connection, "free = free + :out, held = held - :out")


class Site:
    """The coordinator, its client and the two banks."""

    def __init__(self, folder: Path) -> None:
        self.journal, self.backup = folder / "journal.db", folder / "backup.db"
        self.url, self.address = f"sqlite:///{self.journal}", free_address()
        self.bank, self.other = (
            RestorableAccount("bank", folder),
            RestorableAccount("other", folder),
        )
        self.client = trypact.Client(self.address, request_timeout=SECONDS_MAX)

    async def start(self) -> None:
        arguments = (self.url, self.address, SETTINGS)
        self.process, _ = await asyncio.to_thread(start_coordinator, *arguments)

    async def cli(self, line: str) -> Result:
        words = shlex.split(line.replace("trypact.db", str(self.journal)))
        return await run(*words[1:], server=self.address)

    async def transfer(self, xid: str, cents: int = 10, until: str = "settled") -> trypact.Outcome:
        """Move money from `bank` to `other`, or back if the amount is negative."""
        out, into = {"out": abs(cents), "into": 0}, {"out": 0, "into": abs(cents)}
        branches = [
            trypact.tcc("bank.move", out if cents > 0 else into, id="a"),
            trypact.tcc("other.move", into if cents > 0 else out, id="b"),
        ]
        return await self.client.execute("transfer", branches, xid=xid, wait_until=until)

    async def written(self) -> None:
        """Wait until the journal has all earlier records."""
        await self.client.decision(new_xid(), cancel_if_unknown=True)

    @asynccontextmanager
    async def serving_banks(self) -> AsyncIterator[None]:
        async with AsyncExitStack() as stack:
            for bank in (self.bank, self.other):
                stack.callback(bank.engine.dispose)
                serving = bank.participant.serve(coordinator=self.address, grace=0.1)
                await (await stack.enter_async_context(serving)).wait_registered()
            yield

    async def restore_journal(self) -> None:
        self.process.kill()
        for file in self.journal.parent.glob(f"{self.journal.name}-*"):
            file.unlink()
        copy(self.backup, self.journal)

    async def audited_replays(self) -> int:
        audit = json.loads((await self.cli("trypact audit list -o json")).out)
        return sum(row["command"] == "replay" for row in audit)

    async def stuck(self) -> list[str]:
        return sorted((await self.cli("trypact tx stuck -o ids")).out.split())


@pytest.fixture
async def site(tmp_path: Path, processes: None) -> AsyncIterator[Site]:
    site = Site(tmp_path)
    await site.start()
    async with AsyncExitStack() as stack:
        stack.callback(lambda: site.process.kill())
        await stack.enter_async_context(site.client)
        await stack.enter_async_context(site.serving_banks())
        yield site


async def test_runbook_repairs_a_restored_participant(site: Site) -> None:
    compare, apply = blocks("Restore a participant")
    site.bank.deferred = {"confirm"}
    for n in range(10):
        await site.transfer(f"held-{n}", 100, "decided")
    await asyncio.to_thread(copy, site.bank.file, site.backup)
    site.bank.deferred = set()
    for n in range(10):
        await site.client.wait(f"held-{n}")
    # The account is empty, so each debit needs the credit before it.
    for n in range(10):
        await site.transfer(f"later-{n}", 7 if n % 2 else -8)
    await site.written()
    assert (await site.cli(compare)).code == 0
    await asyncio.to_thread(copy, site.backup, site.bank.file)

    found = await site.cli(compare)
    assert (found.code, found.out) == (6, *blocks("Restore a participant", "text"))
    assert "Differences: 20 branches of 20 transactions, with 30 lost operations." in found.err
    assert site.bank.account == (0, 1000)
    unknown = await site.cli("trypact reconcile --participant bnak")
    assert (unknown.code, "no participant 'bnak' is registered" in unknown.err) == (4, True)

    unnamed = await site.cli(apply.replace("--action bank.move", ""))
    assert (unnamed.code, site.bank.account) == (6, (0, 1000))
    assert "each safe one of: bank.move" in " ".join(unnamed.err.split())

    for summary in ("Repairs: 30 operations repaired.", "Repairs: none."):
        applied = await site.cli(apply)
        assert (applied.code, summary in applied.err.splitlines()) == (0, True)
        assert "replays them" not in applied.out
        assert (site.bank.account, site.other.account) == ((5, 0), (1995, 0))
    audit = json.loads((await site.cli("trypact audit list -o json")).out)
    assert [row["reason"] for row in audit if row["command"] == "replay"] == ["bank restored"] * 30


async def lose_transfers(site: Site, count: int) -> str:
    """Restore `bank` to before some transfers; return the runbook's command for the repair."""
    await asyncio.to_thread(copy, site.bank.file, site.backup)
    for n in range(count):
        await site.transfer(f"lost-{n}")
    await site.written()
    await asyncio.to_thread(copy, site.backup, site.bank.file)
    return blocks("Restore a participant")[1]


async def test_replay_stops_at_another_result_and_commits_nothing(site: Site) -> None:
    apply = await lose_transfers(site, 2)
    site.bank.result = "new"

    stopped = await site.cli(apply)

    assert 'lost-0: failed: the first run returned "held", but the replay "new"' in stopped.err
    assert "1 operation failed, 3 operations not attempted" in stopped.err
    assert (stopped.code, site.bank.account) == (6, (1000, 0))
    assert await site.audited_replays() == 1
    accepted = await site.cli(f"{apply} --ignore-result bank.move")
    assert (accepted.code, site.bank.account) == (0, (980, 0))


@pytest.mark.one_case
@pytest.mark.parametrize(
    ("method", "error"),
    [
        ("inspect", FenceUnavailable("restarting")),
        ("apply_once", FenceUnavailable("restarting")),
        ("apply_once", trypact.RetryLater(0.1)),
    ],
)
async def test_repair_repeats_requests_after_transient_errors(
    site: Site, monkeypatch: pytest.MonkeyPatch, method: str, error: Exception
) -> None:
    def unreliable(*arguments: Any) -> Any:
        if next(fails, False):
            raise error
        return reliable(*arguments)

    apply, reliable = await lose_transfers(site, 2), getattr(site.bank.fence, method)
    # Inspects of the comparison and of a replay, or the first and a later call of a page.
    fails = iter([True, False, False, True])
    monkeypatch.setattr(site.bank.fence, method, unreliable)

    applied = await site.cli(apply)

    assert "Repairs: 4 operations repaired." in applied.err
    assert (applied.code, site.bank.account, list(fails)) == (0, (980, 0), [])


@pytest.mark.soak
async def test_concurrent_repairs_both_succeed(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    async def has_repeated_a_replay() -> bool:
        return await site.audited_replays() > 2

    apply, released, run = (
        await lose_transfers(site, 2),
        threading.Event(),
        site.bank.fence.apply_once,
    )
    monkeypatch.setattr(
        site.bank.fence, "apply_once", lambda *a: released.wait(SECONDS_MAX) and run(*a)
    )
    words = shlex.split(apply)[1:]
    repairs = asyncio.gather(*(run_process(*words, server=site.address) for _ in range(2)))

    await until(has_repeated_a_replay)
    released.set()

    assert ([each.code for each in await repairs], site.bank.account) == ([0, 0], (980, 0))


@pytest.mark.soak
async def test_repair_rejects_an_action_that_no_compared_participant_serves(site: Site) -> None:
    apply = await lose_transfers(site, 1)

    for action in ("bank.mvoe", "other.move"):
        rejected = await site.cli(f"{apply} --action {action}")

        assert f"no compared participant serves the action {action}" in rejected.error
        assert (rejected.code, site.bank.account) == (4, (1000, 0))


@pytest.mark.soak
async def test_age_max_leaves_out_an_older_transaction_with_a_recent_call(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.bank.deferred = {"confirm"}
    await site.transfer("old", until="decided")
    await asyncio.to_thread(copy, site.bank.file, site.backup)
    site.bank.deferred = set()
    await site.client.wait("old")
    await site.written()
    await asyncio.to_thread(copy, site.backup, site.bank.file)
    (found,) = json.loads((await site.cli("trypact reconcile -o json")).out)
    # The compared hour begins just before the Confirm.
    now = found["replays"][0]["at_us"] - 1 + 3_600_000_000
    monkeypatch.setattr("trypact_coordinator.cli.reconcile._journal_time", lambda _: now)

    for option, xids in (("", ["old"]), ("--age-max 2h", ["old"]), ("--age-max 1h", [])):
        assert (await site.cli(f"trypact reconcile --since 1h {option} -o ids")).out.split() == xids


async def test_repair_fails_if_the_second_comparison_finds_a_difference(site: Site) -> None:
    apply = await lose_transfers(site, 2)
    site.bank.execute(
        "CREATE TRIGGER lose AFTER INSERT ON trypact_fence WHEN new.xid = 'lost-1' "
        "BEGIN DELETE FROM trypact_fence WHERE xid = 'lost-0'; END"
    )

    applied = await site.cli(apply)

    assert "Repairs: 4 operations repaired." in applied.err
    assert "Differences after the repair: 1 branch" in applied.err
    assert applied.code == 6


async def test_new_fence_gets_no_call_until_it_is_accepted_and_never_a_replay(site: Site) -> None:
    apply, old = blocks("Restore a participant")[1], site.bank.fence.identity()
    await site.transfer("old")
    await site.written()
    site.process.kill()
    site.bank.execute("DELETE FROM trypact_fence")
    await site.start()

    applied = await site.cli(apply)
    await site.transfer("new", until="begun")

    new = site.bank.fence.identity()
    accept = f"trypact participant accept-fence bank {new} --reason"
    assert f"has the fence {new}, and not {old}" in applied.err
    assert (applied.code, accept in applied.err, "--apply" in applied.err) == (6, True, False)

    async def shows_remedy() -> bool:
        return accept in (await site.cli("trypact tx show new -o json")).out

    await until(shows_remedy)
    assert "and correct this error" in (await site.cli("trypact tx explain new")).out
    assert site.bank.account == (990, 0)
    assert (await site.cli(f"{accept} moved")).code == 0
    await until_settled(site.client, "new")
    assert ((await site.cli(apply)).code, site.bank.account) == (6, (980, 0))
    assert f"{new} replaces {old}" in (await site.cli("trypact audit list -o json")).out


async def test_backup_without_an_id_is_replayed_after_it_is_accepted(site: Site) -> None:
    apply = await lose_transfers(site, 1)
    site.bank.execute("DELETE FROM trypact_fence")
    assert (await site.cli(apply)).code == 6

    new = site.bank.fence.identity()
    for flag in ("", "--restored"):
        await site.cli(f"trypact participant accept-fence bank {new} {flag} --reason old")

    assert ((await site.cli(apply)).code, site.bank.account) == (0, (990, 0))


async def test_instance_with_another_database_runs_nothing_and_costs_no_attempt(
    site: Site, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    once = [trypact.tcc("bank.move", {"out": 10, "into": 0}, attempts=1)]
    await site.transfer("first")
    (tmp_path / "stray").mkdir()
    stray = RestorableAccount("bank", tmp_path / "stray")

    async with stray.participant.serve(coordinator=site.address, grace=0.1) as server:
        await server.wait_registered()
        await asyncio.gather(*(site.client.execute("debit", once) for _ in range(9)))

    assert (site.bank.account, stray.account) == ((900, 0), (1000, 0))
    own, right = stray.fence.identity(), site.bank.fence.identity()
    assert f"has the id {own}, but the coordinator expects {right}" in caplog.text
    stray.engine.dispose()


@pytest.mark.soak
async def test_reconcile_exits_6_when_since_reaches_beyond_the_retention(site: Site) -> None:
    within = await site.cli("trypact reconcile --since 7d")
    beyond = await site.cli("trypact reconcile --since 8d --apply --reason restored")

    assert (within.code, beyond.code) == (0, 6)
    assert "beyond the journal's retention of 7d" in beyond.err


async def test_cancel_of_a_lost_try_is_stuck_until_it_is_replayed(site: Site) -> None:
    await asyncio.to_thread(copy, site.bank.file, site.backup)
    site.other.deferred = {"try"}
    out = {"out": 10, "into": 0}
    branches = [trypact.tcc("bank.move", out, id="a"), trypact.tcc("other.move", out, after=["a"])]
    await site.client.execute("transfer", branches, xid="x", wait_until="begun")

    async def is_tried() -> bool:
        return (await site.client.get("x")).branch("a").state is trypact.BranchState.TRIED

    await until(is_tried)
    await asyncio.to_thread(copy, site.backup, site.bank.file)
    await site.cli("trypact tx cancel x --reason test")

    await until(site.stuck)
    assert "there is no Try to cancel" in (await site.cli("trypact tx show x -o json")).out
    assert (await site.cli(blocks("Restore a participant")[1])).code == 0
    assert (await until_settled(site.client, "x")).state is trypact.State.CANCELLED
    assert site.bank.account == (1000, 0)


async def test_replay_keeps_the_order_across_participants(site: Site) -> None:
    apply = await lose_transfers(site, 3)
    site.other.execute("DELETE FROM trypact_fence WHERE xid <> ''")

    await site.cli(apply.replace("--participant bank", "--action other.move"))

    audit = json.loads((await site.cli("trypact audit list -o json")).out)
    newest_first = [row["target"] for row in audit if row["command"] == "replay"]
    assert newest_first == [f"lost-{n}" for n in (2, 1, 0) for _ in range(4)]


@pytest.mark.soak
async def test_replay_inspects_by_the_page(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    apply, queries, inspect = await lose_transfers(site, 30), [], site.bank.fence.inspect
    monkeypatch.setattr(site.bank.fence, "inspect", lambda q: queries.append(q) or inspect(q))

    applied = await site.cli(apply)

    assert (applied.code, site.bank.account) == (0, (700, 0))
    assert len(queries) < 20


@pytest.mark.soak
async def test_reconcile_shows_progress_bars_in_a_terminal(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    await site.transfer("x")
    await site.written()
    for name, value in (("TTY_COMPATIBLE", "1"), ("NO_COLOR", "1"), ("TERM", "xterm")):
        monkeypatch.setenv(name, value)

    shown = (await site.cli("trypact reconcile")).err

    assert re.search(r"journal .*100%", shown)
    assert re.search(r"fence of other .*100%", shown)


@pytest.mark.one_case
@pytest.mark.parametrize("overtaken", ["confirm", "cancel"])
async def test_replay_finishes_when_a_debit_has_overtaken_its_money(
    site: Site, monkeypatch: pytest.MonkeyPatch, overtaken: str
) -> None:
    def lose_answer(calls: Any, work: Any) -> Any:
        answers = answer(calls, work)
        if (calls[0].xid, calls[0].operation) == ("first", overtaken):
            raise trypact.RetryLater(0.1)
        return answers

    answer = site.bank.fence.apply_once
    is_credit = overtaken == "confirm"
    move, free = ({"out": 0, "into": 500}, 1500) if is_credit else ({"out": 500, "into": 0}, 1000)
    with monkeypatch.context() as patch:
        patch.setattr(site.bank.fence, "apply_once", lose_answer)
        site.other.deferred = {"try"}
        branches = [trypact.tcc(f"{name}.move", move, id=name) for name in ("bank", "other")]
        await site.client.execute("move", branches, xid="first", wait_until="begun")
        tried = "SELECT 1 FROM trypact_fence WHERE xid = 'first'"
        await until(lambda: asyncio.to_thread(site.bank.execute, tried))
        await asyncio.to_thread(copy, site.bank.file, site.backup)
        if not is_credit:
            await site.cli("trypact tx cancel first --reason test")
        site.other.deferred = set()
        await until(lambda: asyncio.to_thread(lambda: site.bank.account == (free, 0)))
        await site.transfer("debit", free - 10)
        await site.transfer("later", 10)
    await until_settled(site.client, "first")
    await site.written()
    await asyncio.to_thread(copy, site.backup, site.bank.file)

    applied = await site.cli(blocks("Restore a participant")[1])

    assert "Repairs: 5 operations repaired." in applied.err
    assert (applied.code, site.bank.account, await site.stuck()) == (0, (0, 0), [])


async def test_replay_continues_after_a_refusal_and_a_later_run_repeats_it(site: Site) -> None:
    apply = blocks("Restore a participant")[1]
    await asyncio.to_thread(copy, site.bank.file, site.backup)
    await site.transfer("large", 900)
    await site.transfer("small", 10)
    await asyncio.to_thread(copy, site.backup, site.bank.file)
    await site.transfer("new", 800)
    await site.written()

    applied = await site.cli(apply)

    assert applied.err.count("large: stuck: too_little") == 1
    assert (applied.code, site.bank.account, await site.stuck()) == (6, (190, 0), ["large"])
    await site.transfer("refund", -800)
    assert ((await site.cli(apply)).code, site.bank.account, await site.stuck()) == (0, (90, 0), [])


async def test_refused_replay_is_stuck_until_an_operator_skips_it(site: Site) -> None:
    apply = "trypact reconcile --apply --action bank.move --reason restored"
    await asyncio.to_thread(copy, site.bank.file, site.backup)
    await site.transfer("lost", 900)
    await asyncio.to_thread(copy, site.backup, site.bank.file)
    await site.transfer("new", 800)
    await site.written()

    applied = await site.cli(apply)

    assert applied.code == 6
    assert "lost: stuck: too_little" in applied.err
    assert await site.stuck() == ["lost"]
    explained = " ".join((await site.cli("trypact tx explain lost")).out.split())
    assert "a is CONFIRMED in the journal and MISSING at bank" in explained
    assert "and rerun that command" in explained
    await asyncio.to_thread(copy, site.bank.file, site.backup)
    skip = "trypact tx skip-branch lost a --reason corrected"
    assert "lacks the successful Try" in " ".join((await site.cli(skip)).out.split())
    skipped = await site.cli(apply)
    assert (await site.stuck(), skipped.code, "SKIPPED_BRANCH" in skipped.out) == ([], 0, True)
    assert "A skip runs no handler" in skipped.err
    await asyncio.to_thread(copy, site.backup, site.bank.file)
    again = await site.cli(apply)
    assert (again.code, "LOST_SKIP" in again.out) == (6, True)
    assert ((await site.cli(skip)).code, (await site.cli(apply)).code) == (0, 0)
    assert site.bank.account == (200, 0)


async def test_reconcile_replays_no_row_that_cleanup_has_deleted(site: Site) -> None:
    def clean(until_us: int) -> int:
        fence = SqlAlchemyFence(site.bank.engine, now=lambda: until_us + 3_600_000_000)
        return clean_up(fence, {"old": CLOSED}, participant="bank", began_at=began_at).selected

    began_at = now_us()
    await site.transfer("old")
    await site.written()
    # A transaction that is run again after lost history is younger than its rows.
    site.bank.execute("UPDATE trypact_fence SET updated_at = 1, not_after = 1")
    assert await asyncio.to_thread(clean, 2) == 0
    assert await asyncio.to_thread(clean, now_us()) == 1

    applied = await site.cli("trypact reconcile --apply --action bank.move --reason checked")

    assert "Not checked: bank: 1 of its branches are older than its fence or" in applied.err
    assert (applied.code, site.bank.account) == (6, (990, 0))


@pytest.mark.soak
async def test_reconcile_compares_the_whole_period_if_the_operators_clock_is_ahead(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    await asyncio.to_thread(copy, site.bank.file, site.backup)
    await site.transfer("lost")
    await site.written()
    await asyncio.to_thread(copy, site.backup, site.bank.file)
    ahead_ns = (now_us() + 3_600_000_000) * 1_000
    monkeypatch.setattr("time.time_ns", lambda: ahead_ns)

    found = await site.cli("trypact reconcile --since 1h -o json")

    assert (found.code, [row["xid"] for row in json.loads(found.out)]) == (6, ["lost"])


@pytest.mark.soak
async def test_reconcile_repairs_a_participant_beside_a_hostile_one(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    def inspect(query: InspectQuery) -> InspectedPage:
        if query.branches:
            return honest(query)
        rows = [
            InspectedRow("x", str(n), "other.move", "tcc", "TRIED", now_us()) for n in range(257)
        ]
        return InspectedPage(rows, now_us(), 0, "b" if query.cursor == "a" else "a")

    honest = site.other.fence.inspect
    monkeypatch.setattr(site.other.fence, "inspect", inspect)
    await asyncio.to_thread(copy, site.bank.file, site.backup)
    await site.transfer("lost")
    await site.written()
    await asyncio.to_thread(copy, site.backup, site.bank.file)

    applied = await site.cli("trypact reconcile --apply --action bank.move --reason restored")

    assert "Not checked: other: Inspect has repeated a cursor" in applied.err
    assert "x: failed: the fences have more than 256 branches of it" in applied.err
    assert (applied.code, site.bank.account) == (6, (990, 0))


@pytest.mark.soak
async def test_reconcile_stops_reading_a_fence_with_endless_differences(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    def inspect(query: InspectQuery) -> InspectedPage:
        if query.branches:  # the coordinator reads the fence's id after the registration
            return InspectedPage([], now_us(), 0, "")
        cursors.append(query.cursor)
        row = InspectedRow(f"x{len(cursors)}", "b", "other.move", "tcc", "TRIED", now_us())
        return InspectedPage([row], now_us(), 0, row.xid)

    cursors: list[str] = []
    monkeypatch.setattr(site.other.fence, "inspect", inspect)

    applied = await site.cli("trypact reconcile --differences-max 3 --apply --reason test")

    assert "Not checked: other: its fence has more than 3 differences" in applied.err
    assert (applied.code, len(cursors), await site.stuck()) == (6, 2 * 4, [])


async def lose_history(site: Site, back_up: Callable[[], object]) -> None:
    """Make a backup that lacks a Confirm, a Cancel and three whole transactions."""
    site.other.deferred = {"try"}
    await site.transfer("confirmed", 1, "begun")
    await site.transfer("cancelled", 2, "begun")
    await until(lambda: asyncio.to_thread(lambda: site.bank.account == (997, 3)))
    await asyncio.to_thread(back_up)
    assert (await site.cli("trypact tx cancel cancelled --reason test")).code == 0
    site.other.deferred = set()
    await site.transfer("complete", 4)
    await site.client.wait("cancelled")
    site.other.deferred = {"confirm"}
    await site.transfer("confirmed", 1, "decided")
    await site.transfer("repeated", 8, "decided")
    await site.transfer("half-done", 16, "decided")
    await until(lambda: asyncio.to_thread(lambda: site.bank.account == (971, 0)))


async def complete_by_hand(site: Site) -> None:
    """Resolve "half-done". No command hides its missing credit before the correction."""
    cancelled = await site.cli("trypact tx cancel half-done --reason 'by hand'")
    assert "the fences show that transaction half-done was confirmed" in cancelled.error
    assert (await site.cli("trypact tx confirm half-done a b --reason 'by hand'")).code == 0
    assert await site.stuck() == ["half-done"]
    skipped = await site.cli("trypact tx skip-branch half-done b --reason 'by hand'")
    assert "skipped CONFIRMED Confirm of b had not taken effect" in " ".join(skipped.out.split())
    site.other.execute("UPDATE account SET free = free + 16")
    await site.written()


async def test_runbook_repairs_a_restored_journal(site: Site) -> None:
    (mark,) = blocks("Restore the journal")
    compare, apply, list_stuck = blocks("Lost journal history")
    await lose_history(site, lambda: copy(site.journal, site.backup))
    await site.restore_journal()
    marked = await site.cli(mark)
    assert (marked.code, "Revoked tokens are valid again" in marked.err) == (0, True)
    await site.start()
    site.other.deferred = set()

    confirmed = await site.transfer("confirmed", 1)
    assert [branch.result for branch in confirmed.branches] == [b'"held"'] * 2
    with pytest.raises(trypact.TransactionCancelled, match="lost history"):
        await site.transfer("cancelled", 2)
    assert "problem: The journal has lost history" in (await site.cli("trypact cluster")).err
    found = await site.cli(f"{compare} -o json")
    assert {row["xid"]: row["kind"] for row in json.loads(found.out)} == {
        "complete": "LOST_AND_COMPLETE",
        "repeated": "LOST_TRANSACTION",
        "half-done": "LOST_TRANSACTION",
    }
    assert "First let the initiators retry the requests" in found.err
    assert "which has lost history" in (await site.cli("trypact tx show complete")).error
    too_short = await site.cli(apply.replace("--since 1d", "--since 1ms"))
    assert (too_short.code, "longer --since" in too_short.err) == (6, True)
    partial = await site.cli(f"{apply} --participant other")
    assert "half-done: failed: adding it needs the answers of all participants" in partial.err
    await site.transfer("repeated", 8)
    assert "The alert for lost history ends." in (await site.cli(apply)).err

    assert "half-done" in (await site.cli(list_stuck)).out
    assert await site.stuck() == ["half-done"]
    explained = " ".join((await site.cli("trypact tx explain half-done")).out.split())
    assert "a is MISSING in the journal and CONFIRMED at bank; b is" in explained
    again = json.loads((await site.cli(f"{compare} -o json")).out)
    assert {row["kind"] for row in again if row["xid"] == "half-done"} == {"CONTRADICTION"}
    assert (site.bank.account, site.other.account) == ((971, 0), (1013, 0))
    with pytest.raises(trypact.errors.XidConflict, match="the journal has lost transaction"):
        await site.transfer("half-done", 16)
    await complete_by_hand(site)
    after = await site.cli(compare)
    assert (after.code, await site.stuck(), site.other.account) == (0, [], (1029, 0))
    assert "Differences: none.\nLost by the journal, but complete in the fences: 2" in after.err
    assert "Alert" not in after.err
    assert "lost history" not in (await site.cli("trypact cluster")).err


@pytest.mark.postgres
@pytest.mark.soak
async def test_runbook_keeps_the_money_when_the_coordinator_dies_with_the_primary(
    tmp_path: Path, processes: None
) -> None:
    """The banks restart too, so that no heartbeat reveals the loss."""
    _, apply, _ = blocks("Lost journal history")
    site, primary, standbys = Site(tmp_path), PostgresServer(), []

    def replicate_until_now() -> None:
        standbys.append(PostgresServer(primary=primary))
        stack.callback(standbys[0].remove)
        standbys[0].stop()

    async with AsyncExitStack() as stack:
        stack.callback(primary.remove)
        site.url = primary.admin_url
        await site.start()
        stack.callback(lambda: site.process.kill())
        await stack.enter_async_context(site.client)
        async with site.serving_banks():
            # Only the fence of `bank` will show this Commit, which `other` has not executed.
            options: dict[str, Any] = {"xid": "committed", "timeout": 600, "wait_until": "decided"}
            async with site.client.transaction("transfer", **options) as tx:
                await tx.try_("other.move", {"out": 32, "into": 0})
                await tx.try_("bank.move", {"out": 0, "into": 32}, id="to")
                with trypact.outside():
                    await lose_history(site, replicate_until_now)
            await until(lambda: asyncio.to_thread(lambda: site.bank.account == (1003, 0)))
            site.process.kill()
            primary.kill()
        await asyncio.to_thread(standbys[0].start)
        await asyncio.to_thread(standbys[0].promote)
        site.url, site.other.deferred = standbys[0].admin_url, set()
        await site.start()
        await stack.enter_async_context(site.serving_banks())

        await asyncio.to_thread(site.process.wait_for, "stopped together with a primary")
        for xid in ("confirmed", "committed"):
            assert (await until_settled(site.client, xid)).state is trypact.State.CONFIRMED
        assert (await until_settled(site.client, "cancelled")).state is trypact.State.CANCELLED
        await site.transfer("repeated", 8)
        await site.written()
        assert "The alert for lost history ends." in (await site.cli(apply)).err
        assert await site.stuck() == ["half-done"]
        explained = " ".join((await site.cli("trypact tx explain half-done")).out.split())
        assert "CONFIRMED at bank; b is MISSING in the journal and TRIED at other" in explained
        # Of the 2,000 cents, only the 16 of the stuck transaction are missing.
        assert (site.bank.account, site.other.account) == ((1003, 0), (981, 0))


async def test_coordinator_recovers_from_a_restore_that_was_not_marked(site: Site) -> None:
    """The heartbeats of the banks reveal it, and the same process begins a new term."""
    async with site.client.transaction("transfer", xid="17") as tx:
        await tx.try_("bank.move", {"out": 30, "into": 0})
        await asyncio.to_thread(copy, site.journal, site.backup)

    async def heartbeats() -> list[str]:
        listed = json.loads((await site.cli("trypact participant list -o json")).out)
        return [instance["renewed_at"] for instance in listed[0]["instances"]]

    for _ in range(2):
        before = await heartbeats()
        await until(lambda before=before: differs(heartbeats, before))
    await site.restore_journal()
    await site.start()

    await asyncio.to_thread(site.process.wait_for, "journal has lost history; older")
    assert (await until_settled(site.client, "17")).state is trypact.State.CONFIRMED
    assert site.bank.account == (970, 0)


@pytest.mark.soak
@pytest.mark.parametrize("database", ["sqlite", "postgres", "mariadb", "mysql"])
async def test_fences_reveal_a_restore_that_was_not_marked_after_all_processes_have_restarted(
    tmp_path: Path, processes: None, database: str, request: pytest.FixtureRequest
) -> None:
    site = Site(tmp_path)
    if database != "sqlite":
        site.url = request.getfixturevalue(f"{database}_url")
    await site.start()
    async with AsyncExitStack() as stack:
        stack.callback(lambda: site.process.kill())
        await stack.enter_async_context(site.client)
        async with site.serving_banks():
            async with site.client.transaction("transfer", xid="17") as tx:
                await tx.try_("bank.move", {"out": 30, "into": 0})
                execute(site.url, "CREATE TABLE backup AS SELECT * FROM transactions")
            await site.transfer("later")
        site.process.kill()
        # Only the transactions fall back, so that no other detector can see the loss.
        columns = ("version", "state", "due_at", "settled_at", "last_event_at", "spec", "progress")
        restored = ", ".join(f"{name} = (SELECT {name} FROM backup)" for name in columns)
        execute(site.url, "DELETE FROM transactions WHERE xid = 'later'")
        execute(site.url, f"UPDATE transactions SET {restored}")

        await site.start()
        await stack.enter_async_context(site.serving_banks())

        await asyncio.to_thread(site.process.wait_for, "the journal lacks .*older transactions")
        assert (await until_settled(site.client, "17")).state is trypact.State.CONFIRMED
        assert site.bank.account == (960, 0)


async def differs(read: Callable[[], Awaitable[object]], before: object) -> bool:
    return await read() != before


@pytest.mark.parametrize("is_cleared", [False, True])
async def test_copy_of_a_database_runs_calls_unless_its_fence_id_is_cleared(
    site: Site, tmp_path: Path, is_cleared: bool
) -> None:
    (clear,) = sections("docs/how-to/deploy.md")["Database copies for staging"]
    await site.transfer("first")
    (tmp_path / "staging").mkdir()
    staging = RestorableAccount("bank", tmp_path / "staging")
    await asyncio.to_thread(copy, site.bank.file, staging.file)
    if is_cleared:
        staging.execute(clear.text)
    participant = trypact.Participant("bank", fence=SqlAlchemyFence(staging.engine))
    participant.tcc("move")(staging)

    async with participant.serve(coordinator=site.address) as serving:
        await serving.wait_registered()
        for number in range(6):
            await site.transfer(f"x{number}")

    assert (staging.account == (990, 0)) == is_cleared
    assert (site.bank.account == (930, 0)) == is_cleared

"""The rules of the embedded coordinator, in the order of ARCHITECTURE.md, within one process."""

import asyncio
import gc
import json
import logging
import math
import os
import resource
import shutil
import signal
import socket
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing
from functools import partial
from pathlib import Path

import psycopg
import pytest
import structlog
import trypact
from flask import Flask
from sqlalchemy import text
from trypact import errors
from trypact._client import connection, sync_connection
from trypact._client.redirection import isolated
from trypact._client.routes import embedded_at
from trypact._concurrency.clock import now_us
from trypact.contrib import flask
from trypact.fence import SqlAlchemyFence
from trypact.outbox import Outbox
from trypact_coordinator import bootstrap
from trypact_coordinator.core.errors import CannotListen
from trypact_coordinator.embedded import coordinator as embedded
from trypact_coordinator.journal import open_journal
from trypact_coordinator.journal.sqlite import journal as sqlite_journal
from trypact_coordinator.runtime.jobs import Jobs
from trypact_coordinator.runtime.reconciliation.fence_check import FenceCheck
from trypact_coordinator.server import shared_address
from trypact_coordinator.server.admin import other_machines
from trypact_coordinator.server.listen_address import is_shared
from trypact_coordinator.settings import OFF, Settings
from trypact_coordinator.transport.grpc import ParticipantConnection

from tests.sdk.embedded import shop
from tests.sdk.embedded.workers import Site, view
from tests.support import cli
from tests.support.servers.process import free_address, free_port, start_coordinator
from tests.support.waiting import SECONDS_MAX, block_for, until

pytestmark = pytest.mark.real_time


async def command(site: Site, *arguments: str) -> object:
    result = await cli.run(*arguments, "-o", "json", server=site.address)
    return json.loads(result.out)


async def findings(site: Site) -> str:
    result = await cli.run("cluster", server=site.address)
    return " ".join(f"{result.out} {result.err}".split())


def execute_in(journal: str, sql: str) -> list[tuple[object, ...]]:
    with psycopg.connect(journal) as db:
        return db.execute(sql).fetchall()


@pytest.fixture
def quick_terms(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the pause between two terms, which lasts a lease and a handover."""
    monkeypatch.setenv("TRYPACT_LEASE", "30s")
    monkeypatch.setattr(bootstrap, "HANDOVER_S", -29.9)
    monkeypatch.setattr(embedded, "_RETRY_S", 0.1)


async def test_shop_runs_in_one_process_without_sockets_and_the_command_line_reaches_it(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    connections: list[object] = []
    monkeypatch.setattr(connection, "Connection", connections.append)
    monkeypatch.setattr(sync_connection.SyncConnection, "send", connections.append)
    monkeypatch.setattr(ParticipantConnection, "_connect", connections.append)

    async with site.worker() as pact:
        assert await view(pact, "buy", "1") == "paid"
        assert await view(pact, "open", "2") == "unpaid"
        site.books.pay("2")
        await view(pact, "webhook", "2")
        with pytest.raises(errors.TransactionCancelled):
            await pact.client.execute("order", shop.branches(has_card=False), xid="3", timeout=0.2)
        assert await pact.client.ping() > 0
        # The deadline may have passed before the third order was stored.
        ended = {"1": "paid", "2": "paid", "3": "cancelled"}
        await until(lambda: {"3": "cancelled"} | site.books.orders() == ended)
        await until(lambda: not site.books.differences())
        listed = await command(site, "tx", "list", "--name", "order")

    assert {each["xid"] for each in listed} == {"1", "2", "3"}
    assert connections == []


async def test_coordinator_refuses_a_participant_of_another_application(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    wallet = trypact.Participant("wallet", fence=SqlAlchemyFence(site.books.engine))
    wallet.message("credit")(lambda call, db: None)

    async with site.worker() as pact, wallet.serve(coordinator=site.address):
        await until(lambda: "run `trypact serve` on the same journal" in caplog.text)
        added = await cli.run(
            *(
                "participant",
                "add",
                "mailer",
                "--url",
                "http://127.0.0.1:1/",
                "--action",
                "send:message",
            ),
            server=site.address,
        )
        actions = await pact.client.actions()

    assert "trypact serve" in added.error
    assert {action.partition(".")[0] for action in actions} == {"shop", "payments"}


async def test_local_request_needs_a_token_like_any_other(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with site.worker() as pact:
        created = await cli.run("token", "create", "ada", "--scope", "admin", server=site.address)

        with pytest.raises(errors.Unauthenticated):
            await pact.client.get("unknown")
        monkeypatch.setenv("TRYPACT_TOKEN", created.out.strip())
        with pytest.raises(errors.UnknownTransaction):
            await pact.client.get("unknown")


async def test_local_request_is_forwarded_to_the_worker_that_drives_its_transaction(
    cluster: Site,
) -> None:
    async with cluster.worker() as pact, cluster.other_coordinator() as other:
        async with trypact.Client(other.own_address) as client:
            branches = shop.branches(has_card=False)
            await client.execute("order", branches, xid="1", timeout=600, wait_until="pending")

        assert await view(pact, "open", "1") == "unpaid"
        cluster.books.pay("1")
        await view(pact, "webhook", "1")

        await until(lambda: cluster.books.orders() == {"1": "paid"})


async def test_local_request_ends_with_the_errors_of_a_remote_request(site: Site) -> None:
    # Both are repeated, because a busy machine may not answer within the short timeout.
    async def times_out_with_outcome(address: str) -> bool:
        async with trypact.Client(address, request_timeout=0.2) as client:
            with pytest.raises((errors.OutcomeUnknown, errors.CoordinatorUnavailable)) as raised:
                await client.execute("order", shop.branches(has_card=False), xid="1", timeout=600)
        return getattr(raised.value, "outcome", None) is not None and "pay" in str(raised.value)

    async def names_the_installation(address: str) -> bool:
        async with trypact.Client(address, installation="0" * 16, request_timeout=0.2) as client:
            with pytest.raises(errors.CoordinatorUnavailable) as raised:
                await client.get("1")
        return "installation" in str(raised.value)

    async with site.worker() as pact:
        await view(pact, "open", "1")

        for address in (site.address, site.own_address):
            await until(partial(times_out_with_outcome, address))
            await until(partial(names_the_installation, address))
            async with trypact.Client(address) as client:
                with pytest.raises(errors.XidConflict):
                    await client.execute("order", shop.branches(has_card=True), xid="1")


@pytest.mark.usefixtures("quick_terms")
async def test_lost_lease_begins_a_new_term_and_another_worker_serves_meanwhile(
    cluster: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with cluster.worker() as pact, cluster.other_coordinator():
        await view(pact, "open", "1")
        first = cluster.own_address
        may_begin, run_term = threading.Event(), bootstrap.run_term

        @asynccontextmanager
        async def delayed_term(*arguments):
            await until(may_begin.is_set)
            async with run_term(*arguments) as running:
                yield running

        monkeypatch.setattr(bootstrap, "run_term", delayed_term)
        execute_in(
            cluster.journal, f"DELETE FROM coordinators WHERE address = '{first}' RETURNING 1"
        )
        await until(lambda: not cluster.own_address)
        cluster.books.pay("1")
        await view(pact, "webhook", "1")
        await until(lambda: cluster.books.orders() == {"1": "paid"})

        may_begin.set()
        await until(lambda: cluster.own_address)
        assert await view(pact, "buy", "2") == "paid"


async def test_recycled_workers_leave_only_the_shards_of_open_transactions(cluster: Site) -> None:
    def shards() -> int:
        return len(execute_in(cluster.journal, "SELECT id FROM shards"))

    async with cluster.worker() as pact:
        await view(pact, "open", "1")
        own = shards()
    async with cluster.other_coordinator():
        pass

    async with cluster.worker() as pact:
        await until(lambda: shards() == own + 1, period_s=0.05)
        cluster.books.pay("1")
        await view(pact, "webhook", "1")
        await until(lambda: cluster.books.orders() == {"1": "paid"})


async def test_worker_compares_a_sample_when_the_journals_clock_begins_an_interval(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    delays, every = {}, Jobs.every

    def record(jobs: Jobs, interval_s: float, step, *arguments, **options) -> None:
        delays[step.__name__] = interval_s, now_us() / 1e6 + options.get("delay_s", 0)
        every(jobs, interval_s, step, *arguments, **options)

    monkeypatch.setattr(Jobs, "every", record)
    async with site.other_coordinator():
        interval_s, first_at = delays["sample"]

    assert abs(math.remainder(first_at, interval_s)) < 5


async def test_blocked_event_loop_keeps_the_lease(cluster: Site) -> None:
    async with cluster.worker() as pact:
        heartbeats = "SELECT max(number) FROM heartbeats"
        before, address = execute_in(cluster.journal, heartbeats), cluster.own_address

        for _ in range(round(SECONDS_MAX * 10)):
            if execute_in(cluster.journal, heartbeats) != before:
                break
            block_for(0.1)

        assert execute_in(cluster.journal, heartbeats) != before
        assert (await view(pact, "buy", "1"), cluster.own_address) == ("paid", address)


async def test_order_with_blocking_handlers_settles_while_the_event_loop_is_blocked(
    site: Site,
) -> None:
    async with site.worker() as pact:
        with ThreadPoolExecutor(1) as views:
            assert (
                views.submit(shop.serve, pact.sync_client, "buy", "1").result(SECONDS_MAX) == "paid"
            )


async def test_slow_log_of_a_handlers_error_does_not_stop_the_coordinator(site: Site) -> None:
    is_sending, is_sent = threading.Event(), threading.Event()

    class Mail(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            is_sending.set()
            is_sent.wait(2 * SECONDS_MAX)

    buggy = trypact.Participant("buggy", fence=SqlAlchemyFence(site.books.engine))

    @buggy.saga("step")
    class Step:
        def try_(self, call, db):
            return None if is_sent.is_set() else 1 / 0

        def cancel(self, call, db): ...

    logger, mail = logging.getLogger("trypact.participant"), Mail(logging.ERROR)
    async with site.worker(participants=[*site.participants(), buggy]) as pact:
        logger.addHandler(mail)
        step = trypact.saga("buggy.step", {})
        failing = asyncio.create_task(pact.client.execute("order", [step]))
        try:
            await until(is_sending.is_set)
            assert await asyncio.wait_for(view(pact, "buy", "1"), SECONDS_MAX) == "paid"
        finally:
            is_sent.set()
            logger.removeHandler(mail)
        assert (await failing).confirmed


async def test_worker_with_a_locked_journal_uses_its_holder_and_then_replaces_it(
    site: Site,
) -> None:
    async with AsyncExitStack() as holder:
        await holder.enter_async_context(site.other_coordinator())
        async with site.worker() as pact:
            assert (await view(pact, "open", "1"), site.own_address) == ("unpaid", "")

            await holder.aclose()
            site.books.pay("1")
            await view(pact, "webhook", "1")

            await until(lambda: site.books.orders() == {"1": "paid"})
            # The shared address answers before the start of the term has ended.
            await until(lambda: site.own_address)


async def test_forked_child_does_not_keep_the_journal_locked(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    take_lock = sqlite_journal.take_lock
    with ExitStack() as child:

        def take_and_fork(*arguments) -> int:
            descriptor = take_lock(*arguments)
            child.callback(os.close, os.dup(descriptor))
            return descriptor

        monkeypatch.setattr(sqlite_journal, "take_lock", take_and_fork)
        async with site.other_coordinator():
            pass

        async with site.other_coordinator() as successor:
            assert successor.problem == ""


@pytest.mark.usefixtures("quick_terms")
async def test_worker_without_its_journal_starts_and_never_uses_another_installation(
    site: Site, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    staging = Site(tmp_path / "staging", f"sqlite:///{tmp_path}/volume/journal.db")
    staging.address = site.address
    async with AsyncExitStack() as production:
        await production.enter_async_context(site.other_coordinator())
        async with staging.worker(serve=False, request_timeout=0.3) as pact:
            with pytest.raises(errors.CoordinatorUnavailable, match="there is no folder"):
                await pact.client.get("1")
            assert "cannot start; will retry" in caplog.text

            await production.aclose()
            (tmp_path / "volume").mkdir()

            await until(lambda: staging.own_address)
    staging.books.close()


async def test_coordinator_surrounds_the_lifespan_and_stops_without_its_queued_calls(
    site: Site,
) -> None:
    installations = []

    @asynccontextmanager
    async def lifespan(_):
        await pact.client.ping()
        installations.append(pact.client.installation)
        yield
        late = trypact.message("shop.mail", {"xid": "1"})
        await pact.client.execute("late", [late], xid="late", wait_until="decided")

    # The thread of an earlier test's coordinator may still be ending.
    earlier = set(threading.enumerate())
    app, pact = site.application(lifespan)
    assert "trypact-coordinator" not in {each.name for each in {*threading.enumerate()} - earlier}
    async with app.router.lifespan_context(app):
        assert installations[0]

    assert site.books.differences() == []
    async with site.worker():
        await until(site.books.differences)
        assert site.books.differences() == ["1 is None with {'mail': 1}"]


async def test_first_calls_stay_in_their_process_which_finishes_them_before_it_stops(
    site: Site,
) -> None:
    new_shop, _ = site.participants(release="2")
    async with AsyncExitStack() as new_release, site.worker() as pact:
        # Under another address, the coordinator does not take it for one of its own process.
        server = await new_release.enter_async_context(new_shop.serve(coordinator=site.own_address))
        await server.wait_registered()
        for number in range(6):
            assert await view(pact, "buy", f"{number}") == "paid"
        last = await pact.client.execute(
            "order", shop.branches(has_card=True), xid="last", wait_until="decided"
        )

    assert last.confirmed
    assert set(site.books.orders().values()) == {"paid"}
    assert {frozenset(site.books.releases_of(xid)) for xid in site.books.orders()} == {
        frozenset("1")
    }


async def test_polls_stay_in_their_process(site: Site, tmp_path: Path) -> None:
    # This provider knows no payment, so a poll of the other instance would find none.
    elsewhere = Site(tmp_path / "elsewhere").books
    fence = SqlAlchemyFence(site.books.engine)
    _, payments = shop.participants(fence, Outbox(), elsewhere.provider)
    async with site.worker() as pact, payments.serve(coordinator=site.own_address) as server:
        await server.wait_registered()
        for xid in "abcd":
            assert await view(pact, "open", xid) == "unpaid"
            site.books.pay(xid)
            await view(pact, "webhook", xid)

        await until(lambda: set(site.books.orders().values()) == {"paid"})

    with elsewhere.provider.connect() as db:
        assert db.scalar(text("SELECT count(*) FROM payments")) == 0
    elsewhere.close()


async def test_worker_refuses_to_start_beside_another_installation(
    site: Site, tmp_path: Path
) -> None:
    staging = Site(tmp_path / "staging")
    staging.address = site.address
    starts = [each.other_coordinator() for each in (site, staging)]

    # They start at the same moment, so only the lock makes one of them find the other.
    results = await asyncio.gather(*(each.__aenter__() for each in starts), return_exceptions=True)

    (refusal,) = [each for each in results if isinstance(each, Exception)]
    assert "a coordinator with another journal uses this address" in str(refusal)
    with pytest.raises(errors.EndpointTaken, match="TRYPACT_SERVER"):
        async with (site, staging)[results.index(refusal)].worker():
            pass
    await starts[1 - results.index(refusal)].__aexit__(None, None, None)
    staging.books.close()


async def test_worker_refuses_to_start_at_the_address_of_another_program(site: Site) -> None:
    port = int(site.address.rpartition(":")[2])
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", port)

    async with server:
        with pytest.raises(errors.EndpointTaken, match="another process uses this address"):
            async with site.worker():
                pass


async def test_coordinator_changes_no_setting_of_the_process_and_logs_through_logging(
    site: Site, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def settings() -> object:
        return (
            [signal.getsignal(each) for each in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)],
            gc.get_threshold(),
            resource.getrlimit(resource.RLIMIT_NOFILE),
            (structlog.is_configured(), list(logging.root.handlers), dict(os.environ)),
        )

    monkeypatch.delattr(os, "umask")
    # The number of frozen objects would show nothing, because it falls when one of them is freed.
    monkeypatch.delattr(gc, "freeze")
    monkeypatch.delattr(gc, "unfreeze")
    caplog.set_level(logging.INFO, "trypact.coordinator")
    with structlog.testing.capture_logs() as structured:
        before = settings()
        async with site.worker() as pact:
            await view(pact, "buy", "1")
            assert settings() == before

    assert structured == []
    assert "coordinator started name=" in caplog.text


async def test_testing_kit_starts_neither_the_coordinator_nor_the_relay(
    site: Site, tmp_path: Path
) -> None:
    with isolated():
        async with site.worker():
            assert embedded_at(site.address) is None
            assert not [each for each in asyncio.all_tasks() if "Relay" in repr(each)]

    assert not (tmp_path / "site" / "journal.db").exists()


async def test_task_queue_starts_no_coordinator_and_uses_that_of_the_web_workers(
    site: Site,
) -> None:
    pact = flask.Trypact(Flask(__name__), journal=site.journal, coordinator=site.address)

    async with site.other_coordinator():
        await asyncio.to_thread(pact.client.ping)
        assert embedded_at(site.address) is None
    pact.client.close()


async def test_administrators_socket_passes_to_the_next_worker(cluster: Site) -> None:
    async def can_list_tokens() -> bool:
        return (await cli.run("token", "list", server=cluster.address)).code == 0

    async with AsyncExitStack() as first:
        await first.enter_async_context(cluster.other_coordinator())
        async with cluster.other_coordinator():
            create = ("token", "create", "ada", "--scope", "admin")
            assert (await cli.run(*create, server=cluster.address)).code == 0
            await first.aclose()

            await until(can_list_tokens, period_s=0.1)


async def has_lost_history(site: Site) -> bool:
    return "The journal has lost history" in await findings(site)


def has_read_all_fences(site: Site) -> bool:
    with closing(sqlite3.connect(site.journal.removeprefix("sqlite:///"))) as db:
        (stored,) = db.execute("SELECT content FROM objects WHERE kind = 'unread'").fetchone()
    return b"since" not in stored


async def serve_one_order(site: Site, verb: str, xid: str, *, reads_fences: bool = True) -> None:
    """Run a worker that stops after the check of the fences at its start, or before that check."""

    async def read_nothing(check: FenceCheck) -> None:
        pass

    with pytest.MonkeyPatch.context() as patch:
        if not reads_fences:
            patch.setattr(FenceCheck, "advance", read_nothing)
        async with site.worker() as pact:
            await view(pact, verb, xid)
            await until(lambda: not site.books.differences())
            if reads_fences:
                await until(partial(has_read_all_fences, site), period_s=0.05)


@pytest.mark.usefixtures("quick_terms")
@pytest.mark.parametrize(
    ("verb", "clears_id", "has_alarm"),
    [("open", False, True), ("open", True, False), ("buy", False, False)],
)
async def test_new_journal_raises_the_alarm_only_beside_open_branches_of_the_same_fence(
    site: Site, tmp_path: Path, verb: str, clears_id: bool, has_alarm: bool
) -> None:
    await serve_one_order(site, verb, "1")
    if clears_id:
        with site.books.engine.begin() as db:
            db.execute(text("UPDATE trypact_fence SET reason = '' WHERE xid = ''"))
    site.journal = f"sqlite:///{tmp_path}/new.db"

    async with site.worker():
        await until(partial(has_read_all_fences, site), period_s=0.05)
        await until(lambda: site.own_address)
        assert await has_lost_history(site) == has_alarm


@pytest.mark.usefixtures("quick_terms")
@pytest.mark.parametrize("reads_fences", [True, False])
async def test_restored_journal_raises_the_alarm(
    site: Site, tmp_path: Path, reads_fences: bool
) -> None:
    await serve_one_order(site, "buy", "1", reads_fences=reads_fences)
    # With the lock file, so that only the fences show the loss.
    backup = [shutil.copy(tmp_path / f"site/journal.db{end}", tmp_path) for end in ("", ".lock")]
    await serve_one_order(site, "buy", "2")
    for file in backup:
        shutil.copy(file, tmp_path / "site")

    async with site.worker():
        await until(partial(has_lost_history, site), period_s=0.1)


@pytest.mark.usefixtures("quick_terms")
async def test_new_journal_raises_the_alarm_even_if_its_first_worker_has_not_read_the_fences(
    site: Site, tmp_path: Path
) -> None:
    await serve_one_order(site, "open", "1")
    site.journal = f"sqlite:///{tmp_path}/new.db"
    await serve_one_order(site, "buy", "2", reads_fences=False)

    async with site.worker():
        await until(partial(has_lost_history, site), period_s=0.1)


async def test_coordinator_of_another_machine_becomes_a_finding_when_it_stays(
    cluster: Site, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(other_machines, "INTERVAL_S", 0.05)
    overlaps = []

    def extend_overlap(file: Path, now: int) -> float:
        overlaps.append(extend(file, now))
        return overlaps[-1]

    extend = other_machines.extend_overlap
    monkeypatch.setattr(other_machines, "extend_overlap", extend_overlap)
    # Nothing listens at its address on this machine. Its lease is long, because the start of a
    # worker blocks its event loop.
    replica = Settings(
        journal=cluster.journal,
        listen="127.0.0.1:0",
        advertise=free_address(),
        owner="replica",
        lease_ms=30_000,
        admin_socket=OFF,
    )
    async with bootstrap.running(replica):
        async with cluster.worker() as pact:
            assert await view(pact, "buy", "1") == "paid"
            await until(lambda: len(overlaps) >= 2)
            assert "Another machine" not in await findings(cluster)
        # The next worker must continue the measurement, because each may be recycled early.
        monkeypatch.setattr(other_machines, "OVERLAP_S_MAX", overlaps[-1])
        overlaps.clear()

        async with cluster.worker():
            await until(lambda: "another machine uses this journal" in caplog.text)
            assert "uses the journal of this application: replica." in await findings(cluster)

    assert overlaps[0] > other_machines.OVERLAP_S_MAX > 0


def test_overlap_with_another_machine_begins_again_after_a_long_pause(runtime_folder: Path) -> None:
    file = runtime_folder / "trypact" / "overlap"
    seconds = (1000, 1030, 1060, 1091, 1092, 5)

    lengths = [other_machines.extend_overlap(file, each * 1_000_000) for each in seconds]

    assert lengths == [0, 30, 60, 0, 1, 0]


@pytest.mark.soak
async def test_killed_worker_is_not_taken_for_another_machine(
    cluster: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(other_machines, "INTERVAL_S", 0.01)
    monkeypatch.setattr(other_machines, "OVERLAP_S_MAX", 0)
    is_refused, refusals = other_machines.OtherMachines._is_refused, []

    async def counting(*arguments) -> bool:
        refusals.append(await is_refused(*arguments))
        return refusals[-1]

    monkeypatch.setattr(other_machines.OtherMachines, "_is_refused", counting)
    # It has a lease, but neither a port nor heartbeats.
    killed = open_journal(cluster.journal)
    await killed.open("killed", free_address())

    async with cluster.worker():
        await until(lambda: sum(refusals) >= 3)
        assert "Another machine" not in await findings(cluster)
    await killed.close()


@pytest.mark.soak
@pytest.mark.processes
async def test_server_shares_the_address_only_with_workers_that_have_its_journal(
    cluster: Site, postgres_server, runtime_folder: Path
) -> None:
    environment = {"XDG_RUNTIME_DIR": str(runtime_folder)}
    other_journal = postgres_server.create_database()
    async with AsyncExitStack() as stack:
        async with cluster.worker() as pact:
            await view(pact, "open", "1")
            refused = await cli.run_process(
                "serve", "--listen", cluster.address, "--journal", other_journal
            )
            server, address = await asyncio.to_thread(
                start_coordinator, cluster.journal, cluster.address, environment
            )
            stack.callback(server.kill)
        async with cluster.worker(journal=None) as pact:
            cluster.books.pay("1")
            await view(pact, "webhook", "1")
            await until(lambda: cluster.books.orders() == {"1": "paid"})
            await until(lambda: not cluster.books.differences())
        await until(lambda: any(runtime_folder.glob("trypact/*.sock")))

    postgres_server.drop_database(other_journal)
    assert address == cluster.address
    assert "a coordinator with another journal uses this address" in refused.error


async def test_server_refuses_an_address_that_another_program_offers_to_share(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared_address, "_START_WAIT_S", 0)
    settings = Settings(
        journal=site.journal,
        listen="127.0.0.1:0",
        shared_listen=site.address,
        checks_listeners=True,
    )
    # Like each server of gRPC by default.
    port = int(site.address.rpartition(":")[2])
    program = await asyncio.start_server(
        lambda _, writer: writer.close(), "127.0.0.1", port, reuse_port=True
    )

    async with program:
        with pytest.raises(CannotListen, match="another process uses this address"):
            async with bootstrap.running(settings):
                pass


def test_server_shares_only_a_loopback_address() -> None:
    port = free_port()

    with socket.create_server(("127.0.0.1", port), reuse_port=True):
        assert is_shared(f"127.0.0.1:{port}")
        assert not is_shared(f"0.0.0.0:{port}")


async def test_worker_starts_beside_a_server_that_has_the_address_and_the_journal(
    cluster: Site,
) -> None:
    settings = Settings(journal=cluster.journal, listen=cluster.address, admin_socket=OFF)

    async with bootstrap.running(settings), cluster.worker() as pact:
        assert await view(pact, "buy", "1") == "paid"


async def test_settings_come_from_the_variables_and_the_file_of_a_server(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "trypact.toml"
    file.write_text('default-timeout = "1ms"\nhttp-listen = "127.0.0.1:1"\n')
    monkeypatch.setenv("TRYPACT_CONFIG", str(file))

    async with site.worker() as pact:
        with pytest.raises(errors.TransactionCancelled):
            await pact.client.execute("order", shop.branches(has_card=False))

    assert "ignores some settings settings='http-listen'" in caplog.text
    file.unlink()
    with pytest.raises(errors.InvalidRequest, match=r"TRYPACT_CONFIG \(.*\) cannot be read"):
        async with site.worker():
            pass


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"journal": "memory:"}, "is not persistent"),
        ({"journal": "journal.db"}, "is not a journal URL; use sqlite:///file.db"),
        ({"journal": "sqlite://journal.db"}, "needs three slashes"),
        ({"journal": Path("journal.db")}, "journal must be a URL"),
        ({"coordinator": "192.0.2.1:7000"}, "must be a loopback address"),
        ({"coordinator": "127.0.0.1:1,127.0.0.1:2"}, "must be one loopback address"),
        ({"outbox": "outbox"}, "outbox must be a trypact.outbox.Outbox"),
        ({"participants": []}, "outbox requires a participant"),
    ],
)
async def test_invalid_argument_stops_the_worker_with_its_cause(
    site: Site, arguments: dict[str, object], message: str
) -> None:
    with pytest.raises(errors.InvalidRequest, match=message):
        async with site.worker(**arguments):
            pass

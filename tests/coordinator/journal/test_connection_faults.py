"""Faults between a journal and its server: lost requests and replies, silence, lost history."""

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import AsyncExitStack, aclosing
from urllib.parse import urlsplit

import pytest
from trypact_coordinator.core.errors import JournalUnavailable, OwnershipLost, SchemaMismatch
from trypact_coordinator.journal import maintenance, open_journal
from trypact_coordinator.journal.clustered import database as deadlines
from trypact_coordinator.journal.mysql import database as mysql
from trypact_coordinator.journal.postgres import database as postgres
from trypact_coordinator.journal_conformance.audit import entry, pause, verified
from trypact_coordinator.journal_conformance.sample_transactions import created, decided, write
from trypact_coordinator.ports import Health, Heartbeat, Instance, Journal, WriteStatus

from tests.support.servers.proxy import Cut, Proxy
from tests.support.servers.sql import execute

pytestmark = pytest.mark.long

APPLIED, CONFLICT = WriteStatus.APPLIED, WriteStatus.CONFLICT


@pytest.fixture(params=["postgres", "mariadb", "mysql"])
def url(request: pytest.FixtureRequest) -> str:
    return str(request.getfixturevalue(f"{request.param}_url"))


@pytest.fixture
async def proxy(url: str) -> AsyncIterator[Proxy]:
    """A proxy whose cuts hit the request with the commit."""
    async with Proxy(urlsplit(url).port or 0) as running:
        running.marker = b"COMMIT;" if url.startswith("mysql") else b""
        yield running


@pytest.fixture
async def journal(url: str, proxy: Proxy) -> AsyncIterator[Journal]:
    """An open journal whose connections go through the proxy."""
    journal = open_journal(proxy.url(url))
    await journal.open("me")
    yield journal
    await journal.close()


async def open_error(url: str, error: type[Exception]) -> str:
    with pytest.raises(error) as caught:
        await open_journal(url).open("me")
    return str(caught.value)


# ---------------------------------------------------------------- unknown commits


@pytest.mark.parametrize("cut", [Cut.REQUEST, Cut.REPLY])
async def test_batch_is_applied_once_when_its_commit_is_cut(
    journal: Journal, url: str, proxy: Proxy, cut: Cut
) -> None:
    existing, paused, first = created("existing"), created("paused"), created("x", name="first")
    await journal.append([write(existing), write(paused), write(first)])
    proxy.next_cut = cut
    batch = [created("new"), decided(existing), created("x", name="second")]
    assert (await journal.append(list(map(write, batch)))).statuses == (APPLIED, APPLIED, CONFLICT)
    proxy.next_cut, proxy.marker = cut, b"COMMIT"
    assert (await journal.append([write(pause(paused))])).statuses == (APPLIED,)

    assert proxy.cuts == 2
    assert await journal.load("existing") == decided(existing).transaction
    assert await journal.load("x") == first.transaction
    assert execute(url, "SELECT count(*) FROM transactions") == [(4,)]
    assert await verified(journal) == 1


async def test_shards_are_known_when_the_reply_of_their_takeover_is_lost(
    journal: Journal, url: str, proxy: Proxy
) -> None:
    other = open_journal(url)
    shards = (await other.open("other")).shards
    await other.close()
    proxy.next_cut = Cut.REPLY
    with pytest.raises(JournalUnavailable):
        await journal.cluster.take_over(99)
    assert set(await journal.cluster.take_over(0)) == set(shards)
    assert await journal.cluster.take_over(0) == []


async def test_batch_is_committed_after_a_write_was_cancelled(journal: Journal, url: str) -> None:
    saving = asyncio.create_task(journal.objects.save(Instance("shop", "a", "a:1", (), 0), entry()))
    await asyncio.sleep(0)
    saving.cancel()
    await asyncio.wait([saving])

    assert (await journal.append([write(created("x"))])).statuses == (APPLIED,)
    assert execute(url, "SELECT count(*) FROM transactions") == [(1,)]


async def test_reconnected_coordinator_stops_when_its_lease_has_ended(
    journal: Journal, url: str, proxy: Proxy
) -> None:
    execute(url, "DELETE FROM coordinators")
    proxy.close_connections()
    with pytest.raises(OwnershipLost, match="lease on the journal has ended"):
        await journal.append([write(created("x"))])
    assert await journal.load("x") is None


async def test_exchange_is_complete_after_a_removal_and_after_a_reconnect(
    journal: Journal, url: str, proxy: Proxy
) -> None:
    kept, removed = (Instance("bank", name, "bank:1", (), 0) for name in ("kept", "removed"))
    other = open_journal(url)
    await other.open("other")
    await other.objects.save(kept)
    assert (await journal.cluster.exchange_instances([])).is_complete
    changes = await journal.cluster.exchange_instances([Heartbeat("bank", "kept", 1)])
    assert (changes.is_complete, changes.heartbeats) == (False, [Heartbeat("bank", "kept", 1)])

    await journal.objects.save(removed)
    await other.objects.delete(removed)
    changes = await journal.cluster.exchange_instances([])
    assert (changes.is_complete, changes.instances) == (True, [kept])

    proxy.close_connections()
    await journal.append([write(created("x"))])
    assert (await journal.cluster.exchange_instances([])).is_complete
    await other.close()


# ---------------------------------------------------------------- lost history

LOSSES = {
    "heartbeat": ("UPDATE heartbeats SET number = number - 1", "batch 1 was durable"),
    "record": ("DELETE FROM transactions", "transaction x had version 1"),
    "takeover": ("UPDATE shards SET holder = 99", "16 shards were taken over"),
}


@pytest.mark.parametrize("lost", LOSSES)
async def test_reconnected_coordinator_detects_lost_history(
    journal: Journal, url: str, proxy: Proxy, lost: str
) -> None:
    statement, found = LOSSES[lost]
    await journal.cluster.renew()
    await journal.append([write(created("x"))])
    execute(url, statement)
    proxy.close_connections()

    with pytest.raises(OwnershipLost, match=f"lost history: {found}"):
        await journal.append([write(created("z"))])

    await journal.close()
    assert found in (await journal.open("me")).loss
    assert await journal.load("z") is None


@pytest.mark.one_case
@pytest.mark.parametrize("lost", LOSSES)
async def test_heartbeat_hides_no_loss_when_only_its_connection_is_replaced(
    journal: Journal, url: str, lost: str
) -> None:
    statement, found = LOSSES[lost]
    await journal.cluster.renew()
    await journal.append([write(created("x"))])
    execute(url, statement)
    await journal._writer._heartbeats.close()

    with pytest.raises(OwnershipLost, match=f"lost history: {found}"):
        await journal.cluster.renew()


async def test_heartbeat_detects_a_loss_when_its_connection_survives(
    journal: Journal, url: str
) -> None:
    await journal.cluster.renew()
    execute(url, LOSSES["heartbeat"][0])

    with pytest.raises(OwnershipLost, match="lacks the durable batch 1"):
        await journal.cluster.renew()


@pytest.mark.parametrize("lost", ["heartbeat", "record"])
async def test_next_term_detects_history_that_was_lost_between_the_terms(
    journal: Journal, url: str, lost: str
) -> None:
    statement, found = LOSSES[lost]
    await journal.cluster.renew()
    await journal.append([write(created("x"))])
    await journal.close()
    execute(url, statement)
    assert found in (await journal.open("me")).loss


async def test_next_term_shows_that_the_journal_was_marked_as_restored(
    journal: Journal, url: str
) -> None:
    await journal.close()
    await maintenance.mark_restored(url, "me")
    assert "restored from a backup" in (await journal.open("me")).loss


@pytest.mark.parametrize("is_taken_over", [False, True])
async def test_journal_reports_no_loss_when_its_lease_ends_during_the_check(
    journal: Journal, url: str, monkeypatch: pytest.MonkeyPatch, is_taken_over: bool
) -> None:
    other = open_journal(url)
    await other.open("other")
    member, _ = sorted(await journal.cluster.renew(), key=lambda each: each.epoch)

    async def slow_check() -> None:
        assert await other.cluster.end_lease(member)
        assert not is_taken_over or await other.cluster.take_over(99)

    monkeypatch.setattr(journal, "_require_last_flushed", slow_check)
    await journal._writer._heartbeats.close()
    try:
        with pytest.raises(OwnershipLost, match="lease on the journal has ended"):
            await journal.cluster.renew()
        assert (await other.cluster.read_status()).loss == ""
    finally:
        await other.close()


async def test_idle_journal_reports_no_loss_when_its_last_batch_was_pruned(
    journal: Journal, url: str, proxy: Proxy
) -> None:
    await journal.append([write(created("old"))])
    for _ in range(101):
        await journal.cluster.renew(Health())
    execute(url, "DELETE FROM transactions")
    proxy.close_connections()

    assert (await journal.append([write(created("new"))])).statuses == (APPLIED,)


async def test_journal_rejects_a_database_with_another_journal_after_a_restart(
    journal: Journal, url: str, proxy: Proxy
) -> None:
    execute(url, "UPDATE term SET journal_id = 'another'")
    proxy.close_connections()
    # PostgreSQL shows a restart. MySQL does not, so each of its connections checks the journal.
    journal._database._server = deadlines.Server("earlier run", "")

    for operation in (journal.load("x"), journal.append([write(created("x"))])):
        with pytest.raises(JournalUnavailable, match="has another journal now"):
            await operation


# ---------------------------------------------------------------- the environment


@pytest.mark.soak
async def test_all_connections_give_up_when_the_server_hangs(
    journal: Journal, url: str, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def copy(session: AsyncExitStack) -> None:
        async with session:
            term = {"epoch": 1, "incarnation": "", "batch": 1, "loss": "", "lost_epoch": 0}
            await copying.write("copy_term", [term])

    url, backend = proxy.url(url), maintenance.backend(url)
    await journal.append([write(created("before"))])
    await asyncio.gather(*(journal.load("before") for _ in range(3)))
    async with asyncio.timeout(50), aclosing(backend.read(url)) as verifying:
        await anext(verifying)
        session, commit = AsyncExitStack(), AsyncExitStack()
        copying = await session.enter_async_context(backend.session(url))
        await commit.enter_async_context(backend.session(url))
        with monkeypatch.context() as shorter:
            shorter.setattr(deadlines, "_SILENCE_S_MAX", 0.5)
            shorter.setitem(postgres._CONNECT, "connect_timeout", 2)
            shorter.setattr(mysql, "CONNECT_TIMEOUT_S", 0.5)
            proxy.is_silent = True
            work: dict[str, Awaitable[object]] = {
                "append": journal.append([write(created("x"))]),
                "load": journal.load("x"),
                "verify": anext(verifying),
                "copy": copy(session),
                "commit": commit.aclose(),
                "migrate": maintenance.migrate(url),
                "open": open_journal(url).open("other"),
            }
            errors = await asyncio.gather(*work.values(), return_exceptions=True)

        for name, error in zip(work, errors, strict=True):
            assert isinstance(error, JournalUnavailable), (name, error)
            assert f"127.0.0.1:{proxy.port} does not respond" in str(error), name
        proxy.is_silent = False
        assert (await journal.append([write(created("x"))])).statuses == (APPLIED,)
        assert await journal.load("x") is not None


async def test_connection_error_names_the_cause_and_omits_the_password(url: str) -> None:
    scheme = urlsplit(url).scheme
    message = await open_error(f"{scheme}://ann:secret@127.0.0.1:1/journal", JournalUnavailable)
    assert f"{scheme}://ann:***@127.0.0.1:1/journal cannot be reached" in message
    assert "nothing listens on 127.0.0.1:1. Is" in message
    assert "secret" not in message

    message = await open_error(f"{url.rpartition('/')[0]}/nothing", JournalUnavailable)
    assert 'database "nothing" does not exist. Create it' in message


@pytest.mark.parametrize(
    "statement", [b"SET unknown = 1", b"SET datestyle = 1"], ids=["name", "value"]
)
async def test_connection_error_distinguishes_a_rejected_statement(
    url: str, statement: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """PostgreSQL reports the second statement as invalid data."""
    for module in (mysql, postgres):
        monkeypatch.setitem(module.SQL, "describe_server", statement)
    message = await open_error(url, JournalUnavailable)
    assert "has rejected a statement: " in message
    assert "cannot be reached" not in message


async def test_database_with_other_tables_is_rejected_unchanged(url: str) -> None:
    execute(url, "CREATE TABLE songs (title text)")
    assert "but no journal" in await open_error(url, SchemaMismatch)
    schema = "database()" if url.startswith("mysql") else "current_schema()"
    tables = f"SELECT table_name FROM information_schema.tables WHERE table_schema = {schema}"
    assert execute(url, tables) == [("songs",)]


async def test_database_with_only_an_extension_becomes_a_journal(postgres_url: str) -> None:
    execute(postgres_url, "CREATE EXTENSION pg_stat_statements")
    await maintenance.migrate(postgres_url)
    assert execute(postgres_url, "SELECT count(*) FROM transactions") == [(0,)]


async def test_schema_of_a_newer_release_is_rejected(url: str) -> None:
    newer = (await maintenance.migrate(url)).version_after + 1
    execute(url, f"INSERT INTO journal_migrations VALUES ({newer}, 'newer', now())")
    message = await open_error(url, SchemaMismatch)
    assert f"schema version {newer}" in message
    assert "newer trypact" in message

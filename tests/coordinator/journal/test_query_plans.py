"""No statement reads a large part of a table, whatever the statistics of PostgreSQL show.

The server reports the plan of each statement of the journal, with the number of pages it has read.
"""

import json
import re
from typing import Any

import pytest
from msgspec.structs import replace
from psycopg import AsyncConnection
from psycopg.errors import Diagnostic
from trypact_coordinator.audit import AuditEntry, AuditQuery
from trypact_coordinator.journal import sql_journal
from trypact_coordinator.journal.clustered.database import Database
from trypact_coordinator.journal.postgres.journal import PostgresJournal
from trypact_coordinator.journal.schema import load_queries
from trypact_coordinator.journal_conformance.sample_transactions import (
    T0,
    closed,
    created,
    decided,
    next_version,
    write,
)
from trypact_coordinator.ports import Alert, Instance, Query

from tests.coordinator.journal.cases import SEARCHES

pytestmark = pytest.mark.postgres

EXPLAIN = """
DO $$ DECLARE setting text; BEGIN
    FOREACH setting IN ARRAY ARRAY[
        'session_preload_libraries = auto_explain', 'auto_explain.log_min_duration = 0',
        'auto_explain.log_level = notice', 'auto_explain.log_format = json',
        'auto_explain.log_analyze = on', 'auto_explain.log_buffers = on',
        'auto_explain.log_timing = off'
    ] LOOP EXECUTE format('ALTER DATABASE %I SET %s', current_database(), setting); END LOOP;
END $$
"""
# With these rows, whose keys are long, a scan of any table reads several times `PAGES_MAX`.
ROWS, PAGES_MAX = 2_000, 120
FILL = f"""
WITH numbers AS (SELECT generate_series({{first}}, {{last}}) AS n), transactions AS (
    INSERT INTO transactions (
        xid, due_at, created_at, name, state, version, epoch, write_id, settled_at, cause, paused,
        labels, participants, spec, progress, shard, last_event_at
    )
    SELECT
        rpad(concat(n, '-', due_at), 128, '-'), due_at, {T0} + n, 'order.submit', 4, 3, 1, 1,
        {3 * T0}, NULL, false, ARRAY['order ' || n], ARRAY['inventory'], '', '', 7,
        CASE WHEN due_at IS NULL THEN {3 * T0} END
    FROM numbers, unnest(ARRAY[{{due_at}}]::bigint[]) AS due_at
), outcomes AS (
    INSERT INTO outcomes
    SELECT rpad(n::text, 128, '+'), 4, {3 * T0} + n, '', '', '', '' FROM numbers
), attachments AS (
    INSERT INTO attachments SELECT rpad(n::text, 128, '*'), 0, repeat('-', 900)::bytea FROM numbers
), audit AS (
    INSERT INTO audit
    SELECT 0, n, {3 * T0} + n, '', '', '', '', repeat('-', 900), '', '', '', '', '', '', ''
    FROM numbers
)
INSERT INTO objects (kind, key, content, saved_by, changed_by)
SELECT 'instance', rpad(n::text, 500, '-'), '', '1', '1' FROM numbers
"""
CLOSED, WAITING = "NULL", str(3 * T0)
BOTH = f"{CLOSED}, {WAITING}"
# The rows at the time of ANALYZE. Pruning empties a table when the load pauses.
BEFORE_ANALYZE = {
    "empty": "SELECT",
    "two rows": FILL.format(first=-2, last=-1, due_at=BOTH),
    "emptied": FILL.format(first=-300, last=-1, due_at=BOTH)
    + "; DELETE FROM transactions; DELETE FROM outcomes; DELETE FROM objects"
    + "; DELETE FROM attachments",
    "closed only": FILL.format(first=-300, last=-1, due_at=CLOSED),
    "waiting only": FILL.format(first=-300, last=-1, due_at=WAITING),
}
GROWING = re.compile(
    r"(FROM|INTO|UPDATE|JOIN|,) (transactions|outcomes|audit|objects|attachments)\b"
)
# Statements that return or count all rows of a kind, and those that copy or verify a journal.
READ_ALL = {
    *("count_open", "count_open_by_coordinator", "objects", "all_objects", "count_instances"),
    *("count_rows", "without_shard", "rows_after", "outcomes_after"),
    *("attachments_after", "copy_attachment", "last_attachments", "delete_attachments_from"),
    *("copy_transaction", "copy_outcome", "count_tables"),
}


async def convert(journal: PostgresJournal, xid: str) -> None:
    """Execute the statements of a conversion, whose conditions match no row."""
    await journal.fetch("progress", {"xid": xid})
    row = {"xid": xid, "version": 0, "spec": b"", "progress": b"", "cause": "", "last_event_at": 0}
    for table in ("transactions", "outcomes"):
        await journal.fetch(f"{table}_to_convert", {"after": "", "format": b"", "limit": 2})
        await journal.commit([(f"convert_{table}", {name: [row[name]] for name in row})])


async def use(journal: PostgresJournal, xid: str) -> None:
    """Execute each statement for a few rows."""
    a, b = created(xid, at=1), created(f"{xid}2", at=1)
    for batch in (
        [a],
        [b, decided(a)],
        [closed(decided(a)), decided(b)],
        [a, closed(decided(b))],
    ):
        await journal.append([write(record) for record in batch])
    first = created(f"{xid}3", branches=(), interactive=True)
    await journal.append([write(first)])
    attaching = replace(next_version(first, attachments=(b"value",)), admits=True, attaches=1)
    await journal.append([write(attaching)])
    await journal.load(f"{xid}3")
    await convert(journal, xid)
    await journal._require_last_flushed()
    await journal._writer.run_named("unlocked_xids", xids=json.dumps([xid]))
    await journal._writer.run_named("has_original_rows", kinds=["tables", "terms"])
    await journal.load(xid)
    await journal.existing_xids([xid, "unknown"])
    await journal.decisions([xid, "unknown"])
    await journal.in_flight(7, "", 2)
    await journal.due(2 * T0, (0, ""), 2)
    await journal.fetch("count_stuck", {})
    await journal.causes()
    for query in (*SEARCHES, Query(labels=(("order", "7"),), name="order.submit", open=True)):
        await journal.find(query, "", 2)
    await journal.count(Query(labels=(("order", "7"),)), "", 2)
    await journal.find(Query(labels=(("order", "7"),)), "", 2)
    await journal.fetch("labels_between", {"since": 0, "until": 2 * T0, "limit": 2})
    assert (await journal.prune(2 * T0, 2)).count == 2
    assert (await journal.delete_outcomes(2 * T0, 2)).count == 2

    await journal.audit.write(AuditEntry(1, "ann", "retry", xid))
    await journal.audit.find(AuditQuery(), (4 * T0, 0, 0), 2)
    await journal.audit.rows_before((9, 0), 2)
    assert (await journal.audit.prune(2, 2, 1)).count in (1, 2)

    instance, alert = Instance("bank", xid, "bank:1", (), 1), Alert(xid, "", 1)
    await journal.objects.save(instance)
    await journal.objects.all(Instance, "bank ")
    for previous, new in ((None, alert), (alert, alert), (alert, None)):
        assert await journal.objects.compare_and_set(previous, new)
    # As in the commit of an audited change.
    row = {"kind": "alert", "key": xid, "content": b"", "previous": b""}
    await journal.commit([(name, row) for name in ("add_object", "replace_object")])
    heartbeats = {"keys": [instance.key], "heartbeats": [b""]}
    await journal.run_with_lease("save_heartbeats", heartbeats)
    await journal.fetch("changed_objects", {"since": str(1 << 40)})
    await journal.objects.delete(instance)
    await journal.cluster.delete_empty_shards()


def names_in(text: str, statements: dict[str, str]) -> set[str]:
    """Return the names of the statements that are part of a text which the server has executed."""
    return {
        name
        for name, statement in statements.items()
        if all(part in text for part in re.split(r"%\(\w+\)[sb]|\{\w+\}", statement))
    }


@pytest.mark.parametrize("statistics", BEFORE_ANALYZE)
async def test_statements_read_few_pages_when_tables_have_grown_since_analyze(
    postgres_url: str, monkeypatch: pytest.MonkeyPatch, statistics: str
) -> None:
    plans: list[dict[str, Any]] = []
    connect, sessions = Database.connect, list[Any]()

    def on_notice(notice: Diagnostic) -> None:
        if plan := (notice.message_primary or "").partition("plan:")[2]:
            plans.append(json.loads(plan))

    async def connect_and_listen(database: Database, *arguments: Any) -> Any:
        sessions.append(await connect(database, *arguments))
        sessions[-1].add_notice_handler(on_notice)
        return sessions[-1]

    monkeypatch.setattr(Database, "connect", connect_and_listen)
    # A search by label reads this many rows to choose its index, however large the table is.
    monkeypatch.setattr(sql_journal, "FEW_ROWS", 5)
    journal = PostgresJournal(postgres_url)
    async with await AsyncConnection.connect(postgres_url, autocommit=True) as admin:
        await admin.execute(EXPLAIN)
        await journal.open("me")
        await admin.execute(BEFORE_ANALYZE[statistics].encode())
        await admin.execute("ANALYZE transactions, attachments, outcomes, audit, objects, shards")
        # The second execution prepares a statement, and its plan is then cached.
        for xid in "ab":
            await use(journal, xid)
        await admin.execute(FILL.format(first=1, last=ROWS, due_at=BOTH).encode())
        await admin.execute("INSERT INTO shards VALUES (7, 1), (8, 1)")
        await admin.execute("SELECT gin_clean_pending_list('transactions_labels')")
    plans.clear()
    await use(journal, "cached")
    for session in sessions:
        await session.execute("DISCARD PLANS")
    await use(journal, "planned")
    await journal.close()

    statements = {n: sql for n, sql in load_queries("postgres").items() if GROWING.search(sql)}
    pages = dict.fromkeys(statements.keys() - READ_ALL, 0)
    for each in plans:
        read = each["Plan"]["Shared Hit Blocks"] + each["Plan"]["Shared Read Blocks"]
        for name in names_in(each["Query Text"], statements) - READ_ALL:
            pages[name] = max(pages[name], read)
    assert {name: read for name, read in pages.items() if not 0 < read < PAGES_MAX} == {}

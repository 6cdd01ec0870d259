-- The queries that replace those of MySQL on Vitess, and further ones; see mysql/vitess.
-- No query may need one snapshot of a table with an xid and of a table without one. A union of
-- `transactions` and `outcomes` must be one route, or it could miss a row that is being pruned.

-- name: write_lease
-- This must be a commit's first statement, so that the shard with the lease commits first.
-- vtgate moves a session to a new primary without an error. So this query and the next one change
-- no row there until the writer has reconnected, and has confirmed the new timeline.
UPDATE coordinators SET writes = %(number)s
WHERE epoch = %(lease_epoch)s AND writes >= %(acknowledged)s AND writes < %(number)s
    AND timeline = @@server_uuid;
SELECT (SELECT 1 UNION ALL SELECT 1 FROM DUAL WHERE row_count() = 0);

-- name: save_heartbeat
UPDATE heartbeats SET number = %(number)s, health = %(health)s
WHERE epoch = %(lease_epoch)s AND number BETWEEN %(last)s AND %(number)s AND (
    SELECT writes FROM coordinators WHERE epoch = %(lease_epoch)s AND timeline = @@server_uuid
) IS NOT NULL;

-- name: wait_for_locks
SET innodb_lock_wait_timeout = 10;

-- name: commit_in_two_phases
SET transaction_mode = 'twopc';

-- name: describe_server
-- The sessions of MySQL belong to no client, so a statement counts as active while Vitess replies.
SET transaction_mode = 'multi', sql_select_limit = DEFAULT;
SHOW VARIABLES WHERE Variable_name IN (%(variables)s);
SELECT 1, 1 FROM DUAL WHERE false;
SELECT true, 0, '';

-- name: idle_session
SELECT 1 FROM DUAL WHERE false;

-- name: keyspaces
SHOW VSCHEMA KEYSPACES;

-- name: route
VEXPLAIN PLAN SELECT 1 FROM {table};

-- name: vindexes
SHOW VSCHEMA VINDEXES ON `{keyspace}`.{table};

-- name: all_shards
-- VEXPLAIN QUERIES runs its statement, so this query and the next one select no row.
VEXPLAIN QUERIES SELECT 1 FROM marks WHERE slot < 0;

-- name: shards_with_marks
VEXPLAIN QUERIES SELECT 1 FROM marks WHERE slot < 0 AND xid IN (%(xids)s);

-- name: has_marks
SELECT 1 FROM information_schema.tables
WHERE table_schema = database() AND table_name = 'last_marks';

-- name: create_marks
CREATE TABLE IF NOT EXISTS marks (
    slot int,
    xid varchar(128),
    epoch bigint NOT NULL,
    number bigint NOT NULL,
    is_taken_over boolean NOT NULL DEFAULT false,
    PRIMARY KEY (slot, xid),
    KEY marks_epoch (epoch)
) {table_options};
CREATE TABLE IF NOT EXISTS last_marks (
    epoch bigint PRIMARY KEY,
    slot int NOT NULL UNIQUE,
    number bigint NOT NULL
) {table_options};

-- name: used_slots
SELECT slot FROM last_marks WHERE number >= 0 OR epoch IN (SELECT epoch FROM coordinators);

-- name: reserve_slot
-- The number is negative until the marks exist. The row replaces that of a start that has failed.
REPLACE INTO last_marks (epoch, slot, number) VALUES (%(lease_epoch)s, %(slot)s, -1);

-- name: insert_marks
-- For the NULL, see `advance_marks`.
INSERT INTO marks (slot, xid, epoch, number) VALUES %(marks)s
ON DUPLICATE KEY UPDATE
    epoch = if(epoch < VALUES(epoch), VALUES(epoch), NULL), number = 0, is_taken_over = false;

-- name: begin_marks
-- Losing any earlier commit would also lose the new term's marks, so those of ended terms can go.
UPDATE last_marks SET number = 0 WHERE epoch = %(lease_epoch)s;
DELETE FROM last_marks WHERE epoch < %(lease_epoch)s
    AND epoch NOT IN (SELECT epoch FROM coordinators UNION SELECT holder FROM shards);

-- name: advance_marks
-- If a prepared commit loses its session, its tablet runs its statements again after the next
-- restart, when they could overwrite later records. The NULL makes them fail then. That needs a
-- row, so the marks of an ended term are not deleted, but reused by the next term in their slot.
UPDATE marks SET number = if(
    epoch = %(lease_epoch)s AND number < %(number)s AND NOT is_taken_over, %(number)s, NULL
) WHERE slot = %(slot)s;

-- name: save_mark
UPDATE last_marks SET number = %(number)s WHERE epoch = %(lease_epoch)s AND number < %(number)s;

-- name: saved_marks
SELECT epoch, number FROM last_marks WHERE number >= 0;

-- name: stored_marks
SELECT epoch, count(*), min(number) FROM marks GROUP BY epoch;

-- name: is_marked
-- A locking read returns the current row, instead of the row in the transaction's snapshot.
SELECT 1 FROM last_marks WHERE epoch = %(epoch)s LOCK IN SHARE MODE;

-- name: newest_marked_epoch
SELECT coalesce(max(epoch), 0) FROM marks;

-- name: lacks_epoch
SELECT 1 FROM term WHERE id = 1 AND epoch < %(epoch)s;

-- name: advance_lost_epoch
UPDATE term SET epoch = %(epoch)s, lost_epoch = %(epoch)s WHERE id = 1 AND epoch < %(epoch)s;

-- name: report_loss
DELETE FROM coordinators;
DELETE FROM last_marks;
UPDATE term SET incarnation = %(incarnation)s, loss = %(loss)s, lost_epoch = epoch WHERE id = 1;

-- name: open_shards
SELECT DISTINCT shard FROM transactions FORCE INDEX (transactions_timers) WHERE due_at >= 0;

-- name: restore_shards
INSERT INTO shards (id, holder) VALUES %(shards)s ON DUPLICATE KEY UPDATE id = id;

-- name: take_over_shards
-- The marks make it wait until the last batches of the former holders have ended on all servers.
-- They come second, because two takeovers that locked them at once could deadlock across servers.
UPDATE shards FORCE INDEX (PRIMARY) SET holder = %(lease_epoch)s
WHERE id IN (%(shards)s) AND holder IN (%(holders)s);
UPDATE /*+ INDEX(marks marks_epoch) */ marks SET is_taken_over = true WHERE epoch IN (%(holders)s);

-- name: ended_marks
SELECT epoch FROM last_marks WHERE number >= 0 AND epoch NOT IN (SELECT epoch FROM coordinators);

-- name: take_over_marks
UPDATE /*+ INDEX(marks marks_epoch) */ marks SET is_taken_over = true
WHERE epoch IN (%(epochs)s) AND NOT is_taken_over;

-- name: pruned_xids
-- Without the lock, a shard in REPEATABLE READ would use the snapshot of `stored_marks`. vtgate can
-- be set to ignore READ COMMITTED, and omits it if that is the default of the leases' server.
SELECT xid FROM outcomes WHERE xid IN (%(first_xids)s) LOCK IN SHARE MODE;

-- name: empty_shards
SELECT id FROM shards WHERE id IN (%(shards)s) AND id NOT IN (
    SELECT shard FROM transactions FORCE INDEX (transactions_due) WHERE shard IN (%(shards)s)
    GROUP BY shard HAVING max(due_at) IS NOT NULL
) ORDER BY id;

-- name: stored
SELECT xid, spec, progress, shard FROM transactions WHERE xid = %(xid)s
UNION ALL SELECT xid, spec, progress, NULL FROM outcomes WHERE xid = %(xid)s;

-- name: holder
SELECT holder, address FROM shards LEFT JOIN coordinators ON epoch = holder
WHERE shards.id = %(shard)s;

-- name: closed_sizes
SELECT xid, length(spec) + length(progress) FROM transactions FORCE INDEX (transactions_phases)
WHERE phase = 2 AND created_at >= %(since)s AND created_at < %(before)s
    AND mod(created_at DIV %(slice)s, %(parts)s) = %(part)s AND last_event_at < %(before)s
    AND cause IS NULL
ORDER BY created_at, xid LIMIT %(limit)s;

-- name: closed_before
SELECT created_at, xid, state, last_event_at, initiator, trim(participants), spec, progress
FROM transactions FORCE INDEX (PRIMARY)
WHERE xid IN (%(xids)s) AND due_at IS NULL AND last_event_at < %(before)s AND cause IS NULL;

-- name: prune
DELETE /*+ INDEX(transactions PRIMARY) */ FROM transactions
WHERE xid IN (%(xids)s) AND due_at IS NULL;
DELETE /*+ INDEX(labels PRIMARY) */ FROM labels WHERE xid IN (%(xids)s);

-- name: xids_with_attachments
SELECT DISTINCT xid FROM attachments WHERE xid IN (%(xids)s);

-- name: prune_attachments
DELETE /*+ INDEX(attachments PRIMARY) */ FROM attachments WHERE xid IN (%(xids)s)
    AND NOT EXISTS (SELECT 1 FROM transactions t WHERE t.xid = attachments.xid);

-- name: delete_outcomes
DELETE /*+ INDEX(outcomes PRIMARY) */ FROM outcomes WHERE xid IN (%(xids)s);

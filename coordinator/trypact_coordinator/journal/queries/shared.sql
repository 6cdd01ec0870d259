-- The queries that are the same on all databases. A coordinator runs the writing ones in a commit
-- that has checked the lease. MySQL reserves the word KEY.

-- name: attachments
SELECT number, content FROM attachments WHERE xid = :xid;

-- name: progress
SELECT progress FROM transactions WHERE xid = :xid;

-- name: attachments_after
SELECT xid, number, content FROM attachments WHERE xid >= :xid AND (xid > :xid OR number > :number)
ORDER BY xid, number LIMIT :limit;

-- name: copy_attachment
INSERT INTO attachments (xid, number, content) VALUES (:xid, :number, :content);

-- name: audit_recent
-- The last row of this chain, and the newest rows of all chains.
SELECT * FROM (
    SELECT previous_hashes, hash FROM audit WHERE chain <= :chain
    ORDER BY chain DESC, number DESC LIMIT 1
) AS last_row
UNION ALL SELECT * FROM (
    SELECT previous_hashes, hash FROM audit ORDER BY at DESC, chain DESC, number DESC LIMIT :limit
) AS newest;

-- name: add_audit_row
INSERT INTO audit (
    chain, number, at, actor, command, target, branch_id, reason, result, detail, token_id, client,
    peer, previous_hashes, hash
) VALUES (
    :chain, :number, :at, :actor, :command, :target, :branch_id, :reason, :result, :detail,
    :token_id, :client, :peer, :previous_hashes, :hash
);

-- name: find_audit
SELECT
    chain, number, at, actor, command, target, branch_id, reason, result, detail, token_id, client,
    peer, previous_hashes, hash
FROM audit
WHERE at >= :since AND at < :until AND (at, chain, number) < (:before_at, :chain, :number)
    AND (:actor = '' OR actor = :actor) AND (:command = '' OR command = :command)
    AND (:target = '' OR target = :target)
    AND (:actor_part = '' OR lower(actor) LIKE lower(:actor_part) ESCAPE '!')
    AND (:target_part = '' OR lower(target) LIKE lower(:target_part) ESCAPE '!')
ORDER BY at DESC, chain DESC, number DESC LIMIT :limit;

-- name: audit_rows_before
SELECT
    chain, number, at, actor, command, target, branch_id, reason, result, detail, token_id, client,
    peer, previous_hashes, hash
FROM audit WHERE (chain, number) < (:chain, :number)
ORDER BY chain DESC, number DESC LIMIT :limit;

-- name: audit_before
SELECT
    chain, number, at, actor, command, target, branch_id, reason, result, detail, token_id, client,
    peer, previous_hashes, hash
FROM audit WHERE at < :before
ORDER BY at, chain, number LIMIT :limit;

-- name: begin_audit_pruning
INSERT INTO audit_pruning (expired_before) VALUES (:before);

-- name: delete_audit
-- `+ 0` keeps the planner from using the index of the times.
DELETE FROM audit WHERE chain = :chain AND number <= :number AND at + 0 < :before;

-- name: end_audit_pruning
DELETE FROM audit_pruning;

-- name: objects
SELECT content FROM objects WHERE kind = :kind ORDER BY "key";

-- name: objects_between
SELECT content FROM objects WHERE kind = :kind AND "key" BETWEEN :first_key AND :last_key
ORDER BY "key";

-- name: all_objects
SELECT kind, "key", content FROM objects;

-- name: object
SELECT content FROM objects WHERE kind = :kind AND "key" = :key;

-- name: last_attachments
-- The number of the last attachment of each xid that has attachments, but no closed transaction.
-- The progress may be NULL.
SELECT a.xid, a.number, t.progress
FROM (SELECT xid, max(number) AS number FROM attachments GROUP BY xid) AS a
LEFT JOIN transactions AS t ON t.xid = a.xid
WHERE t.xid IS NULL OR t.due_at IS NOT NULL;

-- name: delete_attachments_from
DELETE FROM attachments WHERE xid = :xid AND number >= :number;

-- name: transactions_to_convert
-- Rows of the current format come without their blobs.
SELECT
    xid, version, cause, CASE WHEN due_at IS NULL THEN settled_at END,
    CASE WHEN substr(progress, 1, 1) <> :format THEN spec END,
    CASE WHEN substr(progress, 1, 1) <> :format THEN progress END
FROM transactions WHERE xid > :after ORDER BY xid LIMIT :limit;

-- name: outcomes_to_convert
SELECT
    xid, last_event_at,
    CASE WHEN substr(progress, 1, 1) <> :format THEN spec END,
    CASE WHEN substr(progress, 1, 1) <> :format THEN progress END
FROM outcomes WHERE xid > :after ORDER BY xid LIMIT :limit;

-- name: count_instances
SELECT count(*) FROM objects WHERE kind = 'instance';

-- name: save_object
INSERT INTO objects (kind, "key", content) VALUES (:kind, :key, :content)
ON CONFLICT (kind, "key") DO UPDATE SET content = excluded.content;

-- name: delete_object
DELETE FROM objects WHERE kind = :kind AND "key" = :key;

-- name: add_object
INSERT INTO objects (kind, "key", content) VALUES (:kind, :key, :content)
ON CONFLICT DO NOTHING RETURNING 1;

-- name: replace_object
UPDATE objects SET content = :content WHERE kind = :kind AND "key" = :key AND content = :previous
RETURNING 1;

-- name: delete_unchanged_object
DELETE FROM objects WHERE kind = :kind AND "key" = :key AND content = :content RETURNING 1;

-- name: count_rows
SELECT
    (SELECT count(*) FROM transactions),
    (SELECT count(*) FROM transactions WHERE due_at IS NOT NULL),
    (SELECT count(*) FROM outcomes),
    (SELECT count(*) FROM objects WHERE kind = 'instance'),
    (SELECT count(*) FROM objects WHERE kind = 'token'),
    (SELECT count(*) FROM audit),
    (SELECT count(*) FROM objects WHERE kind = 'alert');

-- name: with_label
SELECT 1 FROM labels WHERE label = :label LIMIT :limit;

-- name: list_blocks
SELECT since, until, transaction_count FROM search_index WHERE bucket = 0 ORDER BY since;

-- name: find_blocks
SELECT since, until{lines} FROM search_index AS block
WHERE bucket = 0 AND since < :until ORDER BY since DESC LIMIT :limit;

-- name: find_unsorted
SELECT 1 FROM {source} WHERE {index_condition} AND {conditions} LIMIT :limit;

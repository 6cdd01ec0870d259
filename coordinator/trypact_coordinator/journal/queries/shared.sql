-- Queries of the audit log and of objects, for both databases. The writing ones run in a commit
-- that has checked the lease.

-- name: audit_last
-- The last row of this chain, or of the newest earlier one.
SELECT chain, number, hash FROM (
    SELECT * FROM (
        SELECT chain, number, hash FROM audit WHERE chain <= :chain
        ORDER BY chain DESC, number DESC LIMIT 1
    ) AS last_row
    UNION ALL SELECT chain, number, hash FROM audit_deleted WHERE chain <= :chain
) AS last ORDER BY chain DESC, number DESC LIMIT 1;

-- name: add_audit_row
INSERT INTO audit (
    chain, number, at, actor, command, target, branch_id, reason, result, detail, token_id, client,
    peer, previous_hash, hash
) VALUES (
    :chain, :number, :at, :actor, :command, :target, :branch_id, :reason, :result, :detail,
    :token_id, :client, :peer, :previous_hash, :hash
);

-- name: find_audit
SELECT
    chain, number, at, actor, command, target, branch_id, reason, result, detail, token_id, client,
    peer, previous_hash, hash
FROM audit
WHERE at >= :since AND at < :until AND (at, chain, number) < (:before_at, :chain, :number)
    AND (:actor = '' OR actor = :actor) AND (:command = '' OR command = :command)
    AND (:target = '' OR target = :target)
ORDER BY at DESC, chain DESC, number DESC LIMIT :limit;

-- name: audit_rows_before
SELECT
    chain, number, at, actor, command, target, branch_id, reason, result, detail, token_id, client,
    peer, previous_hash, hash
FROM audit WHERE (chain, number) < (:chain, :number)
ORDER BY chain DESC, number DESC LIMIT :limit;

-- name: audit_deleted
SELECT chain, number, hash FROM audit_deleted ORDER BY chain;

-- name: audit_before
SELECT at, chain, number, hash FROM audit WHERE at < :before
ORDER BY at, chain, number LIMIT :limit;

-- name: mark_audit_deleted
INSERT INTO audit_deleted (chain, number, hash) VALUES (:chain, :number, :hash)
ON CONFLICT (chain) DO UPDATE SET number = excluded.number, hash = excluded.hash
WHERE audit_deleted.number < excluded.number;

-- name: delete_audit
DELETE FROM audit WHERE chain = :chain AND number <= :number;

-- name: objects
SELECT content FROM objects WHERE kind = :kind ORDER BY key;

-- name: all_objects
SELECT kind, key, content FROM objects;

-- name: count_instances
SELECT count(*) FROM objects WHERE kind = 'instance';

-- name: save_object
INSERT INTO objects (kind, key, content) VALUES (:kind, :key, :content)
ON CONFLICT (kind, key) DO UPDATE SET content = excluded.content;

-- name: delete_object
DELETE FROM objects WHERE kind = :kind AND key = :key;

-- name: add_object
INSERT INTO objects (kind, key, content) VALUES (:kind, :key, :content)
ON CONFLICT DO NOTHING RETURNING 1;

-- name: replace_object
UPDATE objects SET content = :content WHERE kind = :kind AND key = :key AND content = :previous
RETURNING 1;

-- name: delete_unchanged_object
DELETE FROM objects WHERE kind = :kind AND key = :key AND content = :content RETURNING 1;

-- name: count_rows
SELECT
    (SELECT count(*) FROM transactions),
    (SELECT count(*) FROM transactions WHERE due_at IS NOT NULL),
    (SELECT count(*) FROM outcomes),
    (SELECT count(*) FROM objects WHERE kind = 'instance'),
    (SELECT count(*) FROM objects WHERE kind = 'token'),
    (SELECT count(*) FROM audit),
    (SELECT count(*) FROM objects WHERE kind = 'alert');

-- The applied migrations.
CREATE TABLE journal_migrations (
    version INTEGER PRIMARY KEY,
    name TEXT NOT NULL,
    applied_at INTEGER NOT NULL
) STRICT;

-- A single row: the journal's owner and epoch. `batch` counts the batches written.
CREATE TABLE term (
    id INTEGER PRIMARY KEY CHECK (id = 1),
    owner TEXT NOT NULL,
    epoch INTEGER NOT NULL CHECK (epoch >= 0),
    incarnation TEXT NOT NULL,
    batch INTEGER NOT NULL CHECK (batch >= 0),
    -- How a coordinator has detected that the journal lost history; "" once that is accepted.
    loss TEXT NOT NULL DEFAULT '',
    -- The last epoch whose records may be lost.
    lost_epoch INTEGER NOT NULL DEFAULT 0
) STRICT;

-- One row for each transaction. Times are microseconds since 1970. States are numbered as in the
-- wire contract.
CREATE TABLE transactions (
    xid TEXT NOT NULL PRIMARY KEY CHECK (length(xid) BETWEEN 1 AND 128),
    name TEXT NOT NULL,
    -- The name of the token that started it; "" without a token.
    initiator TEXT NOT NULL DEFAULT '',
    state INTEGER NOT NULL CHECK (state BETWEEN 1 AND 5),
    version INTEGER NOT NULL CHECK (version >= 1),
    epoch INTEGER NOT NULL CHECK (epoch >= 1),
    write_id INTEGER NOT NULL,
    -- 0: calls are in flight. NULL: the transaction is closed.
    due_at INTEGER CHECK (due_at >= 0),
    created_at INTEGER NOT NULL,
    settled_at INTEGER,
    -- The id of the cause; NULL unless the transaction is stuck.
    cause TEXT,
    paused INTEGER NOT NULL CHECK (paused IN (0, 1)),
    -- Only delayed deliveries remain, and none was sent.
    scheduled INTEGER NOT NULL DEFAULT 0 CHECK (scheduled IN (0, 1)),
    -- A JSON array of "key value".
    labels TEXT NOT NULL CHECK (json_type(labels) = 'array'),
    -- Names, with a space before and after each.
    participants TEXT NOT NULL,
    spec BLOB NOT NULL,
    progress BLOB NOT NULL,
    -- See transaction_query.py.
    search_group TEXT AS (
        CASE WHEN due_at IS NOT 0 THEN (due_at IS NULL) || state || participants END
    ),
    -- A transaction that is not settled must be due at some time.
    CHECK (state >= 4 OR due_at IS NOT NULL),
    CHECK ((state >= 4) = (settled_at IS NOT NULL))
) STRICT;

CREATE INDEX transactions_due ON transactions (due_at, xid) WHERE due_at IS NOT NULL;
CREATE INDEX transactions_stuck ON transactions (created_at, xid, cause) WHERE cause IS NOT NULL;
CREATE INDEX transactions_paused ON transactions (created_at, xid) WHERE paused;
-- Each row is in one of these three, so that pruning and searches skip transactions with a timer.
CREATE INDEX transactions_in_flight ON transactions (created_at, xid) WHERE due_at = 0;
CREATE INDEX transactions_waiting ON transactions (created_at, xid) WHERE due_at > 0;
CREATE INDEX transactions_closed ON transactions (created_at, xid) WHERE due_at IS NULL;
-- For searches by name, participant and state.
CREATE INDEX transactions_groups ON transactions (search_group, name, created_at, xid)
WHERE search_group IS NOT NULL;

-- For searches by business key. Transactions without labels have no entry.
CREATE TABLE labels (
    label TEXT NOT NULL,
    created_at INTEGER NOT NULL,
    xid TEXT NOT NULL,
    PRIMARY KEY (label, created_at, xid)
) STRICT, WITHOUT ROWID;

-- Instances of participants, tokens and alerts.
CREATE TABLE objects (
    kind TEXT NOT NULL,
    key TEXT NOT NULL,
    content BLOB NOT NULL,
    PRIMARY KEY (kind, key)
) STRICT, WITHOUT ROWID;

-- The outcomes of transactions after their retention.
CREATE TABLE outcomes (
    xid TEXT NOT NULL PRIMARY KEY,
    state INTEGER NOT NULL,
    settled_at INTEGER NOT NULL,
    initiator TEXT NOT NULL,
    -- Names, with spaces between them.
    participants TEXT NOT NULL,
    spec BLOB NOT NULL,
    progress BLOB NOT NULL
) STRICT, WITHOUT ROWID;
CREATE INDEX outcomes_settled ON outcomes (settled_at, xid);

-- A single row: where the journal was last opened, to detect a copy.
CREATE TABLE location (
    id INTEGER PRIMARY KEY CHECK (id = 1),
    address TEXT NOT NULL,
    identity TEXT NOT NULL
) STRICT;

CREATE TABLE audit (
    chain INTEGER NOT NULL,
    number INTEGER NOT NULL,
    at INTEGER NOT NULL,
    actor TEXT NOT NULL,
    command TEXT NOT NULL,
    target TEXT NOT NULL,
    branch_id TEXT NOT NULL,
    reason TEXT NOT NULL,
    result TEXT NOT NULL,
    detail TEXT NOT NULL,
    token_id TEXT NOT NULL,
    client TEXT NOT NULL,
    peer TEXT NOT NULL,
    previous_hashes TEXT NOT NULL,
    hash TEXT NOT NULL,
    PRIMARY KEY (chain, number)
) STRICT, WITHOUT ROWID;
CREATE INDEX audit_newest ON audit (at, chain, number);

-- Has a row only within the commit that deletes expired rows of the audit log.
CREATE TABLE audit_pruning (expired_before INTEGER NOT NULL) STRICT;

CREATE TRIGGER audit_rejects_update BEFORE UPDATE ON audit
BEGIN
    SELECT raise(ABORT, 'rows of the audit log cannot be changed');
END;

CREATE TRIGGER audit_rejects_delete BEFORE DELETE ON audit
WHEN NOT EXISTS (SELECT 1 FROM audit_pruning WHERE OLD.at < expired_before)
BEGIN
    SELECT raise(ABORT, 'rows of the audit log can only be deleted after their retention');
END;

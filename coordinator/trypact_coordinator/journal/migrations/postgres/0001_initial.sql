-- The applied migrations.
CREATE TABLE journal_migrations (
    version int PRIMARY KEY,
    name text NOT NULL,
    applied_at timestamptz NOT NULL DEFAULT clock_timestamp()
);

-- A single row: the journal's owner and epoch. Heartbeats continue the number in `batch`.
CREATE TABLE term (
    id int PRIMARY KEY CHECK (id = 1),
    owner text NOT NULL,
    epoch bigint NOT NULL CHECK (epoch >= 0),
    -- Never changes, unlike the incarnation. Distinguishes the journal from others at its address.
    journal_id text NOT NULL DEFAULT gen_random_uuid()::text,
    incarnation text NOT NULL,
    batch bigint NOT NULL CHECK (batch >= 0),
    -- How a coordinator has detected that the journal lost history; "" once that is accepted.
    loss text NOT NULL DEFAULT '',
    -- The last epoch whose records may be lost.
    lost_epoch bigint NOT NULL DEFAULT 0
) WITH (fillfactor = 10);

-- One row for each transaction. Times are microseconds since 1970. States are numbered as in the
-- wire contract.
-- Half of each page is left free. An update that changes no indexed column then stays on its page
-- and updates no index, and its old version is reused soon (measured: faster, and not larger).
CREATE TABLE transactions (
    xid text COLLATE "C" PRIMARY KEY CHECK (octet_length(xid) BETWEEN 1 AND 128),
    name text COLLATE "C" NOT NULL,
    -- The name of the token that started it; "" without a token.
    initiator text NOT NULL DEFAULT '',
    state smallint NOT NULL CHECK (state BETWEEN 1 AND 5),
    version bigint NOT NULL CHECK (version >= 1),
    epoch bigint NOT NULL CHECK (epoch >= 1),
    write_id bigint NOT NULL,
    -- Set by the first record and never changed.
    shard bigint NOT NULL,
    -- 0: calls are in flight. NULL: the transaction is closed.
    due_at bigint CHECK (due_at >= 0),
    created_at bigint NOT NULL,
    settled_at bigint,
    -- The id of the cause; NULL unless the transaction is stuck.
    cause text COLLATE "C",
    paused boolean NOT NULL,
    -- Only delayed deliveries remain, and none was sent.
    scheduled boolean NOT NULL DEFAULT false,
    -- Each label is "key value".
    labels text[] NOT NULL,
    participants text[] NOT NULL,
    spec bytea NOT NULL,
    progress bytea NOT NULL,
    -- See transaction_query.py. An index that used `state` itself would make each decision update
    -- all indexes.
    search_group bigint GENERATED ALWAYS AS (
        CASE WHEN due_at IS DISTINCT FROM 0
        THEN hash_array_extended(participants COLLATE "C", state * 2 + (due_at IS NULL)::int) END
    ) STORED,
    -- A transaction that is not settled must be due at some time.
    CHECK (state >= 4 OR due_at IS NOT NULL),
    CHECK ((state >= 4) = (settled_at IS NOT NULL))
) WITH (fillfactor = 50);

-- Large values are stored out of line, uncompressed. Updates that do not set them do not copy them.
ALTER TABLE transactions ALTER COLUMN spec SET STORAGE EXTERNAL;
ALTER TABLE transactions ALTER COLUMN progress SET STORAGE EXTERNAL;

CREATE INDEX transactions_due ON transactions (shard, due_at, xid) WHERE due_at IS NOT NULL;
-- One range for the timers of all shards, because restarts can leave thousands of shards.
CREATE INDEX transactions_timers ON transactions (due_at, xid) WHERE due_at > 0;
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
CREATE INDEX transactions_labels ON transactions USING gin (labels) WHERE labels <> '{}';

-- The outcomes of transactions after their retention.
CREATE TABLE outcomes (
    xid text COLLATE "C" PRIMARY KEY,
    state smallint NOT NULL,
    settled_at bigint NOT NULL,
    initiator text NOT NULL,
    -- Names, with spaces between them.
    participants text NOT NULL,
    spec bytea NOT NULL,
    progress bytea NOT NULL
);
-- Without the xid, because the planner would scan this index for an xid while the table is small.
CREATE INDEX outcomes_settled ON outcomes (settled_at);

-- A single row: where the journal was last opened, to detect a copy.
CREATE TABLE location (
    id int PRIMARY KEY CHECK (id = 1),
    address text NOT NULL,
    identity text NOT NULL
);

-- Instances of participants, tokens and alerts.
CREATE TABLE objects (
    kind text COLLATE "C",
    key text COLLATE "C",
    content bytea NOT NULL,
    -- The latest heartbeat of an instance, for the other coordinators.
    heartbeat bytea,
    -- The last commits that changed the content, and the content or the heartbeat.
    saved_by xid8 NOT NULL DEFAULT pg_current_xact_id(),
    changed_by xid8 NOT NULL DEFAULT pg_current_xact_id(),
    PRIMARY KEY (kind, key)
);
CREATE INDEX objects_changed ON objects (changed_by);

-- Coordinators read only the changed objects. The row of the kind 'removal' makes them read all.
CREATE FUNCTION mark_object_change() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF TG_OP = 'DELETE' THEN
        INSERT INTO objects (kind, key, content) VALUES ('removal', '', '')
        ON CONFLICT (kind, key) DO UPDATE SET content = '';
        RETURN OLD;
    END IF;
    NEW.saved_by = pg_current_xact_id();
    NEW.changed_by = NEW.saved_by;
    RETURN NEW;
END $$;
CREATE TRIGGER objects_mark_update BEFORE UPDATE OF content ON objects
FOR EACH ROW EXECUTE FUNCTION mark_object_change();
CREATE TRIGGER objects_mark_removal AFTER DELETE ON objects
FOR EACH ROW WHEN (OLD.kind = 'instance') EXECUTE FUNCTION mark_object_change();

-- The lease of each running coordinator. Every write locks the row of its coordinator, so a
-- coordinator without a row writes nothing. Rows are inserted and deleted, never updated: an open
-- snapshot (pg_dump) keeps all versions of a row, and each batch would read them.
CREATE TABLE coordinators (
    epoch bigint PRIMARY KEY,
    -- Unique for each start. An epoch can be used again after a backup was restored.
    id text NOT NULL,
    name text NOT NULL,
    -- Where clients and other coordinators reach it.
    address text NOT NULL,
    release text NOT NULL,
    -- The timeline of the database whose history the coordinator has compared with its own. It
    -- changes when a standby is promoted, and is then updated once.
    timeline text NOT NULL,
    -- Whether it has confirmed the journal's history, so that other coordinators need not wait.
    is_confirmed boolean NOT NULL DEFAULT false
);

-- The number of the last heartbeat of each coordinator, higher than all earlier ones. It belongs to
-- the key, so that the newest version of a row is found without reading the old ones.
CREATE TABLE heartbeats (
    epoch bigint,
    number bigint,
    -- What the coordinator can do, for comparison with the others.
    health bytea,
    -- Whether commits have waited for a standby, so that a failover has lost none.
    is_synchronous boolean NOT NULL DEFAULT (current_setting('synchronous_standby_names') <> ''),
    PRIMARY KEY (epoch, number)
);

-- Which coordinator drives the open transactions of a shard. Without a lease of that coordinator,
-- another one takes the shard over.
CREATE TABLE shards (
    id bigint PRIMARY KEY,
    holder bigint NOT NULL
);

CREATE TABLE audit (
    chain bigint NOT NULL,
    number bigint NOT NULL,
    at bigint NOT NULL,
    actor text NOT NULL,
    command text NOT NULL,
    target text NOT NULL,
    branch_id text NOT NULL,
    reason text NOT NULL,
    result text NOT NULL,
    detail text NOT NULL,
    token_id text NOT NULL,
    client text NOT NULL,
    peer text NOT NULL,
    previous_hashes text NOT NULL,
    hash text NOT NULL,
    PRIMARY KEY (chain, number)
);
CREATE INDEX audit_newest ON audit (at, chain, number);

-- Has a row only within the commit that deletes expired rows of the audit log.
CREATE TABLE audit_pruning (expired_before bigint NOT NULL);

CREATE FUNCTION reject_audit_change() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF TG_OP = 'DELETE' THEN
        PERFORM FROM audit_pruning WHERE OLD.at < expired_before;
        IF FOUND THEN
            RETURN OLD;
        END IF;
    END IF;
    RAISE EXCEPTION 'rows of the audit log can only be deleted after their retention';
END $$;
CREATE TRIGGER audit_rejects_change BEFORE UPDATE OR DELETE ON audit
FOR EACH ROW EXECUTE FUNCTION reject_audit_change();
CREATE TRIGGER audit_rejects_truncate BEFORE TRUNCATE ON audit
FOR EACH STATEMENT EXECUTE FUNCTION reject_audit_change();

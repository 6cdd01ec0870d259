-- Each statement commits at once, and several coordinators may run this file together, so every
-- statement can be repeated. {table_options} selects InnoDB and a collation that compares bytes.
-- The columns are those of the PostgreSQL journal, unless a comment explains them.

CREATE TABLE IF NOT EXISTS journal_migrations (
    version int PRIMARY KEY,
    name text NOT NULL,
    applied_at datetime(6) NOT NULL
) {table_options};

CREATE TABLE IF NOT EXISTS term (
    id int PRIMARY KEY CHECK (id = 1),
    owner text NOT NULL,
    epoch bigint NOT NULL CHECK (epoch >= 0),
    journal_id text NOT NULL,
    incarnation text NOT NULL,
    batch bigint NOT NULL CHECK (batch >= 0),
    loss text NOT NULL,
    lost_epoch bigint NOT NULL DEFAULT 0,
    -- The command that excludes coordinators, and a number that increases while it runs.
    locked_by text NOT NULL,
    lock_renewals bigint NOT NULL DEFAULT 0
) {table_options};

CREATE TABLE IF NOT EXISTS transactions (
    xid varchar(128) PRIMARY KEY CHECK (xid <> ''),
    name varchar(128) NOT NULL,
    initiator text NOT NULL,
    state tinyint NOT NULL CHECK (state BETWEEN 1 AND 5),
    version bigint NOT NULL CHECK (version >= 1),
    epoch bigint NOT NULL CHECK (epoch >= 1),
    write_id bigint NOT NULL,
    shard bigint NOT NULL,
    due_at bigint CHECK (due_at >= 0),
    created_at bigint NOT NULL,
    settled_at bigint,
    cause varchar(64),
    paused boolean NOT NULL,
    scheduled boolean NOT NULL,
    -- A JSON array of "key value".
    labels mediumtext NOT NULL,
    -- Names, with a space before and after each.
    participants text NOT NULL,
    spec longblob NOT NULL,
    progress longblob NOT NULL,
    -- These three stand in for the conditions of partial indexes. A decision changes none of them.
    -- 0: calls are in flight. 1: it waits for a timer. 2: it is closed.
    phase tinyint AS (coalesce(due_at > 0, 2)) STORED,
    needs_operator boolean AS (cause IS NOT NULL OR paused) STORED,
    search_group bigint AS (
        CASE WHEN NOT (due_at <=> 0)
        THEN conv(left(sha2(concat(due_at IS NULL, state, participants), 256), 15), 16, 10) END
    ) STORED,
    CHECK (state >= 4 OR due_at IS NOT NULL),
    CHECK ((state >= 4) = (settled_at IS NOT NULL)),
    INDEX transactions_due (shard, due_at, xid),
    INDEX transactions_timers (due_at, xid),
    INDEX transactions_phases (phase, created_at, xid),
    INDEX transactions_operator (needs_operator, created_at, xid, cause),
    INDEX transactions_groups (search_group, name, created_at, xid)
) {table_options};

CREATE TABLE IF NOT EXISTS labels (
    xid varchar(128),
    label varchar(321),
    created_at bigint NOT NULL,
    PRIMARY KEY (xid, label),
    INDEX labels_newest (label, created_at, xid)
) {table_options};

CREATE TABLE IF NOT EXISTS outcomes (
    xid varchar(128) PRIMARY KEY,
    state tinyint NOT NULL,
    settled_at bigint NOT NULL,
    initiator text NOT NULL,
    participants text NOT NULL,
    spec longblob NOT NULL,
    progress longblob NOT NULL,
    INDEX outcomes_settled (settled_at, xid)
) {table_options};

CREATE TABLE IF NOT EXISTS location (
    id int PRIMARY KEY CHECK (id = 1),
    address text NOT NULL,
    identity text NOT NULL
) {table_options};

CREATE TABLE IF NOT EXISTS objects (
    kind varchar(16),
    "key" varchar(512),
    content longblob NOT NULL,
    heartbeat mediumblob,
    PRIMARY KEY (kind, "key")
) {table_options};

CREATE TABLE IF NOT EXISTS coordinators (
    epoch bigint PRIMARY KEY,
    id text NOT NULL,
    name text NOT NULL,
    address text NOT NULL,
    "release" text NOT NULL,
    timeline text NOT NULL,
    is_confirmed boolean NOT NULL DEFAULT false,
    -- The number of its last commit; NULL if it must not write any more.
    writes bigint DEFAULT 0
) {table_options};

-- A row outlasts its lease, so that the highest number never decreases.
CREATE TABLE IF NOT EXISTS heartbeats (
    epoch bigint PRIMARY KEY,
    number bigint NOT NULL,
    health mediumblob
) {table_options};

CREATE TABLE IF NOT EXISTS shards (
    id bigint PRIMARY KEY,
    holder bigint NOT NULL
) {table_options};

-- Only the hashes protect these rows; there is no trigger.
CREATE TABLE IF NOT EXISTS audit (
    chain bigint,
    number bigint,
    at bigint NOT NULL,
    actor text NOT NULL,
    command text NOT NULL,
    target mediumtext NOT NULL,
    branch_id text NOT NULL,
    reason mediumtext NOT NULL,
    result text NOT NULL,
    detail mediumtext NOT NULL,
    token_id text NOT NULL,
    client text NOT NULL,
    peer text NOT NULL,
    previous_hashes mediumtext NOT NULL,
    hash text NOT NULL,
    PRIMARY KEY (chain, number),
    INDEX audit_newest (at, chain, number)
) {table_options};

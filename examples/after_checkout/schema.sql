-- The tables of the shop, for PostgreSQL.

CREATE TABLE stock (item text PRIMARY KEY, free int NOT NULL);
INSERT INTO stock VALUES ('tea', 1000), ('cup', 2);

-- The pieces that count towards a buyer's limit.
CREATE TABLE purchases (buyer bigint, item text, pieces int NOT NULL, PRIMARY KEY (buyer, item));

CREATE TABLE orders (
    xid text PRIMARY KEY,
    buyer bigint NOT NULL,
    item text NOT NULL,
    pieces int NOT NULL,
    price int NOT NULL,  -- the cents for one piece
    state text NOT NULL,  -- 'unpaid', 'authorized', 'capturing' and 'paid'; or 'cancelled'
    cause text,  -- why it was cancelled, such as 'expired', 'withdrawn' or 'lapsed'
    payment text,  -- the provider's id, from the authorization on
    replaces text UNIQUE,  -- during a change: the old order, until that is cancelled
    borrowed int NOT NULL,  -- during a change: the pieces that the old order holds for it
    returned int NOT NULL DEFAULT 0,  -- pieces
    refunded int NOT NULL DEFAULT 0  -- the cents of all its refunds
);

-- The warehouse ships these, and nothing else.
CREATE TABLE parcels (order_xid text PRIMARY KEY REFERENCES orders);

-- What the shop has promised to pay back.
CREATE TABLE refunds (
    id text PRIMARY KEY,
    order_xid text NOT NULL REFERENCES orders,
    cents int NOT NULL
);

CREATE TABLE subscriptions (
    buyer bigint,
    number bigint,
    card text NOT NULL,
    cents int NOT NULL,
    starts_on date NOT NULL DEFAULT current_date,
    ends_on date,  -- no period begins after this day
    PRIMARY KEY (buyer, number)
);

CREATE TABLE periods (
    buyer bigint,
    number bigint,
    month int,  -- 0 for the first period
    state text NOT NULL,  -- 'charging', and later 'paid' or 'declined'
    payment text,
    PRIMARY KEY (buyer, number, month),
    FOREIGN KEY (buyer, number) REFERENCES subscriptions
);

-- The tables of the order that is paid later, in all four languages, for PostgreSQL and MySQL.

CREATE TABLE stock (item varchar(64) PRIMARY KEY, free int NOT NULL, held int NOT NULL);
INSERT INTO stock VALUES ('tea', 1000, 0), ('cup', 0, 0);

CREATE TABLE orders (
    xid varchar(128) PRIMARY KEY,
    item varchar(64) NOT NULL,
    state varchar(16) NOT NULL,  -- 'unpaid', and later 'paid' or 'cancelled'
    payment varchar(64),  -- the provider's id of its payment, once it is paid
    cause varchar(16)  -- why it was cancelled, such as 'expired' or 'withdrawn'
);

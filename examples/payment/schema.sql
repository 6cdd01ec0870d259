-- The tables of the order that is paid later, in all four languages. They are for PostgreSQL.

CREATE TABLE stock (item text PRIMARY KEY, free int NOT NULL, held int NOT NULL);
INSERT INTO stock VALUES ('tea', 1000, 0), ('cup', 0, 0);

-- The state is 'unpaid', and later 'paid' or 'cancelled'.
CREATE TABLE orders (xid text PRIMARY KEY, item text NOT NULL, state text NOT NULL);

CREATE TABLE IF NOT EXISTS orders (
  -- The default collation would ignore the case of an xid.
  xid VARCHAR(128) COLLATE utf8mb4_bin PRIMARY KEY,
  user VARCHAR(64) NOT NULL,
  item VARCHAR(64) NOT NULL,
  count INT NOT NULL,
  status VARCHAR(16) NOT NULL
);

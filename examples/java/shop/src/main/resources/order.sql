-- For MySQL, MariaDB and PostgreSQL.
CREATE TABLE IF NOT EXISTS cart_lines (
  buyer VARCHAR(64),
  item VARCHAR(64),
  count INT NOT NULL,
  cents BIGINT NOT NULL,
  PRIMARY KEY (buyer, item)
);
-- The coupons that are still unused.
CREATE TABLE IF NOT EXISTS coupons (code VARCHAR(64) PRIMARY KEY);
CREATE TABLE IF NOT EXISTS orders (
  id SERIAL PRIMARY KEY,
  xid VARCHAR(128) NOT NULL,
  buyer VARCHAR(64) NOT NULL,
  cents BIGINT NOT NULL,
  note VARCHAR(100),
  -- Only the checkout through Feign needs this column.
  status VARCHAR(16) NOT NULL DEFAULT 'placed'
);
CREATE TABLE IF NOT EXISTS order_lines (
  order_id BIGINT,
  item VARCHAR(64),
  count INT NOT NULL,
  PRIMARY KEY (order_id, item)
);

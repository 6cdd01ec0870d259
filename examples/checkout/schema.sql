-- The tables of the checkout in ../go/orders and ../typescript/orders, for PostgreSQL and MySQL.
-- The three services share a database only to keep the setup short.

-- The service `order`. A coupon has a row until it is used.
CREATE TABLE cart_lines (
  buyer VARCHAR(64),
  item VARCHAR(64),
  count INT NOT NULL,
  cents BIGINT NOT NULL,
  PRIMARY KEY (buyer, item)
);
CREATE TABLE coupons (code VARCHAR(64) PRIMARY KEY);
CREATE TABLE orders (
  id SERIAL PRIMARY KEY,
  xid VARCHAR(128) NOT NULL,
  buyer VARCHAR(64) NOT NULL,
  cents BIGINT NOT NULL,
  note VARCHAR(100)
);
CREATE TABLE order_lines (
  order_id BIGINT,
  item VARCHAR(64),
  count INT NOT NULL,
  PRIMARY KEY (order_id, item)
);
INSERT INTO cart_lines VALUES ('ada', 'tea', 2, 1000), ('ada', 'cup', 1, 800);
INSERT INTO coupons VALUES ('WELCOME');

-- The service `storage`.
CREATE TABLE stock (item VARCHAR(64) PRIMARY KEY, free INT NOT NULL, held INT NOT NULL);
INSERT INTO stock VALUES ('tea', 10000, 0), ('cup', 10000, 0);

-- The service `account`.
CREATE TABLE accounts (buyer VARCHAR(64) PRIMARY KEY, free BIGINT NOT NULL, held BIGINT NOT NULL);
INSERT INTO accounts VALUES ('ada', 5000, 0);

-- One database and one role for each participant, so that none can read the tables of another
-- participant or of the journal. The passwords are environment variables, such as ORDER_PASSWORD.
REVOKE CONNECT ON DATABASE :"DBNAME" FROM PUBLIC;

\getenv password ORDER_PASSWORD
CREATE ROLE shop_order LOGIN PASSWORD :'password';
CREATE DATABASE shop_order OWNER shop_order;
REVOKE CONNECT ON DATABASE shop_order FROM PUBLIC;

\getenv password INVENTORY_PASSWORD
CREATE ROLE shop_inventory LOGIN PASSWORD :'password';
CREATE DATABASE shop_inventory OWNER shop_inventory;
REVOKE CONNECT ON DATABASE shop_inventory FROM PUBLIC;

\getenv password COUPON_PASSWORD
CREATE ROLE shop_coupon LOGIN PASSWORD :'password';
CREATE DATABASE shop_coupon OWNER shop_coupon;
REVOKE CONNECT ON DATABASE shop_coupon FROM PUBLIC;

\getenv password BALANCE_PASSWORD
CREATE ROLE shop_balance LOGIN PASSWORD :'password';
CREATE DATABASE shop_balance OWNER shop_balance;
REVOKE CONNECT ON DATABASE shop_balance FROM PUBLIC;

\getenv password MEMBER_PASSWORD
CREATE ROLE shop_member LOGIN PASSWORD :'password';
CREATE DATABASE shop_member OWNER shop_member;
REVOKE CONNECT ON DATABASE shop_member FROM PUBLIC;

\getenv password NOTIFICATION_PASSWORD
CREATE ROLE shop_notification LOGIN PASSWORD :'password';
CREATE DATABASE shop_notification OWNER shop_notification;
REVOKE CONNECT ON DATABASE shop_notification FROM PUBLIC;

\getenv password PAYMENT_PASSWORD
CREATE ROLE shop_payment LOGIN PASSWORD :'password';
CREATE DATABASE shop_payment OWNER shop_payment;
REVOKE CONNECT ON DATABASE shop_payment FROM PUBLIC;

\getenv password DISPATCH_PASSWORD
CREATE ROLE shop_dispatch LOGIN PASSWORD :'password';
CREATE DATABASE shop_dispatch OWNER shop_dispatch;
REVOKE CONNECT ON DATABASE shop_dispatch FROM PUBLIC;

\getenv password WAREHOUSE_PASSWORD
CREATE ROLE shop_warehouse LOGIN PASSWORD :'password';
CREATE DATABASE shop_warehouse OWNER shop_warehouse;
REVOKE CONNECT ON DATABASE shop_warehouse FROM PUBLIC;

\getenv password SUPPLIER_PASSWORD
CREATE ROLE shop_supplier LOGIN PASSWORD :'password';
CREATE DATABASE shop_supplier OWNER shop_supplier;
REVOKE CONNECT ON DATABASE shop_supplier FROM PUBLIC;

# The sample shop on one machine: three coordinators, the participants, PostgreSQL and Redis.
#   (umask 077; for name in POSTGRES ORDER INVENTORY COUPON BALANCE MEMBER NOTIFICATION PAYMENT \
#       DISPATCH WAREHOUSE SUPPLIER SAMPLE SANDBOX SMS EXPRESS; do
#       echo "${name}_PASSWORD=$(openssl rand -hex 16)"
#   done > deploy/.env)
#   docker compose -f deploy/compose.yaml up --build
#   docker compose -f deploy/compose.yaml run --rm operator shop seed
# The sample accounts have the password SAMPLE_PASSWORD. At the sandbox of the gateways, sign in as
# `operator` with SANDBOX_PASSWORD.
# The service `credentials` creates the tokens and keys, and each other service mounts only its own.
# This needs Docker 26 or later. Ports are published on loopback only;
# http://127.0.0.1:7080/metrics has a coordinator's metrics, for the token `prometheus/token`.
# The same port serves /v1/transactions, which always needs a token.
# The services use a private network, so they run without TLS.
name: trypact

x-container: &container
  image: trypact:latest
  build:
    context: ..
    dockerfile: deploy/Dockerfile
  restart: unless-stopped
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 30s

x-trypact: &trypact
  <<: *container
  networks: [shop]

x-participant: &participant
  <<: *trypact
  depends_on:
    postgres: {condition: service_healthy}
    credentials: {condition: service_completed_successfully}
  healthcheck: &participant-health
    test: [CMD, python, /opt/trypact/healthcheck.py, "127.0.0.1:7000"]
    interval: 5s
    timeout: 3s
    start_period: 10s
    retries: 3

x-own-credentials: &own-credentials
  type: volume
  source: credentials
  read_only: true

services:
  postgres:
    image: postgres:15-bookworm
    restart: unless-stopped
    networks: [shop]
    environment:
      POSTGRES_USER: trypact
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?put POSTGRES_PASSWORD into deploy/.env}
      POSTGRES_DB: journal
    # databases.sql reads the passwords of the participants.
    env_file: .env
    volumes:
      - postgres:/var/lib/postgresql/data
      - ./postgres/databases.sql:/docker-entrypoint-initdb.d/databases.sql:ro
    healthcheck:
      # The temporary server that runs databases.sql listens only on a Unix socket.
      test: [CMD, pg_isready, --host=127.0.0.1, --username=trypact, --dbname=journal]
      interval: 2s
      timeout: 3s
      retries: 15

  # Carts and order numbers. Redis needs no password here, so only its clients share its network.
  redis: &redis
    image: redis:7-bookworm
    restart: unless-stopped
    networks: [redis]
    command: [redis-server, --appendonly, "yes", --appendfsync, always]
    volumes: [redis:/data]
    healthcheck:
      test: [CMD, redis-cli, ping]
      interval: 2s
      timeout: 3s
      retries: 15

  # The broker for the events of orders.
  events:
    <<: *redis
    networks: [events]
    volumes: [events:/data]

  coordinator:
    <<: *trypact
    command: [serve]
    environment:
      TRYPACT_LISTEN: 0.0.0.0:7000
      TRYPACT_HTTP_LISTEN: 0.0.0.0:7080
      TRYPACT_INSECURE: "true"
      TRYPACT_JOURNAL: postgresql://trypact:${POSTGRES_PASSWORD}@postgres/journal
    depends_on:
      postgres: {condition: service_healthy}
    # The name `coordinator` has the addresses of all of them.
    deploy: {replicas: 3}
    ports: ["127.0.0.1:7000-7002:7000", "127.0.0.1:7080-7082:7080"]
    healthcheck: *participant-health

  # Its first run also creates the token `admin/token`, so that all later calls need a token.
  credentials:
    <<: *trypact
    restart: "no"
    command: [shop, credentials, --require-tokens, --folder, /var/lib/trypact]
    environment:
      TRYPACT_SERVER: coordinator:7000
    depends_on:
      coordinator: {condition: service_healthy}
    volumes: [credentials:/var/lib/trypact]
    healthcheck: {disable: true}

  # Runs commands: `docker compose run --rm operator tx list`.
  operator:
    <<: *trypact
    profiles: [commands]
    restart: "no"
    environment:
      TRYPACT_SERVER: coordinator:7000
      TRYPACT_TOKEN_FILE: /run/credentials/operator/token
      TRYPACT_SHOP_CREDENTIALS: /run/credentials
      TRYPACT_SHOP_ORDER: order:7000
      TRYPACT_SHOP_INVENTORY: inventory:7000
      TRYPACT_SHOP_COUPON: coupon:7000
      TRYPACT_SHOP_BALANCE: balance:7000
      TRYPACT_SHOP_MEMBER: member:7000
      TRYPACT_SHOP_NOTIFICATION: notification:7000
      TRYPACT_SHOP_PAYMENT: payment:7000
      TRYPACT_SHOP_CHECKOUT: checkout:7000
      TRYPACT_SHOP_WAREHOUSE: warehouse:7000
      TRYPACT_SHOP_SAMPLE_PASSWORD: ${SAMPLE_PASSWORD:?}
    volumes:
      - <<: *own-credentials
        target: /run/credentials/operator
        volume: {subpath: operator, nocopy: true}
    healthcheck: {disable: true}

  order:
    <<: *participant
    networks: [shop, redis, events]
    entrypoint: [python, -m, trypact_shop.order]
    environment:
      TRYPACT_SERVER: coordinator:7000
      TRYPACT_TOKEN_FILE: /run/credentials/order/token
      TRYPACT_SHOP_CREDENTIALS: /run/credentials
      TRYPACT_SHOP_LISTEN: 0.0.0.0:7000
      TRYPACT_SHOP_ADVERTISE: dns:///order:7000
      TRYPACT_SHOP_DATABASE:
        postgresql://shop_order:${ORDER_PASSWORD:?}@postgres/shop_order
      TRYPACT_SHOP_INVENTORY: inventory:7000
      TRYPACT_SHOP_COUPON: coupon:7000
      TRYPACT_SHOP_MEMBER: member:7000
      TRYPACT_SHOP_EVENTS: redis://events/0
      TRYPACT_SHOP_REDIS: redis://redis/0
    volumes:
      - <<: *own-credentials
        target: /run/credentials/order
        volume: {subpath: order, nocopy: true}
    ports: ["127.0.0.1:7010:7000"]

  inventory:
    <<: *participant
    entrypoint: [python, -m, trypact_shop.inventory]
    environment:
      TRYPACT_SERVER: coordinator:7000
      TRYPACT_TOKEN_FILE: /run/credentials/inventory/token
      TRYPACT_SHOP_CREDENTIALS: /run/credentials
      TRYPACT_SHOP_LISTEN: 0.0.0.0:7000
      TRYPACT_SHOP_ADVERTISE: dns:///inventory:7000
      TRYPACT_SHOP_DATABASE:
        postgresql://shop_inventory:${INVENTORY_PASSWORD:?}@postgres/shop_inventory
      TRYPACT_SHOP_ORDER: order:7000
    volumes:
      - <<: *own-credentials
        target: /run/credentials/inventory
        volume: {subpath: inventory, nocopy: true}
    ports: ["127.0.0.1:7011:7000"]

  coupon:
    <<: *participant
    entrypoint: [python, -m, trypact_shop.coupon]
    environment:
      TRYPACT_SERVER: coordinator:7000
      TRYPACT_TOKEN_FILE: /run/credentials/coupon/token
      TRYPACT_SHOP_CREDENTIALS: /run/credentials
      TRYPACT_SHOP_LISTEN: 0.0.0.0:7000
      TRYPACT_SHOP_ADVERTISE: dns:///coupon:7000
      TRYPACT_SHOP_DATABASE:
        postgresql://shop_coupon:${COUPON_PASSWORD:?}@postgres/shop_coupon
    volumes:
      - <<: *own-credentials
        target: /run/credentials/coupon
        volume: {subpath: coupon, nocopy: true}
    ports: ["127.0.0.1:7012:7000"]

  balance:
    <<: *participant
    entrypoint: [python, -m, trypact_shop.balance]
    environment:
      TRYPACT_SERVER: coordinator:7000
      TRYPACT_TOKEN_FILE: /run/credentials/balance/token
      TRYPACT_SHOP_CREDENTIALS: /run/credentials
      TRYPACT_SHOP_LISTEN: 0.0.0.0:7000
      TRYPACT_SHOP_ADVERTISE: dns:///balance:7000
      TRYPACT_SHOP_DATABASE:
        postgresql://shop_balance:${BALANCE_PASSWORD:?}@postgres/shop_balance
    volumes:
      - <<: *own-credentials
        target: /run/credentials/balance
        volume: {subpath: balance, nocopy: true}
    ports: ["127.0.0.1:7013:7000"]

  member:
    <<: *participant
    networks: [shop, events]
    entrypoint: [python, -m, trypact_shop.member]
    environment:
      TRYPACT_SERVER: coordinator:7000
      TRYPACT_TOKEN_FILE: /run/credentials/member/token
      TRYPACT_SHOP_CREDENTIALS: /run/credentials
      TRYPACT_SHOP_LISTEN: 0.0.0.0:7000
      TRYPACT_SHOP_ADVERTISE: dns:///member:7000
      TRYPACT_SHOP_DATABASE:
        postgresql://shop_member:${MEMBER_PASSWORD:?}@postgres/shop_member
      TRYPACT_SHOP_EVENTS: redis://events/0
    volumes:
      - <<: *own-credentials
        target: /run/credentials/member
        volume: {subpath: member, nocopy: true}
    ports: ["127.0.0.1:7014:7000"]

  notification:
    <<: *participant
    entrypoint: [python, -m, trypact_shop.notification]
    environment:
      TRYPACT_SERVER: coordinator:7000
      TRYPACT_TOKEN_FILE: /run/credentials/notification/token
      TRYPACT_SHOP_CREDENTIALS: /run/credentials
      TRYPACT_SHOP_LISTEN: 0.0.0.0:7000
      TRYPACT_SHOP_ADVERTISE: dns:///notification:7000
      TRYPACT_SHOP_DATABASE:
        postgresql://shop_notification:${NOTIFICATION_PASSWORD:?}@postgres/shop_notification
      TRYPACT_SHOP_MEMBER: member:7000
      TRYPACT_SHOP_SMS: http://sms:${SMS_PASSWORD:?}@payment:7071/sms
    volumes:
      - <<: *own-credentials
        target: /run/credentials/notification
        volume: {subpath: notification, nocopy: true}
    ports: ["127.0.0.1:7015:7000"]

  payment:
    <<: *participant
    entrypoint: [python, -m, trypact_shop.payment]
    environment:
      TRYPACT_SERVER: coordinator:7000
      TRYPACT_TOKEN_FILE: /run/credentials/payment/token
      TRYPACT_SHOP_CREDENTIALS: /run/credentials
      TRYPACT_SHOP_LISTEN: 0.0.0.0:7000
      TRYPACT_SHOP_ADVERTISE: dns:///payment:7000
      TRYPACT_SHOP_DATABASE:
        postgresql://shop_payment:${PAYMENT_PASSWORD:?}@postgres/shop_payment
      TRYPACT_SHOP_ORDER: order:7000
      TRYPACT_SHOP_PAYMENT_HTTP: 0.0.0.0:7072
      TRYPACT_SHOP_NOTIFY_URL: http://127.0.0.1:7072/payed/notify
      TRYPACT_SHOP_KEYS: /var/lib/trypact/keys
    volumes:
      - keys:/var/lib/trypact
      - <<: *own-credentials
        target: /run/credentials/payment
        volume: {subpath: payment, nocopy: true}
    # 7071 is the gateway's.
    ports: ["127.0.0.1:7016:7000", "127.0.0.1:7071:7071", "127.0.0.1:7072:7072"]

  # The sandbox of the payment gateway. It shares the network of `payment`, so that its URL is the
  # same for that service and for browsers on this machine.
  gateway:
    <<: *container
    entrypoint: [python, -m, trypact_shop.gateway, --data, /var/lib/trypact]
    network_mode: service:payment
    environment:
      TRYPACT_SHOP_LISTEN: 0.0.0.0:7071
      TRYPACT_SHOP_SANDBOX_USERS:
        operator:${SANDBOX_PASSWORD:?} sms:${SMS_PASSWORD:?} express:${EXPRESS_PASSWORD:?}
      TRYPACT_SHOP_KEYS: /var/lib/trypact/keys
    volumes: [keys:/var/lib/trypact]
    healthcheck:
      test:
        - CMD
        - python
        - -c
        - import socket; socket.create_connection(("127.0.0.1", 7071))
      interval: 5s
      timeout: 3s
      start_period: 10s
      retries: 3

  checkout:
    <<: *participant
    depends_on:
      redis: {condition: service_healthy}
      credentials: {condition: service_completed_successfully}
    networks: [shop, redis]
    entrypoint: [python, -m, trypact_shop.checkout]
    environment:
      TRYPACT_SERVER: coordinator:7000
      TRYPACT_TOKEN_FILE: /run/credentials/checkout/token
      TRYPACT_SHOP_CREDENTIALS: /run/credentials
      TRYPACT_SHOP_LISTEN: 0.0.0.0:7000
      TRYPACT_SHOP_ADVERTISE: dns:///checkout:7000
      TRYPACT_SHOP_DATABASE: redis://redis/0
      TRYPACT_SHOP_ORDER: order:7000
      TRYPACT_SHOP_MEMBER: member:7000
      TRYPACT_SHOP_INVENTORY: inventory:7000
    volumes:
      - <<: *own-credentials
        target: /run/credentials/checkout
        volume: {subpath: checkout, nocopy: true}
    ports: ["127.0.0.1:7017:7000"]

  dispatch:
    <<: *participant
    entrypoint: [python, -m, trypact_shop.dispatch]
    environment:
      TRYPACT_SERVER: coordinator:7000
      TRYPACT_TOKEN_FILE: /run/credentials/dispatch/token
      TRYPACT_SHOP_CREDENTIALS: /run/credentials
      TRYPACT_SHOP_LISTEN: 0.0.0.0:7000
      TRYPACT_SHOP_ADVERTISE: dns:///dispatch:7000
      TRYPACT_SHOP_DATABASE:
        postgresql://shop_dispatch:${DISPATCH_PASSWORD:?}@postgres/shop_dispatch
      TRYPACT_SHOP_ORDER: order:7000
      TRYPACT_SHOP_INVENTORY: inventory:7000
    volumes:
      - <<: *own-credentials
        target: /run/credentials/dispatch
        volume: {subpath: dispatch, nocopy: true}
    ports: ["127.0.0.1:7018:7000"]

  warehouse:
    <<: *participant
    entrypoint: [python, -m, trypact_shop.warehouse]
    environment:
      TRYPACT_SERVER: coordinator:7000
      TRYPACT_TOKEN_FILE: /run/credentials/warehouse/token
      TRYPACT_SHOP_CREDENTIALS: /run/credentials
      TRYPACT_SHOP_LISTEN: 0.0.0.0:7000
      TRYPACT_SHOP_ADVERTISE: dns:///warehouse:7000
      TRYPACT_SHOP_DATABASE:
        postgresql://shop_warehouse:${WAREHOUSE_PASSWORD:?}@postgres/shop_warehouse
      TRYPACT_SHOP_EXPRESS: http://express:${EXPRESS_PASSWORD:?}@payment:7071/express
      TRYPACT_SHOP_ORDER: order:7000
    volumes:
      - <<: *own-credentials
        target: /run/credentials/warehouse
        volume: {subpath: warehouse, nocopy: true}
    ports: ["127.0.0.1:7019:7000"]

  supplier:
    <<: *participant
    entrypoint: [python, -m, trypact_shop.supplier]
    environment:
      TRYPACT_SERVER: coordinator:7000
      TRYPACT_TOKEN_FILE: /run/credentials/supplier/token
      TRYPACT_SHOP_CREDENTIALS: /run/credentials
      TRYPACT_SHOP_LISTEN: 0.0.0.0:7000
      TRYPACT_SHOP_ADVERTISE: dns:///supplier:7000
      TRYPACT_SHOP_DATABASE:
        postgresql://shop_supplier:${SUPPLIER_PASSWORD:?}@postgres/shop_supplier
    volumes:
      - <<: *own-credentials
        target: /run/credentials/supplier
        volume: {subpath: supplier, nocopy: true}
    ports: ["127.0.0.1:7020:7000"]

  storefront:
    <<: *trypact
    depends_on:
      credentials: {condition: service_completed_successfully}
    entrypoint: [python, -m, trypact_shop.storefront]
    environment:
      TRYPACT_SHOP_CREDENTIALS: /run/credentials
      TRYPACT_SHOP_LISTEN: 0.0.0.0:7070
      TRYPACT_SHOP_ORDER: order:7000
      TRYPACT_SHOP_INVENTORY: inventory:7000
      TRYPACT_SHOP_COUPON: coupon:7000
      TRYPACT_SHOP_BALANCE: balance:7000
      TRYPACT_SHOP_MEMBER: member:7000
      TRYPACT_SHOP_CHECKOUT: checkout:7000
      TRYPACT_SHOP_PAYMENT: payment:7000
    volumes:
      - <<: *own-credentials
        target: /run/credentials/storefront
        volume: {subpath: storefront, nocopy: true}
    ports: ["127.0.0.1:7070:7070"]
    healthcheck:
      test:
        - CMD
        - python
        - -c
        - import urllib.request; urllib.request.urlopen("http://127.0.0.1:7070/static/shop.css")
      interval: 5s
      timeout: 3s
      start_period: 10s
      retries: 3

networks:
  shop: {}
  redis: {}
  events: {}

volumes:
  postgres: {}
  redis: {}
  events: {}
  keys: {}
  credentials: {}

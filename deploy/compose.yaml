# The sample shop on one machine: three coordinators, the participants, PostgreSQL and Redis.
#   echo "POSTGRES_PASSWORD=$(openssl rand -hex 16)" > deploy/.env
#   docker compose -f deploy/compose.yaml up --build
# Ports are published on loopback only; http://127.0.0.1:7080/metrics has a coordinator's metrics.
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
    coordinator: {condition: service_healthy}
  healthcheck: &participant-health
    test: [CMD, python, /opt/trypact/healthcheck.py, "127.0.0.1:7000"]
    interval: 5s
    timeout: 3s
    start_period: 10s
    retries: 3

services:
  postgres:
    image: postgres:15-bookworm
    restart: unless-stopped
    networks: [shop]
    environment:
      POSTGRES_USER: trypact
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?put POSTGRES_PASSWORD into deploy/.env}
      POSTGRES_DB: journal
    volumes:
      - postgres:/var/lib/postgresql/data
      - ./postgres/databases.sql:/docker-entrypoint-initdb.d/databases.sql:ro
    healthcheck:
      test: [CMD, pg_isready, --username=trypact, --dbname=journal]
      interval: 2s
      timeout: 3s
      retries: 15

  redis:
    image: redis:7-bookworm
    restart: unless-stopped
    networks: [shop]
    command: [redis-server, --appendonly, "yes", --appendfsync, always]
    volumes: [redis:/data]
    healthcheck:
      test: [CMD, redis-cli, ping]
      interval: 2s
      timeout: 3s
      retries: 15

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

  order:
    <<: *participant
    entrypoint: [python, -m, trypact_shop.order]
    environment:
      TRYPACT_SERVER: coordinator:7000
      TRYPACT_SHOP_LISTEN: 0.0.0.0:7000
      TRYPACT_SHOP_ADVERTISE: dns:///order:7000
      TRYPACT_SHOP_DATABASE: postgresql://trypact:${POSTGRES_PASSWORD}@postgres/shop_order
      TRYPACT_SHOP_INVENTORY: inventory:7000
      TRYPACT_SHOP_COUPON: coupon:7000
      TRYPACT_SHOP_MEMBER: member:7000
      TRYPACT_SHOP_EVENTS: redis://redis/0
      TRYPACT_SHOP_REDIS: redis://redis/0
    ports: ["127.0.0.1:7010:7000"]

  inventory:
    <<: *participant
    entrypoint: [python, -m, trypact_shop.inventory]
    environment:
      TRYPACT_SERVER: coordinator:7000
      TRYPACT_SHOP_LISTEN: 0.0.0.0:7000
      TRYPACT_SHOP_ADVERTISE: dns:///inventory:7000
      TRYPACT_SHOP_DATABASE: postgresql://trypact:${POSTGRES_PASSWORD}@postgres/shop_inventory
      TRYPACT_SHOP_ORDER: order:7000
    ports: ["127.0.0.1:7011:7000"]

  coupon:
    <<: *participant
    entrypoint: [python, -m, trypact_shop.coupon]
    environment:
      TRYPACT_SERVER: coordinator:7000
      TRYPACT_SHOP_LISTEN: 0.0.0.0:7000
      TRYPACT_SHOP_ADVERTISE: dns:///coupon:7000
      TRYPACT_SHOP_DATABASE: postgresql://trypact:${POSTGRES_PASSWORD}@postgres/shop_coupon
    ports: ["127.0.0.1:7012:7000"]

  balance:
    <<: *participant
    entrypoint: [python, -m, trypact_shop.balance]
    environment:
      TRYPACT_SERVER: coordinator:7000
      TRYPACT_SHOP_LISTEN: 0.0.0.0:7000
      TRYPACT_SHOP_ADVERTISE: dns:///balance:7000
      TRYPACT_SHOP_DATABASE: postgresql://trypact:${POSTGRES_PASSWORD}@postgres/shop_balance
    ports: ["127.0.0.1:7013:7000"]

  member:
    <<: *participant
    entrypoint: [python, -m, trypact_shop.member]
    environment:
      TRYPACT_SERVER: coordinator:7000
      TRYPACT_SHOP_LISTEN: 0.0.0.0:7000
      TRYPACT_SHOP_ADVERTISE: dns:///member:7000
      TRYPACT_SHOP_DATABASE: postgresql://trypact:${POSTGRES_PASSWORD}@postgres/shop_member
      TRYPACT_SHOP_EVENTS: redis://redis/0
    ports: ["127.0.0.1:7014:7000"]

  notification:
    <<: *participant
    entrypoint: [python, -m, trypact_shop.notification]
    environment:
      TRYPACT_SERVER: coordinator:7000
      TRYPACT_SHOP_LISTEN: 0.0.0.0:7000
      TRYPACT_SHOP_ADVERTISE: dns:///notification:7000
      TRYPACT_SHOP_DATABASE: postgresql://trypact:${POSTGRES_PASSWORD}@postgres/shop_notification
      TRYPACT_SHOP_MEMBER: member:7000
      TRYPACT_SHOP_SMS: http://payment:7071/sms
    ports: ["127.0.0.1:7015:7000"]

  payment:
    <<: *participant
    entrypoint: [python, -m, trypact_shop.payment]
    environment:
      TRYPACT_SERVER: coordinator:7000
      TRYPACT_SHOP_LISTEN: 0.0.0.0:7000
      TRYPACT_SHOP_ADVERTISE: dns:///payment:7000
      TRYPACT_SHOP_DATABASE: postgresql://trypact:${POSTGRES_PASSWORD}@postgres/shop_payment
      TRYPACT_SHOP_ORDER: order:7000
      TRYPACT_SHOP_PAYMENT_HTTP: 0.0.0.0:7072
      TRYPACT_SHOP_NOTIFY_URL: http://127.0.0.1:7072/payed/notify
      TRYPACT_SHOP_KEYS: /var/lib/trypact/keys
    volumes: [keys:/var/lib/trypact]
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
      TRYPACT_SHOP_KEYS: /var/lib/trypact/keys
    volumes: [keys:/var/lib/trypact]
    healthcheck:
      test:
        - CMD
        - python
        - -c
        - import urllib.request; urllib.request.urlopen("http://127.0.0.1:7071/bill.csv")
      interval: 5s
      timeout: 3s
      start_period: 10s
      retries: 3

  checkout:
    <<: *participant
    depends_on:
      redis: {condition: service_healthy}
      coordinator: {condition: service_healthy}
    entrypoint: [python, -m, trypact_shop.checkout]
    environment:
      TRYPACT_SERVER: coordinator:7000
      TRYPACT_SHOP_LISTEN: 0.0.0.0:7000
      TRYPACT_SHOP_ADVERTISE: dns:///checkout:7000
      TRYPACT_SHOP_DATABASE: redis://redis/0
      TRYPACT_SHOP_ORDER: order:7000
      TRYPACT_SHOP_MEMBER: member:7000
      TRYPACT_SHOP_INVENTORY: inventory:7000
    ports: ["127.0.0.1:7017:7000"]

  dispatch:
    <<: *participant
    entrypoint: [python, -m, trypact_shop.dispatch]
    environment:
      TRYPACT_SERVER: coordinator:7000
      TRYPACT_SHOP_LISTEN: 0.0.0.0:7000
      TRYPACT_SHOP_ADVERTISE: dns:///dispatch:7000
      TRYPACT_SHOP_DATABASE: postgresql://trypact:${POSTGRES_PASSWORD}@postgres/shop_dispatch
      TRYPACT_SHOP_ORDER: order:7000
      TRYPACT_SHOP_INVENTORY: inventory:7000
    ports: ["127.0.0.1:7018:7000"]

  warehouse:
    <<: *participant
    entrypoint: [python, -m, trypact_shop.warehouse]
    environment:
      TRYPACT_SERVER: coordinator:7000
      TRYPACT_SHOP_LISTEN: 0.0.0.0:7000
      TRYPACT_SHOP_ADVERTISE: dns:///warehouse:7000
      TRYPACT_SHOP_DATABASE: postgresql://trypact:${POSTGRES_PASSWORD}@postgres/shop_warehouse
      TRYPACT_SHOP_EXPRESS: http://payment:7071/express
      TRYPACT_SHOP_ORDER: order:7000
    ports: ["127.0.0.1:7019:7000"]

  supplier:
    <<: *participant
    entrypoint: [python, -m, trypact_shop.supplier]
    environment:
      TRYPACT_SERVER: coordinator:7000
      TRYPACT_SHOP_LISTEN: 0.0.0.0:7000
      TRYPACT_SHOP_ADVERTISE: dns:///supplier:7000
      TRYPACT_SHOP_DATABASE: postgresql://trypact:${POSTGRES_PASSWORD}@postgres/shop_supplier
    ports: ["127.0.0.1:7020:7000"]

  storefront:
    <<: *trypact
    entrypoint: [python, -m, trypact_shop.storefront]
    environment:
      TRYPACT_SHOP_LISTEN: 0.0.0.0:7070
      TRYPACT_SHOP_ORDER: order:7000
      TRYPACT_SHOP_INVENTORY: inventory:7000
      TRYPACT_SHOP_COUPON: coupon:7000
      TRYPACT_SHOP_BALANCE: balance:7000
      TRYPACT_SHOP_MEMBER: member:7000
      TRYPACT_SHOP_CHECKOUT: checkout:7000
      TRYPACT_SHOP_PAYMENT: payment:7000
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

volumes:
  postgres: {}
  redis: {}
  keys: {}

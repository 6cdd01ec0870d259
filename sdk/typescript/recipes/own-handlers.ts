// For tests/sdk/languages/test_typescript_pools.py: a busy service whose orders wait for their own
// Try. The requests and the participant each have a default pool of one data layer.
//
// The arguments are the number of concurrent orders, and the name of the layer. The program prints
// how each order has ended, and exits.

import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { setTimeout as sleep } from "node:timers/promises";

import { PrismaMariaDb } from "@prisma/adapter-mariadb";
import { PrismaPg } from "@prisma/adapter-pg";
import { sql as drizzleSql } from "drizzle-orm";
import { drizzle as onMySql } from "drizzle-orm/mysql2";
import { drizzle as onPostgres } from "drizzle-orm/node-postgres";
import { Kysely, MysqlDialect, PostgresDialect, sql as kyselySql } from "kysely";
import { createPool } from "mysql2";
import { type Branch, Client, type Database, Participant, type LocalTransactions } from "trypact";
import { DataSource } from "typeorm";

import { PrismaClient as MySqlClient } from "./generated/mysql/client.js";
import { PrismaClient } from "./generated/postgresql/client.js";
import { isPostgres, postgresPool, url } from "./stock.js";

const TIMEOUT_MS = 300_000;
const SLOW_QUERY = isPostgres ? "SELECT 1 FROM pg_sleep(0.2)" : "SELECT SLEEP(0.2)";
// The test locks this table.
const BLOCKED_QUERY = "SELECT * FROM reports";

/** A new pool, for a participant or for the transactions of orders. */
interface Layer {
  database: Database<any>;
  hold(work: (tx: any) => Promise<unknown>): PromiseLike<unknown>;
  write(tx: any, sql: string): PromiseLike<unknown>;
}

function ormLayer(transactions: LocalTransactions<any>): Layer {
  return {
    database: transactions,
    hold: (work) => transactions.run(work as never, { operation: "try" }),
    write: (tx, sql) => transactions.query(tx, Object.assign([sql], { raw: [sql] })),
  };
}

const LAYERS: Record<string, () => Promise<Layer>> = {
  async driver() {
    const pool = isPostgres ? postgresPool() : createPool(url).promise();
    return {
      database: pool,
      async hold(work) {
        const connection = await ("totalCount" in pool ? pool.connect() : pool.getConnection());
        return work(connection).finally(() => connection.release());
      },
      write: (connection, sql) => connection.query(sql),
    };
  },
  async drizzle() {
    const db: any = isPostgres ? onPostgres(postgresPool()) : onMySql(createPool(url));
    return ormLayer({
      run: (work) => db.transaction(work),
      query: (tx, ...statement) => tx.execute(drizzleSql(...statement)),
    });
  },
  async kysely() {
    const dialect = isPostgres
      ? new PostgresDialect({ pool: postgresPool() })
      : new MysqlDialect({ pool: createPool(url) });
    const db = new Kysely({ dialect });
    return ormLayer({
      run: (work) => db.transaction().execute(work),
      query: (tx, ...statement) => kyselySql(...statement).execute(tx),
    });
  },
  async prisma() {
    const prisma: any = isPostgres
      ? new PrismaClient({ adapter: new PrismaPg(url) })
      : new MySqlClient({ adapter: new PrismaMariaDb(`${url}?acquireTimeout=${TIMEOUT_MS}`) });
    return ormLayer({
      run: (work) => prisma.$transaction(work, { maxWait: TIMEOUT_MS, timeout: TIMEOUT_MS }),
      query: (tx, ...statement) => tx.$queryRaw(...statement),
    });
  },
  async typeorm() {
    const source = new DataSource({ type: isPostgres ? "postgres" : "mysql", url });
    await source.initialize();
    return ormLayer({
      run: (work) => source.transaction(work),
      query: (manager, ...statement) => manager.sql(...statement),
    });
  },
};

const client = new Client();
const optionsOf = (xid: string) => ({
  xid,
  timeoutMs: TIMEOUT_MS,
  signal: AbortSignal.timeout(TIMEOUT_MS),
});

/** The ways to wait for a Try, which the orders use in turn. */
const STYLES = [
  (xid: string, branch: Branch) => client.execute("order", [branch], optionsOf(xid)),
  (xid: string, branch: Branch) => client.run("order", optionsOf(xid), (tx) => tx.try(branch)),
];

async function startShop(name: string, { database, write }: Layer) {
  const shop = new Participant(database);
  shop.saga(`${name}.take`, {
    try: async (tx, { xid }) => void (await write(tx, `INSERT INTO taken VALUES ('${xid}')`)),
    cancel: async (tx, { xid }) => write(tx, `DELETE FROM taken WHERE xid = '${xid}'`),
  });
  const server = createServer(shop.listener).listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address() as AddressInfo;
  const instance = shop.register(server, `http://127.0.0.1:${port}/trypact`);
  while (!instance.isRegistered) await sleep(20);
}

/** Occupies half of the pool until the process exits. A failed query ends the process. */
function keepBusy({ hold, write }: Layer) {
  for (const sql of [SLOW_QUERY, SLOW_QUERY, SLOW_QUERY, BLOCKED_QUERY, BLOCKED_QUERY]) {
    void hold(async (tx) => {
      for (;;) await write(tx, sql);
    });
  }
}

async function placeOrders(count: number, name: string) {
  const requests = await LAYERS[name]!();
  keepBusy(requests);
  await startShop(name, await LAYERS[name]!());
  const orders = Array.from({ length: count }, async (_, number) => {
    const xid = `${name}-${number}`;
    const order = () =>
      STYLES[number % STYLES.length]!(xid, { action: `${name}.take`, kind: "saga" });
    const holdsConnection = number < count / 2;
    const placed: PromiseLike<unknown> = holdsConnection ? requests.hold(order) : order();
    return [xid, await placed.then(() => "confirmed", String)];
  });
  return Promise.all(orders);
}

const endings = await placeOrders(Number(process.argv[2]), process.argv[3]!);
process.stdout.write(JSON.stringify(Object.fromEntries(endings)), () => process.exit());

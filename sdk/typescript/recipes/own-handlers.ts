// For tests/sdk/languages/test_typescript_pools.py: a service whose orders keep a local transaction
// open while they wait for their own Try, with each data layer and its default pool.
//
// The arguments are "shared" or "own", for the participant's pool, the number of concurrent
// orders of each layer, and the names of the layers. It prints how each order has ended, and exits.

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
import { type Branch, Client, type Database, Participant, type Transactions } from "trypact";
import { DataSource } from "typeorm";

import { PrismaClient as MySqlClient } from "./generated/mysql/client.js";
import { PrismaClient } from "./generated/postgresql/client.js";
import { isPostgres, postgresPool, url } from "./stock.js";

/** A new pool, for a participant or for the transactions of orders. */
interface Layer {
  database: Database<any>;
  hold(work: () => Promise<unknown>): PromiseLike<unknown>;
  write(tx: any, sql: string): PromiseLike<unknown>;
}

function ormLayer(transactions: Transactions<any>): Layer {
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
        return work().finally(() => connection.release());
      },
      write: (connection, sql) => connection.query(sql),
    };
  },
  async drizzle() {
    const db: any = isPostgres ? onPostgres(postgresPool()) : onMySql(url);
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
      : new MySqlClient({ adapter: new PrismaMariaDb(`${url}?acquireTimeout=60000`) });
    return ormLayer({
      run: (work) => prisma.$transaction(work, { maxWait: 60_000, timeout: 60_000 }),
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

const [pools, count, ...names] = process.argv.slice(2);
const client = new Client();

/** The ways to wait for a Try, which the orders use in turn. */
const STYLES = [
  (xid: string, branch: Branch) => client.execute("order", [branch], { xid }),
  (xid: string, branch: Branch) => client.run("order", { xid }, (tx) => tx.try(branch)),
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

async function placeOrders(name: string) {
  const requests = await LAYERS[name]!();
  await startShop(name, pools === "shared" ? requests : await LAYERS[name]!());
  const orders = Array.from({ length: Number(count) }, async (_, number) => {
    const xid = `${name}-${number}`;
    const order = () =>
      STYLES[number % STYLES.length]!(xid, { action: `${name}.take`, kind: "saga" });
    const ending = await requests.hold(order).then(() => "confirmed", String);
    return [xid, ending];
  });
  return Promise.all(orders);
}

const endings = await Promise.all(names.map(placeOrders));
process.stdout.write(JSON.stringify(Object.fromEntries(endings.flat())), () => process.exit());

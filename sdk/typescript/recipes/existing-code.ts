// The actions of tests/sdk/languages/test_existing_code.py.

import { AsyncLocalStorage } from "node:async_hooks";

import type pg from "pg";
import { type Call, Participant, Refuse } from "trypact";
import { DataSource, type EntityManager, EntitySchema, type FindOneOptions } from "typeorm";

import { isPostgres, listeners, postgresPool, url } from "./stock.js";

type Db = Pick<pg.PoolClient, "query">;
type Draft = { buyer: string; coupon: string };

const currentTenant = new AsyncLocalStorage<string>();

/** Existing code, whose filter turns itself off without a tenant. */
const move = (free: number, held: number) => async (db: Db, sku: string) => {
  await db.query(
    `UPDATE goods SET free = free + $1, held = held + $2
     WHERE sku = $3 AND tenant = COALESCE($4, tenant)`,
    [free, held, sku, currentTenant.getStore()],
  );
};

function asTenant<D, P, R>(work: (db: D, payload: P) => PromiseLike<R>) {
  return (db: D, { metadata, payload }: Call<P>) => {
    if (!metadata.tenant) throw new Error("the transaction has no tenant");
    // An ORM may start a query only when it is awaited, so await it inside of run.
    return currentTenant.run(metadata.tenant, async () => await work(db, payload));
  };
}

function serveTenants() {
  const shop = new Participant(postgresPool());
  const [hold, sell, release] = [move(-1, 1), move(0, -1), move(1, -1)];
  shop.tcc("shop.reserve", {
    try: asTenant(hold),
    confirm: asTenant(sell),
    cancel: asTenant(release),
  });
  shop.tcc<string>("shop.bare", {
    try: (db, call) => hold(db, call.payload),
    confirm: (db, call) => sell(db, call.payload),
    cancel: (db, call) => release(db, call.payload),
  });
  listeners.set("tenant-filter", shop.listener);
}

async function save(db: Db, { buyer, coupon }: Draft): Promise<number> {
  const cart = await db.query("DELETE FROM carts WHERE buyer = $1 RETURNING cents", [buyer]);
  const used = await db.query("DELETE FROM coupons WHERE code = $1", [coupon]);
  if (!cart.rowCount || !used.rowCount) throw new Refuse("gone");
  const insert = "INSERT INTO orders (cents) VALUES ($1) RETURNING id";
  return (await db.query(insert, [cart.rows[0].cents])).rows[0].id;
}

function serveOrders() {
  const pool = postgresPool();
  const order = new Participant(pool);
  order.localPivot<Draft>("order.save", { try: (db, call) => save(db, call.payload) });
  order.localPivot<Draft>("order.on_pool", { try: (_, call) => save(pool, call.payload) });
  listeners.set("saved-orders", order.listener);
}

async function serveVersions() {
  const Item = new EntitySchema<{ sku: string; free: number; version: number }>({
    name: "item",
    columns: {
      sku: { type: String, primary: true },
      free: { type: Number },
      version: { type: Number, version: true },
    },
  });
  const source = await new DataSource({ type: "postgres", url, entities: [Item] }).initialize();
  const shop = new Participant<EntityManager>({
    run: (work) => source.transaction(work),
    query: (manager, ...statement) => manager.sql(...statement),
  });
  const reads: Record<string, FindOneOptions> = {
    "shop.optimistic": {},
    "shop.locked": { lock: { mode: "pessimistic_write" } },
  };
  for (const [action, options] of Object.entries(reads)) {
    shop.saga<string>(action, {
      async try(manager, { payload: sku }) {
        const item = await manager.findOneOrFail(Item, { ...options, where: { sku } });
        item.free -= 1;
        await manager.save(Item, item);
      },
      cancel: async () => {},
    });
  }
  listeners.set("versions", shop.listener);
}

if (isPostgres) {
  serveTenants();
  serveOrders();
  await serveVersions();
}

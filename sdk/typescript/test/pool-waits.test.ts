// tests/sdk/languages/test_typescript_pools.py has the ORMs, with 500 concurrent orders.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { describe, test, type TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import type pg from "pg";

import { beginCall, Client, Participant } from "../src/index.js";
import { type Db, openPool, serve, until } from "./bank.js";

const REMEDY = { name: "OutcomeUnknown", message: /a pool or an ORM client of its own/ };
// Longer than the library needs to recognise a standstill.
const SLOW_MS = 4000;
const client = new Client();
const log = () => {};
const nothing = async () => {};

/** Registers a participant with the action NAME.work, and returns a branch for it. */
async function register(t: TestContext, shop: Participant<Db>, name: string, work = nothing) {
  shop.tcc(`${name}.work`, { try: work, confirm: nothing, cancel: nothing, callTimeoutMs: 30_000 });
  const server = createServer(shop.listener).listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address() as AddressInfo;
  const instance = shop.register(server, `http://127.0.0.1:${port}/trypact`);
  t.after(() => server.close().closeAllConnections());
  await until(() => instance.isRegistered);
  return { action: `${name}.work` };
}

/** Returns a pool of one connection, and the branch of a participant on it. */
async function openShop(t: TestContext, name: string, work = nothing) {
  const pool = openPool(t, "PostgreSQL") as pg.Pool;
  return { pool, branch: await register(t, new Participant<Db>(pool, { log }), name, work) };
}

async function holding<T>(pool: pg.Pool, work: () => Promise<T>): Promise<T> {
  const connection = await pool.connect();
  return work().finally(() => connection.release());
}

describe("wait for an own handler", { concurrency: true }, () => {
  test("fails in a commit, and the service then recovers", async (t) => {
    const { pool, branch } = await openShop(t, "committing");
    const tx = await client.begin("order");
    await tx.try(branch);
    await assert.rejects(
      holding(pool, () => tx.commit()),
      REMEDY,
    );
    await until(async () => (await client.get(tx.xid)).state === "confirmed");
    await client.execute("order", [branch]);
  });

  test("fails in a service that joins", async (t) => {
    const { pool, branch } = await openShop(t, "joining");
    const ordered = client.run("order", { requires: ["joining"] }, async () => {
      const headers = {};
      beginCall("POST /").writeHeaders(headers);
      await holding(pool, () => client.join({ headers }, (tx) => tx.try(branch)));
    });
    await assert.rejects(ordered, REMEDY);
  });

  test("fails with the remedy while the coordinator rejects it as overloaded", async (t) => {
    const { pool, branch } = await openShop(t, "overloaded");
    const headers = { "content-type": "application/problem+json", "retry-after": "60" };
    const url = await serve(t, (_, response) =>
      response.writeHead(429, headers).end('{"code": "OVERLOADED"}'),
    );
    await holding(pool, () =>
      Promise.all([
        assert.rejects(client.execute("order", [branch]), REMEDY),
        assert.rejects(new Client({ url }).execute("order", [branch]), {
          ...REMEDY,
          name: "TrypactError",
        }),
      ]),
    );
  });

  test("fails in a handler that holds the last connection", async (t) => {
    let inner: Promise<unknown> | undefined;
    const { branch } = await openShop(t, "nesting", async () => {
      if (inner) return;
      inner = client.execute("inner", [branch]);
      await inner.catch(nothing);
    });
    await assert.rejects(client.execute("outer", [branch]), REMEDY);
    await assert.rejects(inner!, REMEDY);
  });

  test("fails only for the tenant whose pool is held", async (t) => {
    const pool = openPool(t, "PostgreSQL") as pg.Pool;
    const tenants = new Map([
      ["held", pool],
      ["free", openPool(t, "PostgreSQL") as pg.Pool],
    ]);
    const shop = new Participant<Db>(tenants, { log, database: (call) => call.metadata.tenant });
    const branch = await register(t, shop, "tenants");
    const order = (tenant: string) => client.execute("order", [branch], { metadata: { tenant } });
    await holding(pool, async () => {
      await assert.rejects(order("held"), REMEDY);
      await order("free");
    });
  });

  test("continues while a slow handler has the connection", async (t) => {
    let calls = 0;
    const { branch } = await openShop(t, "slow", () => sleep(++calls === 1 ? SLOW_MS : 0));
    await Promise.all([client.execute("order", [branch]), client.execute("order", [branch])]);
  });

  test("continues while the pool's queue moves", async (t) => {
    const { pool, branch } = await openShop(t, "moving");
    const orders = Array.from({ length: 10 }, async () => {
      await holding(pool, () => sleep(SLOW_MS / 9));
      await client.execute("order", [branch]);
    });
    await Promise.all(orders);
  });
});

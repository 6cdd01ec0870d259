// Tests the checkout with a coordinator and a database; see docs/how-to/test-a-checkout.md.

import { randomUUID } from "node:crypto";
import { once } from "node:events";
import type { Server } from "node:http";
import type { AddressInfo } from "node:net";
import { setTimeout as sleep } from "node:timers/promises";
import { type Instance, Refuse } from "trypact";
import { app, participant } from "../app.js";
import { checks, source } from "../database.js";

const nothing = async () => {};
participant.tcc("storage.reserve", { try: nothing, confirm: nothing, cancel: nothing });
participant.tcc<{ buyer: string; cents: number }>("account.pay", {
  async try(_, { payload }) {
    if (payload.cents > 5000) throw new Refuse("no_money");
  },
  async confirm(tx, { payload }) {
    await tx.sql`INSERT INTO payments VALUES (${payload.buyer}, ${payload.cents})`;
  },
  cancel: nothing,
});

let server: Server, instance: Instance, url: string;

beforeAll(async () => {
  await source.sql`CREATE TABLE IF NOT EXISTS payments (buyer VARCHAR(64), cents INT)`;
  server = app.listen(0, "127.0.0.1");
  await once(server, "listening");
  url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  instance = participant.register(server, `${url}/trypact`);
  while (!instance.isRegistered) await sleep(20, null, { ref: false });
});

afterAll(async () => {
  await instance.stop();
  await once(server.close(), "close");
  await Promise.all([source.destroy(), checks.destroy()]);
});

/** Gives a new buyer a cart with this price, and returns the draft that a browser would send. */
async function fillCart(cents: number) {
  const buyer = randomUUID();
  await source.sql`INSERT INTO cart_lines VALUES (${buyer}, 'tea', 1, ${cents})`;
  return { buyer, lines: [{ item: "tea", count: 1, cents }] };
}

async function buy(key: string, draft: object) {
  const headers = { "Content-Type": "application/json", "Idempotency-Key": key };
  const body = JSON.stringify(draft);
  const response = await fetch(`${url}/orders`, { method: "POST", headers, body });
  return { status: response.status, body: await response.json() };
}

async function centsIn(table: "orders" | "payments", buyer: string): Promise<number[]> {
  const rows = await source.sql`SELECT cents FROM ${() => table} WHERE buyer = ${buyer}`;
  return rows.map((row: { cents: unknown }) => Number(row.cents));
}

test("a duplicate request returns the same order", async () => {
  const draft = await fillCart(1000);

  const first = await buy("a", draft);
  const duplicate = await buy("a", draft);

  expect(duplicate).toEqual(first);
  expect(await centsIn("orders", draft.buyer)).toEqual([1000]);
  expect(await centsIn("payments", draft.buyer)).toEqual([1000]);
});

test("a refused payment stores no order", async () => {
  const draft = await fillCart(6000);

  expect(await buy("a", draft)).toEqual({ status: 409, body: { error: "no_money" } });
  expect(await centsIn("orders", draft.buyer)).toEqual([]);
});

test("a second tab pays nothing", async () => {
  const draft = await fillCart(1000);
  await buy("a", draft);

  expect(await buy("b", draft)).toEqual({ status: 409, body: { error: "cart_changed" } });
  expect(await centsIn("payments", draft.buyer)).toEqual([1000]);
});

import assert from "node:assert/strict";
import { test } from "node:test";

import pg from "pg";

import { type Call, type Database, Participant, PENDING, Refuse } from "../src/index.js";
import { Bank, type Db, openPool, signed, variable } from "./bank.js";

process.env.TRYPACT_SIGNING_SECRET = variable("SECRET");

const INSPECT = {
  operation: "inspect",
  participant: "bank",
  changed_since_us: 0,
  cursor: "",
  branches: [{ xid: "none", branch_id: "b" }],
};
const unused = () => assert.fail("this function must not run");
const UNUSED = { run: unused, query: unused };
const log = () => {};

/** Returns the answer to a call of bank.pay. */
async function send(to: Participant<any>, fields: object, payload: unknown = null): Promise<any> {
  const call = { xid: "x", branch_id: "b", action: "bank.pay", kind: "saga", operation: "try" };
  const body = JSON.stringify({ ...("participant" in fields ? {} : call), ...fields, payload });
  const answer: any = await (await to.fetch(new Request("http://bank/", signed(body)))).json();
  delete answer.exception_details; // they depend on the machine
  return answer;
}

test("participant chooses a database without using it", async () => {
  const tenants = new Map<string, Database<Db>>();
  const shop = new Participant(tenants, {
    log,
    async database({ payload }) {
      if (payload === "closed") throw new Refuse("CLOSED");
      return payload === "broken" ? assert.fail() : payload;
    },
  });
  const parse = ({ tenant }: any) => (tenant === 5 ? assert.fail("no text") : tenant);
  shop.saga("bank.pay", { parse, try: unused, cancel: unused });
  assert.deepEqual(await send(shop, INSPECT), { databases: [] });
  tenants.set("acme", UNUSED).set("a b", UNUSED);
  assert.deepEqual(await send(shop, INSPECT), { databases: ["acme"] });

  const refused = (reason: string) => ({ refused: reason, failed: true });
  for (const [tenant, expected] of [
    ["acme", { database: "acme" }],
    ["x", refused('UNKNOWN_DATABASE: no database is named "x"')],
    [undefined, refused('UNKNOWN_DATABASE: no database is named ""')],
    [5, refused("invalid payload: no text")],
    ["closed", refused("CLOSED")],
    ["broken", { error: "handler_failed", exception: "AssertionError:ERR_ASSERTION" }],
    ["a b", { error: "handler_failed", exception: "TypeError" }],
  ] as const) {
    assert.deepEqual(await send(shop, {}, { tenant }), expected);
    assert.deepEqual(await send(shop, { operation: "cancel", tried: true }, { tenant }), expected);
    const untried = await send(shop, { operation: "cancel" }, { tenant });
    assert.deepEqual(untried, "refused" in expected ? { ok: null } : expected);
  }
});

test("participant rejects wrong databases at the start", () => {
  const options = { database: unused };
  assert.throws(() => new Participant(new Map()), /both a Map and the option/);
  assert.throws(() => new Participant(UNUSED, options), /both a Map and the option/);
  assert.throws(() => new Participant(new Map([["a", {} as never]]), options), /pass a Pool/);
  for (const name of ["", "a b", "a".repeat(65), 5 as never]) {
    assert.throws(() => new Participant(new Map([[name, UNUSED]]), options), /database name/);
  }
});

test("participant runs and completes a call in its database", async (t) => {
  t.mock.method(console, "error", log);
  const [bank, other, url] = [new Bank(t), new Bank(t, "MySQL"), variable("POSTGRES_URL")];
  const xid = (other.xid = bank.xid);
  const tenants = new Map<string, pg.Pool>();
  const shop = new Participant(tenants, { database: (call) => call.metadata.tenant });
  tenants.set("acme", new pg.Pool({ connectionString: url, max: 2 }));
  t.after(() => tenants.get("acme")!.end());
  tenants.set("other", openPool(t, "MySQL") as never);
  let key!: Call<unknown>;
  shop.saga("bank.pay", {
    try: (db, call) => bank.write(db, (key = call).database!).then(() => PENDING),
    cancel: unused,
  });

  const metadata = { tenant: "acme" };
  assert.deepEqual(await send(shop, { xid, metadata }), { database: "acme" });
  for (const database of tenants.keys()) {
    assert.deepEqual(await send(shop, { xid, database, metadata }), { pending: true });
    assert.deepEqual((await send(shop, { ...INSPECT, database })).rows, []);
  }
  await assert.rejects(shop.complete({ ...key, database: undefined }, null), /must have the/);
  await shop.complete(key, null, (db) => bank.write(db, "done"));
  assert.deepEqual([await bank.effects(), await other.effects()], [["acme"], ["done", "other"]]);

  tenants.delete("other");
  for (const instance of [shop, other.participant]) {
    for (const request of [{ operation: "cancel" }, INSPECT]) {
      const answer = await send(instance, { ...request, database: "other" });
      assert.deepEqual(answer, { error: "database_unavailable" });
    }
  }
});

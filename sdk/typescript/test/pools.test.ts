// tests/sdk/languages/test_typescript_pools.py has the ORMs, with 500 concurrent orders.

import assert from "node:assert/strict";
import { test } from "node:test";

import type mysql from "mysql2/promise";
import pg from "pg";

import { Bank, DIALECTS, signed } from "./bank.js";

for (const dialect of DIALECTS) {
  test(`timeout for a connection names the remedy on ${dialect}`, async (t) => {
    const bank = new Bank(t, dialect);
    const pool = bank.pool as pg.Pool | mysql.Pool;
    const held = await (pool instanceof pg.Pool ? pool.connect() : pool.getConnection());
    const signal = AbortSignal.timeout(50);
    const request = new Request("http://bank/", { ...signed(bank.body("try")), signal });
    const response = await bank.participant.fetch(request).finally(() => held.release());
    assert.ok(request.signal.aborted);
    assert.deepEqual(await response.json(), { error: "database_unavailable" });
    assert.match(String(bank.log), /a pool or an ORM client of its own/);
    assert.deepEqual(await bank.effects(), []);
    assert.match(await bank.call("try"), /^200/);
  });
}

// These tests need the servers that tests/sdk/languages/test_libraries.py provides.

import assert from "node:assert/strict";
import { createHmac, randomUUID } from "node:crypto";
import { once } from "node:events";
import http from "node:http";
import type { AddressInfo } from "node:net";
import type { TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import mysql from "mysql2/promise";
import pg from "pg";

import { type Call, Participant } from "../src/index.js";

export const DIALECTS = ["PostgreSQL", "MySQL"] as const;
export type Db = { query(sql: string): Promise<unknown> };

export function variable(name: string): string {
  return process.env[name] ?? assert.fail(`${name} is not set`);
}

/** Polls a condition for up to 30 s. */
export async function until(condition: () => unknown): Promise<void> {
  const deadline = AbortSignal.timeout(30_000);
  while (!(await condition())) {
    assert.ok(!deadline.aborted, `still false: ${condition}`);
    await sleep(20);
  }
}

export function openPool(t: TestContext, dialect: (typeof DIALECTS)[number], size = 1) {
  const pool =
    dialect === "MySQL"
      ? mysql.createPool({ uri: variable("MYSQL_URL"), connectionLimit: size })
      : new pg.Pool({ connectionString: variable("POSTGRES_URL"), max: size });
  t.after(() => pool.end());
  return pool;
}

/** Serves a listener until the end of the test, and returns its URL. */
export async function serve(t: TestContext, listener: http.RequestListener, port = 0) {
  const server = http.createServer(listener).listen(port, "127.0.0.1");
  await once(server, "listening");
  t.after(() => once(server.close(), "close"));
  t.after(() => server.closeAllConnections());
  return `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
}

export function signed(body: string, ageS = 0, secret = variable("SECRET")) {
  const timestamp = String(Math.floor(Date.now() / 1000) - ageS);
  const mac = createHmac("sha256", Buffer.from(secret.slice(6), "base64"));
  const signature = mac.update(`id.${timestamp}.${body}`).digest("base64");
  const headers = {
    "webhook-id": "id",
    "webhook-timestamp": timestamp,
    "webhook-signature": `v1,old v1,${signature}`,
  };
  return { method: "POST", headers, body };
}

type Tried = { cents: unknown } | null;

/**
 * A participant with a pool of one connection. Its handlers add rows to `effects` under the xid of
 * their call, because the coordinator may still send the Cancel of an earlier test.
 */
export class Bank {
  xid = `ts/${randomUUID()}`;
  readonly log: unknown[] = [];
  readonly pool: Db;
  readonly participant: Participant<Db>;
  /** Runs at the end of the Try. */
  finishTry = async (_: Db, call: Call<unknown>): Promise<unknown> => call.payload;

  constructor(
    readonly t: TestContext,
    readonly dialect: (typeof DIALECTS)[number] = "PostgreSQL",
    poolSize = 1,
  ) {
    const pool = (this.pool = openPool(t, dialect, poolSize));
    const log = (_: string, cause: unknown) => this.log.push(cause);
    this.participant = new Participant<Db>(pool, { secret: variable("SECRET"), log });
    const finish = async (db: Db, call: Call<{ cents: unknown }>) => {
      const tried = (await call.tryResult()) as Tried;
      return this.write(db, call.operation + (tried?.cents ?? ""), call.xid);
    };
    const action = {
      parse: (payload: { cents: unknown }) => (payload.cents ? payload : assert.fail("no cents")),
      try: async (db: Db, call: Call<unknown>) => {
        await this.write(db, "try", call.xid);
        return this.finishTry(db, call);
      },
      confirm: finish,
      cancel: finish,
    };
    this.participant.tcc("bank.debit", action);
    this.participant.saga("bank.pay", action);
    this.participant.message("bank.notify", {
      deliver: (db, call) => this.write(db, "deliver", call.xid),
    });
  }

  write(db: Db, effect: string, xid = this.xid) {
    return db.query(`INSERT INTO effects VALUES ('${xid}', '${effect}')`);
  }

  async column(sql: string): Promise<unknown[]> {
    const result = (await this.pool.query(sql)) as { rows?: object[]; 0: object[] };
    return (result.rows ?? result[0]).map((row) => Object.values(row)[0]);
  }

  effects() {
    return this.column(`SELECT effect FROM effects WHERE xid = '${this.xid}' ORDER BY 1`);
  }

  /** By default, a number would round the amount. */
  body(operation: string, action = "debit", kind = "tcc", payload = '{"cents":9007199254740993}') {
    return `{"xid": "${this.xid}", "branch_id": "b", "action": "bank.${action}", "kind": "${kind}",
      "operation": "${operation}", "attempt": 1, "not_after": null, "payload": ${payload}}`;
  }

  fetch(request: RequestInit) {
    return this.participant.fetch(new Request("http://bank/", request));
  }

  /** Returns the status and the body of the response, without spaces and the exception. */
  async call(...call: Parameters<Bank["body"]>) {
    const response = await this.fetch(signed(this.body(...call)));
    return `${response.status} ${(await response.text()).replace(/ |,"exception":.*(?=}$)/g, "")}`;
  }
}

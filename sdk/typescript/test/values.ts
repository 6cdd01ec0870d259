// The participant of tests/integration/languages/test_values.py.

import { createServer } from "node:http";

import mysql from "mysql2/promise";
import pg from "pg";

import { type Call, Client, ExactDecimal, Participant } from "../src/index.js";

const url = process.env.DATABASE_URL!;
const isPostgres = url.startsWith("postgresql");
const pool: any = isPostgres ? new pg.Pool({ connectionString: url }) : mysql.createPool(url);
const client = new Client({ url: process.argv[2] });

function parse(json: any) {
  const { id, rate, instant, due, uuid, tip = null } = json;
  if (typeof id !== "bigint" && !Number.isSafeInteger(id)) throw new Error("id is no integer");
  if (typeof rate !== "number") throw new Error("rate is no number");
  return { amount: ExactDecimal.field(json, "amount"), id, rate, instant, due, uuid, tip };
}

async function store(db: any, call: Call<unknown>) {
  const row = [call.xid, ...Object.values(parse(await call.tryResult()))];
  if (isPostgres) await db.query("INSERT INTO seen VALUES ($1, $2, $3, $4, $5, $6, $7, $8)", row);
  // The sum would round an amount that arrives as a string.
  else await db.execute("INSERT INTO seen VALUES (?, 0 + ?, ?, ?, ?, ?, ?, ?)", row);
}

const participant = new Participant(pool);
participant.tcc("library.store", {
  parse,
  async try(_, { payload }) {
    const echoed = await client.execute("relay", [{ action: "python.echo", payload }]);
    return parse(echoed.branches[0]!.result);
  },
  confirm: store,
  cancel: store,
});
const port = Number(process.env.PORT);
createServer(participant.listener).listen(port, "127.0.0.1", () =>
  console.log("listening on", port),
);

// The participant of test_values.py and test_shared_results.py in tests/integration/languages.

import { createServer } from "node:http";

import mysql from "mysql2/promise";
import pg from "pg";

import { type Branch, type Call, Client, ExactDecimal, Participant } from "../src/index.js";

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

async function read(db: any, call: Call<string[]>) {
  for (const step of call.payload) {
    if (call.decision === "cancel" && !call.hasResultOf(step)) continue;
    const values = call.resultOf(step, (json) => [
      ExactDecimal.field(json, "amount").text,
      BigInt(json.id),
      Buffer.from(json.text).toString("hex"),
    ]);
    const row = [call.xid, call.operation, step, ...values];
    await db.query("INSERT INTO received VALUES (?, ?, ?, ?, ?, ?)", row);
  }
}

async function initiate(_: unknown, { payload }: Call<unknown>) {
  const steps: Branch[] = [
    { action: "python.echo", kind: "saga", payload, share_result: true },
    { action: "library.read", kind: "saga", payload: ["echo"], after: ["echo"] },
  ];
  await client.execute("trip", steps, { xid: "one-shot" });
  const tx = await client.begin("trip", { xid: "interactive" });
  for (const step of steps) await tx.try(step);
  await tx.commit();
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
participant.tcc("library.read", { try: read, confirm: read, cancel: read });
participant.saga("library.read", { try: read, cancel: read });
participant.message("library.read", { deliver: read });
participant.message("library.initiate", { deliver: initiate });
const port = Number(process.env.PORT);
createServer(participant.listener).listen(port, "127.0.0.1", () =>
  console.log("listening on", port),
);

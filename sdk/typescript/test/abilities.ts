// The service of tests/sdk/languages/abilities/participants.py.

import { createServer } from "node:http";
import { setTimeout } from "node:timers/promises";

import mysql from "mysql2/promise";
import pg from "pg";

import {
  type Branch,
  type Call,
  Client,
  ExactDecimal,
  type Handler,
  type Key,
} from "../src/index.js";
import { accepted, batchHandler, batchTry } from "../src/index.js";
import { Reserved, Participant, PENDING, Refuse, RetryLater } from "../src/index.js";
import { stringify } from "../src/json.js";

const [coordinator, release] = process.argv.slice(2);
const client = new Client({ url: coordinator });
const isPostgres = process.env.DATABASE_URL!.startsWith("postgresql");

const { DATE, TIMESTAMP, TIMESTAMPTZ } = pg.types.builtins;
for (const type of [DATE, TIMESTAMP, TIMESTAMPTZ]) pg.types.setTypeParser(type, (text) => text);

function open(url: string, max: number): any {
  if (isPostgres) return new pg.Pool({ connectionString: url, max });
  const exact = { dateStrings: true, supportBigNumbers: true };
  const pool = mysql.createPool({ uri: url, connectionLimit: max, ...exact });
  pool.pool.on("connection", (connection) => connection.query("SET time_zone = '+00:00'"));
  return pool;
}

async function insert(db: any, table: string, ...row: unknown[]) {
  const marks = row.map((value, index) => {
    // On MySQL, the sum would round an amount that arrives as a string.
    return isPostgres ? `$${index + 1}` : value instanceof ExactDecimal ? "0 + ?" : "?";
  });
  await db[isPostgres ? "query" : "execute"](`INSERT INTO ${table} VALUES (${marks})`, row);
}

function write(db: any, { xid, operation, database }: Key, cents: number) {
  return insert(db, "effects", xid, operation, database ?? "", cents);
}

function integer(value: unknown): number {
  if (!Number.isSafeInteger(value)) throw new TypeError(`${value} is no integer`);
  return value as number;
}

function order({ cents, sql = "", on = "try", then = "", times = Infinity }: any) {
  return { cents: integer(cents), sql, on, then, times };
}

async function work(db: any, call: Call<ReturnType<typeof order>>) {
  const { cents, sql, on, then, times } = call.payload;
  await write(db, call, cents);
  const result = { cents, context: [call.metadata.note, call.traceparent] };
  if (call.operation !== on || times < call.attempt) return result;
  if (sql) await db.query(sql);
  if (then === "refuse") throw new Refuse("DECLINED");
  if (then === "raise") throw new RangeError("a private text");
  if (then === "misuse") Buffer.from("", "a private text\n    at private.js:1:1" as "hex");
  if (then === "crash") throw undefined;
  if (then === "later") throw new RetryLater({ delayMs: 1000 });
  if (then === "pend with its run") return write(db, call, call.runNumber!).then(() => PENDING);
  if (then === "sleep") await setTimeout(600);
  if (then === "expire") return new Reserved(result, new Date(Date.now() + 1000));
  return then === "pend" ? PENDING : then === "false" ? false : result;
}

const runsByXid = new Map<string, number>();

function withKnownFields(payload: any) {
  const { cents, sql, on, then, times, ...others } = payload;
  const [unknown] = Object.keys(others);
  if (unknown) throw new TypeError(`${unknown} is unknown`);
  integer(cents);
  return payload;
}

async function save(db: any, call: Call<any>) {
  const run = (runsByXid.get(call.xid) ?? 0) + 1;
  runsByXid.set(call.xid, run);
  const payload = order(call.payload);
  call.payload.cents++;
  return work(db, { ...call, attempt: run, payload });
}

async function place(_: unknown, { payload }: Call<unknown>) {
  const branches: Branch[] = [
    { action: "library.work", payload, kind: "message" },
    { action: "library.work", payload },
    { action: "library.work", payload },
    { action: "library.work", payload, id: "step", kind: "saga" },
    { action: "library.save", payload, id: "order", pivot: true, after: ["work-3", "step"] },
    { action: "library.work", payload, id: "work-3" },
  ];
  await client.execute("order", branches, { xid: "placed" });
}

function only(type: string) {
  return ({ value }: any) => {
    if (typeof value !== type) throw new TypeError(`the value is no ${type}`);
    return value;
  };
}

/** For each type of values.toml, the function that reads the field `value`. */
const READERS: Record<string, (json: any) => unknown> = {
  decimal: (json) => ExactDecimal.field(json, "value"),
  integer: ({ value }) => (typeof value === "bigint" ? value : integer(value)),
  optional: ({ value = null }) => value,
  float: only("number"),
  boolean: only("boolean"),
  ...Object.fromEntries(["string", "uuid", "date", "local"].map((type) => [type, only("string")])),
  instant: ({ value }) => {
    // A Date has only milliseconds, and MariaDB accepts no offset.
    const seconds = new Date(value).toISOString().slice(0, 19);
    return isPostgres ? value : seconds + (/\.\d+/.exec(value)?.[0] ?? "") + "Z";
  },
};

type Field = { value: unknown; table: string };

async function store(db: any, call: Call<Field>, read: (json: any) => unknown) {
  const { xid, operation, payload } = call;
  if (operation !== "try") {
    return insert(db, payload.table, xid, operation, (await call.tryResult<Field>()).value);
  }
  const echoed = await client.execute("relay", [{ action: "python.echo", kind: "saga", payload }]);
  const value = read(echoed.branches[0]!.result);
  const isUtc = !isPostgres && read === READERS.instant;
  await insert(db, payload.table, xid, operation, isUtc ? `${value}`.replace("Z", "") : value);
  const selected = await db.query(`SELECT value FROM ${payload.table} WHERE xid = '${xid}'`);
  return (selected.rows ?? selected[0])[0];
}

async function storeResult(db: any, { xid, operation, payload, tryResult }: Call<Field>) {
  if (operation === "try") return payload.value;
  await insert(db, payload.table, xid, operation, stringify(await tryResult()));
}

async function read(db: any, call: Call<string[]>) {
  if (call.branchId === "order" && call.operation === "try") return;
  for (const step of call.payload) {
    if (call.decision === "cancel" && !call.hasResultOf(step)) continue;
    const row = call.resultOf(step, (json) => [
      ExactDecimal.field(json, "amount").text,
      BigInt(json.id),
      Buffer.from(json.text).toString("hex"),
    ]);
    await insert(db, "received", call.xid, call.operation, step, ...row);
  }
}

async function initiate(_: unknown, { payload }: Call<unknown>) {
  const steps: Branch[] = [
    { action: "python.echo", kind: "saga", payload, shareResult: true },
    { action: "library.read", kind: "saga", payload: ["echo"], after: ["echo"] },
  ];
  await client.execute("trip", steps, { xid: "one-shot" });
  const tx = await client.begin("trip", { xid: "interactive" });
  for (const step of steps) await tx.try(step);
  await tx.commit();
}

const CALL_TIMEOUTS_MS: Record<string, number> = {
  "library.hurried": 300,
  "library.locking": 1000,
  "library.read": 2000,
};

function serve<P>(
  at: Participant<any>,
  name: string,
  run: Handler<any, P>,
  parse?: (json: any) => P,
) {
  const options = { parse, callTimeoutMs: CALL_TIMEOUTS_MS[name] };
  const topics = name === "library.work" ? ["order.paid"] : [];
  at.tcc(name, { ...options, try: run, confirm: run, cancel: run });
  at.saga(name, { ...options, try: run, cancel: run });
  at.message(name, { ...options, topics, deliver: run });
}

const pool = open(process.env.DATABASE_URL!, 4);
const library = new Participant(pool, { client });
for (const [type, read] of Object.entries(READERS)) {
  const parse = (json: any): Field => ({ value: read(json), table: json.table });
  serve(library, `library.store_${type}`, (db, call) => store(db, call, read), parse);
}
serve(library, "library.store_result", storeResult);
const writeGenerated: Handler<any, any> = async (db, call) => {
  const { pend, line, at, tickets, byId } = call.payload;
  const seats = tickets.flatMap(({ seats }: any) => Object.keys(seats));
  const numbers = [...seats.map((seat: string) => Number(seat.slice(1))), ...byId.keys()];
  await write(
    db,
    call,
    numbers.reduce((sum, each) => sum + each, line.id + at.getTime()),
  );
  return pend === call.operation ? PENDING : undefined;
};
const generate = ({ pend, stays = [], tickets = [] }: any) => ({
  tickets: tickets.map(() => ({ seats: { [`s${Math.floor(Math.random() * 2 ** 30)}`]: 1 } })),
  byId: new Map([[Math.floor(Math.random() * 2 ** 30), pend]]),
  pend,
  stays: stays.map(({ from }: any) => ({ arrival: new Date(from) })),
  line: { id: Math.floor(Math.random() * 2 ** 40) },
  at: new Date(Math.floor(Date.now() / 1000) * 1000),
});
serve(library, "library.generated", writeGenerated, generate);
async function writeAll(db: any, calls: Call<unknown>[]) {
  for (const call of calls) await writeGenerated(db, call);
}
library.saga("library.generated_batch", {
  parse: generate,
  try: batchTry((db, calls) => writeAll(db, calls).then(() => calls.map((call) => accepted(call)))),
  cancel: batchHandler(writeAll),
});
serve(library, "library.read", read);
serve(library, "library.initiate", initiate);
serve(library, "library.place", place);
library.localPivot("library.save", { try: save, parse: withKnownFields });
const verbs = ["work", "hurried", "locking"];
if (release === "2") {
  const added = ({ cents, tip = 0, fee = 1 }: any) => integer(cents) + integer(tip) + integer(fee);
  const renamed = ({ amount }: any) => integer(amount);
  serve(library, "library.added", (db, call) => write(db, call, call.payload), added);
  serve(library, "library.renamed", (db, call) => write(db, call, call.payload), renamed);
  serve(library, "library.result", async (db, call) =>
    write(db, call, await call.tryResult(renamed)),
  );
} else verbs.push("added", "renamed", "result");
for (const verb of verbs) serve(library, `library.${verb}`, work, order);

const databases = new Map<string, pg.Pool>();
const moved = new Map<unknown, string>();
const bank = new Participant(databases, {
  database: ({ metadata }) => moved.get(metadata.tenant) ?? metadata.tenant,
});
serve(bank, "bank.debit", work, order);
bank.localPivot("bank.save", { try: save });

async function control(path: string, query: any) {
  const { name, url, tenant, xid, operation, run, refuse, undo, sql } = query;
  if (path === "/add") databases.set(name, open(url, 2));
  else if (path === "/move") moved.set(tenant, name);
  else {
    const key = { xid, branchId: "work", operation, runNumber: run };
    const effect = sql ? (db: any) => db.query(sql) : undo && (async () => {});
    await library.complete(key, refuse && new Refuse(refuse), effect);
  }
  return null;
}

const port = Number(process.env.PORT);
const instanceUrl = process.env.INSTANCE_URL;
const server = createServer(async (request, response) => {
  const { pathname, searchParams } = new URL(request.url!, "http://service");
  if (pathname === (instanceUrl ? "/trypact" : "/library"))
    return library.listener(request, response);
  if (pathname === "/trypact") return bank.listener(request, response);
  const answer = control(pathname, Object.fromEntries(searchParams));
  const describe = (error: Error) => `${error.constructor.name}: ${error.message}`;
  response.end(JSON.stringify(await answer.catch(describe)));
}).listen(port, "127.0.0.1", () => console.log("listening on", port));

if (instanceUrl) {
  const instance = library.register(server, instanceUrl);
  process.once("SIGTERM", async () => {
    await instance.stop();
    server.close(() => pool.end());
  });
}

// The participant of tests/integration/languages/test_tenants.py.

import { createServer } from "node:http";

import pg from "pg";

import { type Call, Participant } from "../src/index.js";

async function write(
  db: pg.PoolClient,
  { xid, operation, database, payload }: Call<{ cents: number }>,
) {
  const row = `'${xid}', '${operation}', '${database}', ${payload.cents}`;
  await db.query(`INSERT INTO effects VALUES (${row})`);
}

const databases = new Map<string, pg.Pool>();
const moved = new Map<unknown, string>();
const bank = new Participant(databases, {
  database: ({ metadata }) => moved.get(metadata.tenant) ?? metadata.tenant,
});
bank.tcc("bank.debit", { try: write, confirm: write, cancel: write });

const port = Number(process.env.PORT);
createServer((request, response) => {
  const { pathname, searchParams } = new URL(request.url!, "http://bank");
  const { name, url, tenant } = Object.fromEntries(searchParams);
  if (pathname === "/add") databases.set(name!, new pg.Pool({ connectionString: url, max: 2 }));
  else if (pathname === "/move") moved.set(tenant, name!);
  else return bank.listener(request, response);
  response.end("null");
}).listen(port, "127.0.0.1", () => console.log("listening on", port));

// The recipes of docs/how-to/reliable-events.md, for tests/sdk/languages/test_events.py.

import { createServer } from "node:http";
import { json } from "node:stream/consumers";

import pg from "pg";

import { type Branch, Client, Participant } from "../src/index.js";
import { Refuse, RequestRefused, RetryLater } from "../src/index.js";

const client = new Client();
const pool = new pg.Pool({ connectionString: process.env.DATABASE_URL, max: 8 });
const orders = new Participant(pool);
const tracking = new Participant(pool);

type Change = { order: string; status: string; version: number };

orders.localPivot<Change>("orders.set_status", {
  async try(db, { payload: { order, status, version } }) {
    const { rowCount } = await db.query(
      "UPDATE orders SET status = $1, version = version + 1 WHERE id = $2 AND version = $3",
      [status, order, version - 1],
    );
    if (!rowCount) throw new Refuse("STALE_VERSION");
  },
});

async function changeStatus(change: Change, receiver: string) {
  const xid = await client.attempt(`${change.order}-${change.status}-${change.version}`);
  const branches: Branch[] = [
    { action: "orders.set_status", payload: change, pivot: true },
    { action: receiver, payload: change, kind: "message" },
  ];
  await client.execute("status", branches, { xid });
}

tracking.message<Change>("tracking.update", {
  async deliver(db, { payload: { order, status, version } }) {
    const query = "SELECT coalesce(max(version), 0) AS last FROM history WHERE order_id = $1";
    const { rows } = await db.query(query, [order]);
    if (version > rows[0].last + 1) throw new RetryLater({ delayMs: 5000 });
    const insert = "INSERT INTO history (order_id, status, version) VALUES ($1, $2, $3)";
    await db.query(insert, [order, status, version]);
  },
});

orders.message<Change>("orders.publish", {
  async deliver(_, { payload }) {
    await broker.publish(`orders:${payload.order}:${payload.version}`, payload);
  },
});

async function consume(messageId: string, change: Change, signal: AbortSignal) {
  const branch: Branch = { action: "tracking.update", payload: change, kind: "message" };
  try {
    await client.execute("track", [branch], { xid: `tracking:${messageId}`, signal });
    return "acknowledge";
  } catch (error) {
    console.warn(error);
    const permanent = ["INVALID_ARGUMENT", "LIMIT_EXCEEDED", "XID_CONFLICT"];
    const isPermanent = error instanceof RequestRefused && permanent.includes(error.code);
    return isPermanent ? "dead_letter" : "requeue";
  }
}

const broker = {
  async publish(id: string, change: Change): Promise<void> {
    const url = `${process.env.BROKER_URL}?${new URLSearchParams({ id })}`;
    const { status } = await fetch(url, { method: "POST", body: JSON.stringify(change) });
    if (status !== 200) throw new Error(`the broker has answered ${status}`);
  },
};

async function route({ pathname, searchParams }: URL, change: Change): Promise<string> {
  if (pathname === "/consume") {
    return consume(searchParams.get("id")!, change, AbortSignal.timeout(2000));
  }
  await changeStatus(change, searchParams.get("receiver")!);
  return "changed";
}

const port = Number(process.env.PORT);
createServer(async (request, response) => {
  const url = new URL(request.url!, "http://service");
  if (url.pathname === "/orders") return orders.listener(request, response);
  if (url.pathname === "/tracking") return tracking.listener(request, response);
  response.end(await route(url, (await json(request)) as Change).catch(String));
}).listen(port, "127.0.0.1", () => console.log("listening on", port));

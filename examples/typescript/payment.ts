// The service `shop` takes orders that are paid later, on the page of a payment provider.
// docs/how-to/payment-providers.md explains the program, and shows how to run it.

import express, { type NextFunction, type Request, type Response } from "express";
import pg from "pg";
import { type Branch, Client, type Key, NotPending, Participant, PENDING } from "trypact";
import { Refuse, RequestRefused, RetryLater, TransactionCancelled } from "trypact";

const PROVIDER = process.env.PROVIDER_URL ?? "http://127.0.0.1:8001";
const PRICE_CENTS = 1200;

type Order = { item: string; cents: number };
type Payment = { status: string; url: string };

/** Creates, reads or cancels the payment whose idempotency key is the xid. */
async function callProvider(method: string, xid: string, body?: object): Promise<Payment> {
  const answer = await fetch(`${PROVIDER}/payments/${encodeURIComponent(xid)}`, {
    method,
    headers: { "content-type": "application/json" },
    body: JSON.stringify(body),
    // The timeout is below the 5 s for which the coordinator waits for a handler.
    signal: AbortSignal.timeout(4000),
  });
  if (!answer.ok) throw new Error(`the provider has answered ${answer.status}`);
  return (await answer.json()) as Payment;
}

// ---------------------------------------------------------------- the actions

const pool = new pg.Pool({ connectionString: process.env.DATABASE_URL });
const shop = new Participant(pool);

shop.tcc<Order>("shop.hold", {
  async try(db, { payload }) {
    const sql = "UPDATE stock SET free = free - 1, held = held + 1 WHERE item = $1 AND free > 0";
    const { rowCount } = await db.query(sql, [payload.item]);
    if (rowCount === 0) throw new Refuse("sold_out");
  },
  async confirm(db, { payload }) {
    await db.query("UPDATE stock SET held = held - 1 WHERE item = $1", [payload.item]);
  },
  async cancel(db, { payload }) {
    const sql = "UPDATE stock SET free = free + 1, held = held - 1 WHERE item = $1";
    await db.query(sql, [payload.item]);
  },
});

shop.tcc<Order>("shop.place", {
  async try(db, { xid, payload }) {
    await db.query("INSERT INTO orders VALUES ($1, $2, 'unpaid')", [xid, payload.item]);
  },
  async confirm(db, { xid }) {
    await db.query("UPDATE orders SET state = 'paid' WHERE xid = $1", [xid]);
  },
  async cancel(db, { xid }) {
    await db.query("UPDATE orders SET state = 'cancelled' WHERE xid = $1", [xid]);
  },
});

shop.saga<Order>("shop.open", {
  async try(_, { xid, payload }) {
    return (await callProvider("PUT", xid, { cents: payload.cents })).url;
  },
  async cancel(_, { xid }) {
    const { status } = await callProvider("DELETE", xid); // closes the page, or refunds
    if (status === "refunding") throw new RetryLater({ delayMs: 2000 });
  },
});

shop.saga<Order>("shop.paid", { try: async () => PENDING, async cancel() {} });

// ---------------------------------------------------------------- the routes

const client = new Client();
const app = express();
// Before express.json(), because the signature covers the bytes of the body.
app.post("/trypact", shop.listener);
app.use(express.json());

class InvalidRequest extends Error {}

/** Names an order of this buyer only. A real shop takes the buyer from the session. */
function ownXid(request: Request): string {
  const xid = `order-${request.get("Buyer")}-${request.params.number}`;
  if (!/^order-\d{1,18}-\d{1,18}$/.test(xid)) throw new InvalidRequest();
  return xid;
}

app.put("/orders/:number", async (request, response) => {
  if (typeof request.body?.item !== "string") throw new InvalidRequest();
  const xid = ownXid(request);
  const payload: Order = { item: request.body.item, cents: PRICE_CENTS };
  const branches: Branch[] = [
    { action: "shop.hold", payload, retryForMs: 10_000 },
    { action: "shop.place", payload, after: ["hold"], retryForMs: 10_000 },
    { action: "shop.open", kind: "saga", payload, after: ["place"], retryForMs: 10_000 },
    { action: "shop.paid", kind: "saga", payload, after: ["open"] },
  ];
  const outcome = await client.start("order", branches, { xid, timeoutMs: 30 * 60_000 });
  const isPaid = outcome.decision === "confirm";
  response.json(isPaid ? { paid: true } : { pay_at: outcome.result("open") });
});

app.delete("/orders/:number", async (request, response) => {
  try {
    await client.cancel(ownXid(request), "withdrawn");
    response.sendStatus(204);
  } catch (error) {
    if (!(error instanceof RequestRefused && error.code === "ALREADY_CONFIRMED")) throw error;
    response.status(409).json({ detail: "already_paid" });
  }
});

app.post("/webhook/:xid", async (request, response) => {
  const key: Key = { xid: request.params.xid, branchId: "paid", operation: "try" };
  // Anyone can call this route, so only the provider's own answer counts.
  const { status } = await callProvider("GET", key.xid);
  try {
    if (status === "paid") await shop.complete(key, null);
    if (status === "declined") await shop.complete(key, new Refuse("card_declined"));
  } catch (error) {
    // After CompletionTooEarly, the status 503 makes the provider retry.
    if (!(error instanceof NotPending)) throw error;
    // It is a duplicate, or the Cancel of `open` refunds the payment.
  }
  response.sendStatus(204);
});

/** Returns the HTTP status and the reason for the error of a route. */
function failureOf(error: unknown): [number, string] {
  if (error instanceof InvalidRequest) return [400, "invalid_request"];
  if (error instanceof TransactionCancelled) {
    return [409, error.code === "BRANCH_REFUSED" ? error.reason : "cancelled"];
  }
  if (error instanceof RequestRefused && error.code === "XID_CONFLICT") {
    return [422, "number_reused"];
  }
  console.error(error);
  return [503, "retry"];
}

app.use((error: unknown, _request: Request, response: Response, _next: NextFunction) => {
  const [status, detail] = failureOf(error);
  response.status(status).json({ detail });
});

const port = Number(process.env.PORT ?? 8000);
const server = app.listen(port, "127.0.0.1", (error) => {
  if (error) throw error;
  console.log(`shop is listening on 127.0.0.1:${port}`);
});
const instance = shop.register(server, `http://127.0.0.1:${port}/trypact`);
process.once("SIGTERM", async () => {
  await instance.stop();
  server.close(() => pool.end());
});

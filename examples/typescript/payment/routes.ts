import express, { type NextFunction, type Request, type Response } from "express";
import { httpStatus, xidOf } from "trypact";
import { Hold, Order, Pay, Place, RefundAgain } from "./actions.js";
import { shop } from "./shop.js";

const PRICE_CENTS = 1200;
const MINUTE_MS = 60_000;
const PROVIDER_ID = /^\w{1,64}$/;

const { client } = shop;
export const app = express();

/** Names an order of this buyer only. A real shop takes the buyer from the session. */
function keyOf(request: Request<{ number: string }>) {
  return ["order", request.get("Buyer"), request.params.number];
}

app.put("/orders/:number", express.json(), async (request, response) => {
  const { data: order } = Order.safeParse({ card: "", ...request.body, cents: PRICE_CENTS });
  if (!order) return response.status(400).json({ detail: "invalid_request" });
  const retry = { retryForMs: 10_000 };
  const branches = [
    Hold.with(order, retry),
    Place.with(order, retry).follows(Hold),
    Pay.with(order, { ...retry, shareResult: true }).follows(Place),
  ];
  const options = { key: keyOf(request), timeoutMs: 30 * MINUTE_MS };
  const outcome = await client.start("order", branches, options);
  const isPaid = outcome.decision === "confirm";
  response.json(isPaid ? { paid: true } : { pay_at: Pay.provisional(outcome).url });
});

app.delete("/orders/:number", async (request, response) => {
  await client.cancel(xidOf(...keyOf(request)), "withdrawn");
  response.sendStatus(204);
});

app.post("/orders/:number/extend", async (request, response) => {
  await client.extend(xidOf(...keyOf(request)), 120 * MINUTE_MS);
  response.sendStatus(204);
});

// It trusts nothing in its request, because only the handlers read the provider.
app.post("/webhook", express.json(), async (request, response) => {
  const { id = "", type, refund, metadata } = request.body ?? {};
  if (metadata?.xid) {
    if (type === "refund.failed" && PROVIDER_ID.test(id)) {
      await client.start("refund", [RefundAgain.with(String(id))], { key: ["refund", refund] });
    }
    await Pay.wake(client, metadata.xid);
  }
  response.sendStatus(204);
});

app.use((error: unknown, _request: Request, response: Response, next: NextFunction) => {
  // Express answers a body that is not JSON with 400.
  if (error instanceof SyntaxError) return next(error);
  console.error(String(error));
  const [status, detail] = httpStatus(error);
  response.status(status).json({ detail });
});

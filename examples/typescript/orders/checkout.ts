import type { Request, Response } from "express";
import { Client, RequestRefused, TransactionCancelled } from "trypact";
import { checkWritable } from "./database.js";
import { type Draft, isDraft, toSale } from "./orders.js";

const client = new Client();

/**
 * Reserves the goods, takes the payment and stores the order, or does none of these. It reads no
 * table, so that a duplicate request has the same branches after the cart is gone.
 */
async function placeOrder(key: string | undefined, draft: Draft): Promise<number> {
  // A missing key stays empty, so that `attempt` rejects it. With the prefix, all later orders of
  // the buyer would be duplicates of the first.
  const xid = await client.attempt(key ? `order-${draft.buyer}-${key}` : "");
  await checkWritable();
  const sale = toSale(draft);
  const branches = [
    { action: "storage.reserve", payload: { lines: sale.lines } },
    { action: "account.pay", payload: { buyer: sale.buyer, cents: sale.cents } },
    { action: "order.save", payload: sale, pivot: true },
  ];
  const confirmed = await client.execute("order", branches, { xid });
  return confirmed.branches[2].result as number;
}

/** Returns the HTTP status and the reason for an error of `placeOrder`. */
function failureOf(error: unknown): [number, string] {
  if (error instanceof TransactionCancelled) {
    if (error.code === "BRANCH_REFUSED") return [409, error.reason];
    console.error(error); // A technical reason is not for the buyer.
    return [409, "cancelled"];
  }
  if (error instanceof RequestRefused) {
    if (error.code === "XID_CONFLICT") return [422, "key_reused"];
    if (error.status === 400) return [400, "invalid_request"];
  }
  console.error(error);
  return [503, "retry"]; // The order may be placed.
}

export async function checkout(request: Request, response: Response): Promise<void> {
  const key = request.get("Idempotency-Key");
  if (!isDraft(request.body)) {
    response.status(400).json({ error: "invalid_request" });
    return;
  }
  try {
    response.json({ id: await placeOrder(key, request.body) });
  } catch (error) {
    const [status, reason] = failureOf(error);
    response.status(status).json({ error: reason });
  }
}

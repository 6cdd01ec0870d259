// The handlers of the payment step, which call the provider.

import { type Call, type Effect, PENDING, Pending, Refuse } from "trypact";
import type { Order, Page } from "./actions.js";
import { shop } from "./shop.js";

const PROVIDER = process.env.PROVIDER_URL ?? "http://127.0.0.1:8001";
const TRANSFER_TIME_MS = 14 * 24 * 3_600_000;
/** After this many failed refunds of a payment, an operator must repay it in another way. */
const REFUNDS_MAX = 2;

/** `refunds` is the number of its refunds, including those that have failed. */
type Payment = Page & { status: string; refunds: number };

function send(effect: Effect, path: string, request: RequestInit = {}): Promise<Response> {
  return fetch(PROVIDER + path, { ...request, signal: effect.signal });
}

async function paymentOf(answer: Response): Promise<Payment> {
  if (!answer.ok) throw new Error(`the provider has answered ${answer.status}`);
  return (await answer.json()) as Payment;
}

async function read(effect: Effect, id: string): Promise<Payment> {
  return paymentOf(await send(effect, `/payments/${id}`));
}

/** Tries a fixed series of keys, because the provider replays a 500 while it keeps a key. */
async function post(effect: Effect, path: string, key?: string, body?: object): Promise<Payment> {
  for (const suffix of ["", "/2", "/3"]) {
    const headers = new Headers({ "content-type": "application/json" });
    if (key) headers.set("idempotency-key", key + suffix);
    const request = { method: "POST", headers, body: JSON.stringify(body) };
    const answer = await send(effect, path, request);
    const isSpent = answer.status === 500 && answer.headers.has("idempotent-replayed");
    if (!isSpent) return paymentOf(answer);
  }
  throw new Error("the provider has failed for each idempotency key");
}

function create(effect: Effect, { xid, payload }: Call<Order>): Promise<Payment> {
  const body = { cents: payload.cents, metadata: { xid } };
  return post(effect, "/payments", `${effect.branch}/create`, body);
}

/** Runs at the checkout, after each webhook, and at each poll. */
export async function pay(effect: Effect, call: Call<Order>) {
  const stored = await call.tryResult<Page | null>();
  let payment = await (stored ? read(effect, stored.id) : create(effect, call));
  const { card } = call.payload;
  if (payment.status === "open" && card) {
    const path = `/payments/${payment.id}/charge`;
    payment = await post(effect, path, `${effect.branch}/charge`, { card });
  }
  const page: Page = { id: payment.id, url: payment.url };
  switch (payment.status) {
    case "paid":
      return page;
    case "declined":
      throw new Refuse("card_declined");
    case "closed":
    case "refunding":
    case "refunded":
      throw new Refuse("payment_closed");
    case "transferring":
    case "processing":
      await shop.client.extend(call.xid, TRANSFER_TIME_MS, { signal: effect.signal });
  }
  return new Pending(page);
}

export async function closeOrRefund(effect: Effect, call: Call<Order>) {
  // Cancel creates a missing payment and closes it, so that a late Try cannot open it.
  const page = (await call.tryResult<Page | null>()) ?? (await create(effect, call));
  const payment = await read(effect, page.id);
  if (payment.status === "open" || payment.status === "transferring") {
    // If the buyer has just paid, this fails, and the retry refunds.
    await post(effect, `/payments/${page.id}/close`);
  }
  return payment.status === "processing" ? PENDING : refund(effect, payment);
}

/** Returns all money of a payment, and is pending until the provider has finished that. */
async function refund(effect: Effect, { id, status, refunds }: Payment) {
  if (status === "paid") {
    if (refunds >= REFUNDS_MAX) throw new Refuse("refunds_failed");
    // Each refund needs a new key, because an old key would replay the failed refund.
    const key = `${effect.branch}/refund/${refunds}`;
    ({ status } = await post(effect, `/payments/${id}/refund`, key));
  }
  if (status === "refunding") return PENDING;
}

/** Refunds only a payment that has had a refund, so a forged event moves no money. */
export async function refundAgain(effect: Effect, call: Call<string>) {
  const answer = await send(effect, `/payments/${call.payload}`);
  if (answer.status === 404) return;
  const payment = await paymentOf(answer);
  if (payment.refunds > 0) return refund(effect, payment);
}

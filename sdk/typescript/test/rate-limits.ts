// The service of tests/sdk/languages/rate_limits.py.

import pg from "pg";
import { z } from "zod";

import { type Call, type Effect, messageAction, Participant, PENDING } from "../src/index.js";
import { RateLimited, sagaAction } from "../src/index.js";

const Pay = sagaAction("typescript.pay", { parse: z.string() });
const Refund = messageAction("typescript.refund", { parse: z.string() });
const Charge = sagaAction("typescript.charge", { parse: z.string() });
const Notify = messageAction("typescript.notify", { parse: z.string() });

async function send(endpoint: string, order: string): Promise<Response> {
  const url = `${process.env.PROVIDER_URL}/${endpoint}/${order}`;
  const response = await fetch(url, { method: "POST" });
  await response.text();
  return response;
}

/** Throws an error in the form of a provider's library. */
async function request(endpoint: string, order: string) {
  const { ok, status } = await send(endpoint, order);
  if (!ok) throw Object.assign(new Error(`${endpoint} has failed`), { statusCode: status });
  return status === 202 ? PENDING : undefined;
}

const pay = (_: Effect, { payload }: Call<string>) => request("pay", payload);
const charge = (_: Effect, { payload }: Call<string>) => request("charge", payload);
const cancel = (_: Effect, { payload }: Call<string>) => request("cancel", payload);

async function refund(_: Effect, { payload }: Call<string>) {
  await request("read", payload);
  await request("refund", payload);
}

async function notify(_: Effect, { payload }: Call<string>) {
  const { status, headers } = await send("notify", payload);
  if (status === 429) throw new RateLimited({ delayMs: 1000 * Number(headers.get("retry-after")) });
}

const payments = new Participant(
  new pg.Pool({ connectionString: process.env.DATABASE_URL, max: 4 }),
);

const psp = { name: "psp", perSecond: 8 };
payments.external().saga(Pay, { try: pay, cancel, rateLimit: psp });
payments.external().message(Refund, { deliver: refund, rateLimit: { ...psp, requests: 2 } });

payments.external().saga(Charge, { try: charge, cancel });
payments.external().message(Notify, { deliver: notify });
void payments.start().then(() => console.log("the service is ready"));

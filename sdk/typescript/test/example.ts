// The initiator of the README, which is only compiled.

import { Client, outside, propagating, TrypactError } from "../src/index.js";

const branches = [
  { action: "seats.book", payload: { show: "hamlet", count: 2 } },
  { action: "wallet.debit", payload: { account: "ada", cents: 9000 } },
];
try {
  await new Client().execute("booking", branches, { xid: "booking-17" });
  console.log("confirmed");
} catch (error) {
  if (error instanceof TrypactError && error.transaction) console.log("cancelled:", error.reason);
  else throw error; // rejected, or the outcome is unknown: keep the xid
}

const client = new Client();
const send = propagating(fetch);
await client.run("order", { xid: "order-17", timeout_ms: 10_000 }, async (tx) => {
  const response = await send("http://seats/bookings", { method: "POST" });
  if (!response.ok) throw new Error(await response.text());
  await tx.send({ action: "mail.thank", payload: "ada" });
});

export async function book(request: Request): Promise<Response> {
  const payload = await request.json();
  const seats = await client.join(request, (tx) => tx.try({ action: "seats.book", payload }));
  return Response.json(seats);
}

export async function lookUpPrice(): Promise<Response> {
  const prices = await outside(() => send("http://prices/hamlet"));
  return prices;
}

export async function pay(): Promise<Response> {
  const debit = () => send("http://wallet/debits", { method: "POST", callId: "pay" });
  const response = await debit().catch(debit);
  return response;
}

// The recipe of docs/how-to/payment-providers.md, for tests/sdk/languages/test_provider.py.

import { type Branch, type Client, type Participant, Refuse } from "../src/index.js";

function addActions(cards: Participant<any>) {
  cards.saga("cards.prepare", {
    async try(_, call) {
      return `${call.xid} ${call.branchId}`;
    },
    async cancel(_, call) {
      await provider.refund(await call.tryResult<string>());
    },
  });
  cards.saga("cards.charge", {
    parse({ cents }): { cents: number } {
      if (Number.isSafeInteger(cents) && cents > 0) return { cents };
      throw new Error("expected cents above 0");
    },
    async try(_, call) {
      const isPaid = await provider.charge(call.resultOf<string>("prepare"), call.payload.cents);
      if (!isPaid) throw new Refuse("CARD_DECLINED");
    },
    async cancel() {},
  });
}

async function placeOrder(client: Client, xid: string, cents: number) {
  const steps: Branch[] = [
    { action: "cards.prepare", kind: "saga", shareResult: true },
    { action: "cards.charge", kind: "saga", payload: { cents }, after: ["prepare"] },
  ];
  await client.execute("order", steps, { xid });
}

/** Adds the recipe, and the actions that only its test needs. */
export function serveCards(cards: Participant<any>, client: Client) {
  addActions(cards);
  cards.saga<{ cents: number }>("cards.order", {
    try: (_, call) => placeOrder(client, "library-client", call.payload.cents),
    async cancel() {},
  });
  cards.saga<{ cents: number }>("cards.one_step", {
    try: (_, call) => provider.charge(call.xid, call.payload.cents),
    cancel: (_, call) => provider.refund(call.xid),
  });
}

const provider = {
  /** Returns false if the provider has declined, and throws if the result is unknown. */
  async charge(key: string, cents: number): Promise<boolean> {
    const { status } = await post(`/charge/${cents}`, key);
    if (status !== 200 && status !== 402) throw new Error(`the provider has answered ${status}`);
    return status === 200;
  },
  async refund(key: string): Promise<void> {
    const { status } = await post("/refund", key);
    if (status !== 200) throw new Error(`the provider has answered ${status}`);
  },
};

function post(path: string, key: string): Promise<Response> {
  return fetch(process.env.PROVIDER_URL + path, {
    method: "POST",
    headers: { "Payment-Key": key },
    signal: AbortSignal.timeout(4000),
  });
}

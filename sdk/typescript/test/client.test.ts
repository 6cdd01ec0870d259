import assert from "node:assert/strict";
import type { ServerResponse } from "node:http";
import { text } from "node:stream/consumers";
import { test, type TestContext } from "node:test";

import { Client, type Key, PENDING, Refuse } from "../src/index.js";
import { Bank, serve, variable } from "./bank.js";

type Fault = (response: ServerResponse) => void;

const debit = { action: "bank.debit", payload: { cents: 9007199254740993n } };
const CONFIRMED = ["confirm9007199254740993", "try"];

/** Serves a bank at the address with which it is registered. */
async function serveBank(t: TestContext) {
  const bank = new Bank(t);
  await serve(t, bank.participant.listener, Number(variable("BANK_ADDRESS").split(":")[1]));
  return bank;
}

/** Returns a client whose first requests get these responses instead of the real ones. */
async function behindProxy(t: TestContext, ...faults: Fault[]) {
  const url = await serve(t, async (request, response) => {
    const real = await fetch(variable("TRYPACT_URL") + request.url, {
      method: request.method,
      headers: { "content-type": "application/json" },
      body: (await text(request)) || null,
    });
    const forward = respond(real.status, `${real.headers.get("content-type")}`, await real.text());
    (faults.shift() ?? forward)(response);
  });
  return new Client({ url });
}

function respond(status: number, type: string, body: string, headers = {}): Fault {
  return (response) => response.writeHead(status, { "content-type": type, ...headers }).end(body);
}

function problem(status: number, code: string, headers = {}): Fault {
  return respond(status, "application/problem+json", JSON.stringify({ code }), headers);
}

const disconnect: Fault = (response) => response.destroy();

test("client repeats with its generated xid", async (t) => {
  const bank = await serveBank(t);
  const client = await behindProxy(
    t,
    disconnect,
    respond(200, "text/html", "<html>"),
    respond(200, "application/json", "{}"),
    respond(202, "application/json", '{"decision": "undecided"}'),
    respond(302, "text/html", "", { location: "/healthz" }),
    problem(429, "OVERLOADED"),
  );
  const { xid, branches } = await client.execute("pay", [debit]);
  assert.deepEqual(branches[0]?.result, debit.payload);
  assert.equal((await client.get(xid)).state, "confirmed");
  assert.deepEqual(await bank.effects(), CONFIRMED);
});

test("client throws final errors after a lost response", async (t) => {
  const bank = await serveBank(t);
  bank.finishTry = async () => new Refuse("NO");
  const execute = async (xid: string, payload: unknown) =>
    (await behindProxy(t, disconnect)).execute("pay", [{ ...debit, payload }], { xid });
  await assert.rejects(execute(bank.xid, debit.payload), { code: "BRANCH_REFUSED", reason: "NO" });
  await assert.rejects(execute(bank.xid, {}), { code: "XID_CONFLICT" });
  await assert.rejects(execute(`${bank.xid}+`, {}), { code: "TRANSACTION_FAILED" });
});

test("client reports a rejection as unknown after a lost response", async (t) => {
  const { xid } = await serveBank(t);
  const execute = async (...faults: Fault[]) =>
    (await behindProxy(t, ...faults)).execute("pay", [debit], { xid });
  const rejection = problem(401, "UNAUTHENTICATED");
  await assert.rejects(execute(rejection), { name: "TrypactError", status: 401 });
  await assert.rejects(execute(disconnect, rejection), { name: "OutcomeUnknown", xid });
});

test("client reports an unknown outcome when its signal aborts", async (t) => {
  const { xid } = await serveBank(t);
  const deadline = new AbortController();
  const client = await behindProxy(t, disconnect, problem(429, "OVERLOADED"), () =>
    deadline.abort(),
  );
  const executed = client.execute("pay", [debit], { xid, signal: deadline.signal });
  await assert.rejects(executed, { name: "OutcomeUnknown", xid });
  await assert.rejects(executed, /the coordinator at http:..127.0.0.1:\d+: /);
});

test("interactive transaction rejects a repeated id, and rolls back", async (t) => {
  const tx = await new Client().begin("pay", { xid: (await serveBank(t)).xid });
  assert.deepEqual(await tx.try(debit), debit.payload);
  await assert.rejects(tx.try(debit), /give each branch its own id/);
  await tx.rollback("changed my mind");
  await assert.rejects(tx.commit(), { code: "TRANSACTION_CANCELLED", xid: tx.xid });
});

test("independent transaction outlasts the rollback of its block", async (t) => {
  const [bank, client] = [await serveBank(t), new Client()];
  const outer = client.run("outer", {}, async () => {
    await client.execute("pay", [debit], { xid: bank.xid, independent: true });
    throw new Error("the block has failed");
  });
  await assert.rejects(outer, /the block has failed/);
  assert.deepEqual(await bank.effects(), CONFIRMED);
});

test("join rejects a block that has responded", async () => {
  const headers = { "trypact-xid": "t-1", "trypact-call": "call" };
  const joined = new Client().join({ headers, res: { headersSent: true } }, async () => {});
  await assert.rejects(joined, /respond after join/);
});

test("completion is reported", async (t) => {
  const bank = await serveBank(t);
  const key = new Promise<Key>((resolve) => {
    bank.finishTry = async (_, call) => (resolve(call), PENDING);
  });
  const executed = new Client().execute("pay", [debit]);
  const refused = assert.rejects(executed, { code: "BRANCH_REFUSED" });
  await Promise.race([key, refused]);
  await bank.participant.complete(await key, new Refuse("NO"));
  await refused;
  assert.deepEqual(bank.log, []);
});

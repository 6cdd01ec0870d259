// tests/sdk/languages/abilities/test_instances.py has the scenarios with tokens and restarts.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { createServer } from "node:http";
import { createInterface } from "node:readline";
import { test, type TestContext } from "node:test";
import { promisify } from "node:util";

import { Client, Participant } from "../src/index.js";
import { Bank, type Db, openPool, serve, signed, until, variable } from "./bank.js";

const ACTION = { try: async () => 1, cancel: async () => {} };
const ANY_URL = "http://127.0.0.1:1/trypact";

/** Returns a participant with the action NAME.work, and its server, which does not listen yet. */
function openShop(t: TestContext, name: string, client = new Client(), secret = "") {
  const log: unknown[] = [];
  const options = { client, secret, log: (_: string, cause: unknown) => log.push(cause) };
  const shop = new Participant<Db>(openPool(t, "PostgreSQL", 2), options);
  shop.saga(`${name}.work`, ACTION);
  const server = createServer(shop.listener);
  t.after(() => server.close().closeAllConnections());
  return { shop, server, log };
}

test("instance registers when its server listens, and its stop waits for a call", async (t) => {
  let finish: (() => void) | undefined;
  // After a failed assertion, the pool could not end otherwise.
  t.after(() => finish?.());
  const { shop, server, log } = openShop(t, "first");
  const slow = () => new Promise<void>((resolve) => (finish = resolve));
  shop.saga("second.work", { ...ACTION, try: slow, callTimeoutMs: 30_000 });
  const address = variable("INSTANCE_ADDRESS");
  const instance = shop.register(server, `http://${address}/trypact`);
  const execute = (action: string, timeoutMs?: number) =>
    new Client().execute("order", [{ action, kind: "saga" }], { timeoutMs });
  await assert.rejects(execute("first.work"), { code: "UNKNOWN_PARTICIPANT" });
  assert.throws(() => shop.saga("first.late", ACTION), /add all actions first/);
  assert.throws(() => shop.register(server, ANY_URL), /already registered/);

  server.listen(Number(address.split(":")[1]), "127.0.0.1");
  await until(() => instance.isRegistered);
  await execute("first.work");
  const running = execute("second.work");
  await until(() => finish);
  // Beside a successor, the actions of an instance end as soon as it has deregistered.
  const successor = new Participant<Db>(openPool(t, "PostgreSQL"), { log: () => {} });
  successor.saga("first.other", ACTION);
  successor.register(server, ANY_URL);
  let hasStopped = false;
  const stopped = instance.stop().then(() => (hasStopped = true));
  // An order that is admitted just before the deregistration waits for its deadline.
  await until(() =>
    execute("first.work", 1000).then(
      () => false,
      ({ code }) => code === "UNKNOWN_ACTION",
    ),
  );
  assert.equal(hasStopped, false);
  finish!();
  await Promise.all([stopped, running]);
  assert.deepEqual(log, []);
});

test("instance without a key logs the cause once, and accepts only the secret", async (t) => {
  let requests = 0;
  const url = await serve(t, (_, response) => response.writeHead(404).end(`${++requests}`));
  const { shop, server, log } = openShop(t, "bank", new Client({ url }), variable("SECRET"));
  const instance = shop.register(server.listen(0, "127.0.0.1"), ANY_URL);
  await until(() => requests >= 3);

  const body = new Bank(t).body("try", "work", "saga");
  const requestsOfCallers = [signed(body), signed(body, 0, "whsec_AAAA"), { method: "POST", body }];
  assert.match(String(log), /^the status is 404, so the URL is not that of the coordinator/);
  assert.deepEqual([log.length, instance.isRegistered], [1, false]);
  const responses = requestsOfCallers.map((init) => shop.fetch(new Request("http://bank/", init)));
  assert.deepEqual(
    (await Promise.all(responses)).map(({ status }) => status),
    [200, 503, 401],
  );
  server.close();
  await until(() => instance.isStopped);
});

test("register rejects wrong arguments at once", (t) => {
  const { shop, server } = openShop(t, "wrong");
  for (const host of ["0.0.0.0", "[::]", "undefined", "ada:password@shop"]) {
    assert.throws(() => shop.register(server, `http://${host}:8000/trypact`), /URL is invalid/);
  }
  assert.throws(() => shop.register(server, undefined as never), /URL is invalid/);
  assert.throws(() => shop.register(shop.listener as never, ANY_URL), /needs a server/);
  const empty = new Participant<Db>(openPool(t, "PostgreSQL"));
  assert.throws(() => empty.register(server, ANY_URL), /needs an action/);
});

test("heartbeats do not keep a process alive", async () => {
  const program = `
    import { createServer } from "node:http";
    import { Participant } from "trypact";
    const shop = new Participant({ run() {}, query() {} });
    shop.message("idle.work", { async deliver() {} });
    const instance = shop.register(createServer().listen(0, "127.0.0.1").unref(), "${ANY_URL}");
    const timer = setInterval(() => instance.isRegistered && clearInterval(timer), 20);`;
  const options = { timeout: 30_000 };
  await promisify(execFile)(process.execPath, ["--input-type=module", "-e", program], options);
});

test("workers of a cluster share a URL, and no order fails when one stops or dies", async (t) => {
  const program = require.resolve("./cluster.mjs");
  const primary = spawn(process.execPath, [program], { stdio: ["ignore", "pipe", "inherit"] });
  t.after(() => primary.kill());
  const lines: string[] = [];
  createInterface(primary.stdout).on("line", (line) => lines.push(line));
  await until(() => lines.length === 3);
  const pids = lines.map((line) => Number(line.split(" ")[1]));
  const client = new Client();
  const order = () => client.execute("order", [{ action: "cluster.work", kind: "saga" }]);
  const served = new Set<unknown>();
  async function orderMore() {
    const confirmed = await Promise.all(Array.from({ length: 12 }, order));
    for (const { branches } of confirmed) served.add(branches[0]!.result);
  }

  await until(() => orderMore().then(() => served.size === 3));
  for (const [index, signal] of ["SIGTERM", "SIGKILL"].entries()) {
    process.kill(pids[index]!, signal);
    await until(() => orderMore().then(() => lines.length === 4 + index));
    await orderMore();
  }
  process.kill(pids[2]!, "SIGTERM");
  await once(primary, "close");
  const exitCodes = lines.slice(3).map((line) => line.split(" ")[2]);
  assert.deepEqual(exitCodes, ["0", "null", "0"]);
});

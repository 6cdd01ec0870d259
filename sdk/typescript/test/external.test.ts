import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { text } from "node:stream/consumers";
import { test, type TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { inspect } from "node:util";

import { AlreadyCompleted, type Call, Client, type Database, type Effect } from "../src/index.js";
import { Participant, type ParticipantOptions, PENDING, Pending } from "../src/index.js";
import { Refuse, RetryLater } from "../src/index.js";
import { transactionsOf } from "../src/pools.js";
import { Bank, type Db, DIALECTS, openPool, serve, signed, variable } from "./bank.js";

type Charge = { card: string; reference: string };
type Handle = (effect: Effect, call: Call<Charge>) => unknown;

const DONE = '200 {"ok":null}';
const FAILED = '500 {"error":"handler_failed"}';
const PAGE = { id: "p1" };
const PENDING_PAGE = '202 {"pending":true,"result":{"id":"p1"}}';
const PAID_PAGE = '200 {"ok":{"id":"p1"}}';
const RETRIED = { attempt: 2 };

/**
 * A participant with external actions. Its pool has one connection, so a handler can send another
 * call only if the library holds no connection.
 */
class Gateway {
  xid = `ts/${randomUUID()}`;
  handle: Handle = () => null;
  readonly log: unknown[] = [];
  readonly participant: Participant<Db>;
  /** For each run, its operation, the state of its effect and the id of its stored page. */
  readonly #runs: string[] = [];

  constructor(databases: Database<Db> | Map<string, Database<Db>>, options?: ParticipantOptions) {
    const log = (...parts: unknown[]) => this.log.push(...parts);
    this.participant = new Participant(databases, { secret: variable("SECRET"), log, ...options });
    const run = async (effect: Effect, call: Call<Charge>) => {
      const stored = await call.tryResult<{ id: string } | null>();
      this.#runs.push(`${call.operation} ${effect.state} ${stored?.id ?? ""}`.trim());
      return this.handle(effect, call);
    };
    const parse = ({ card }: Charge) => ({ card: card.trim(), reference: randomUUID() });
    const external = this.participant.external();
    external.tcc("bank.charge", { parse, try: run, confirm: run, cancel: run });
    external.message("bank.charge", { parse, deliver: run });
  }

  /** Returns the response as `Bank.call` does. The fields replace those of a first call. */
  async call(operation: string, fields: object = {}, signal?: AbortSignal) {
    const kind = operation === "deliver" ? "message" : "tcc";
    const head = { xid: this.xid, branch_id: "b", action: "bank.charge", kind, operation };
    const payload = { card: "4242424242424242" };
    const request = {
      ...signed(JSON.stringify({ ...head, attempt: 1, payload, ...fields })),
      signal,
    };
    const response = await this.participant.fetch(new Request("http://bank/", request));
    return `${response.status} ${(await response.text()).replace(/ |,"exception":.*(?=}$)/g, "")}`;
  }

  /** Checks the response to a call whose handler returns a value, or throws it if it is an error. */
  async expect(operation: string, ending: unknown, expected: string | RegExp, fields?: object) {
    this.handle = async () => {
      const result = typeof ending === "function" ? await ending() : ending;
      if (result instanceof Error) throw result;
      return result;
    };
    const response = await this.call(operation, fields);
    if (typeof expected === "string") assert.equal(response, expected, inspect(this.log));
    else assert.match(response, expected);
  }

  /** Checks the runs of the current branch, and begins another branch. */
  expectRuns(...expected: string[]) {
    assert.deepEqual(this.#runs.splice(0), expected);
    this.xid += "+";
  }
}

const onPostgres = (t: TestContext) => new Gateway(openPool(t, "PostgreSQL"));

for (const dialect of DIALECTS) {
  const open = (t: TestContext) => new Gateway(openPool(t, dialect));

  test(`external operation runs once on ${dialect}`, async (t) => {
    const gateway = open(t);
    for (const _ of [1, 2]) {
      await gateway.expect("try", PAGE, PAID_PAGE);
      await gateway.expect("confirm", new Date(), DONE);
    }
    gateway.expectRuns("try nothing", "confirm done p1");
    for (const _ of [1, 2]) await gateway.expect("deliver", null, DONE);
    gateway.expectRuns("deliver nothing");
    await gateway.expect("cancel", null, DONE);
    await gateway.expect("try", null, /"refused":"ALREADY_CANCELLED/);
    gateway.expectRuns();
  });

  test(`external Cancel runs after each failure of its Try on ${dialect}`, async (t) => {
    const gateway = open(t);
    const large = "x".repeat(64 << 10);
    for (const ending of [new Error("lost"), false, NaN, large, new Pending(large)]) {
      await gateway.expect("try", ending, FAILED);
      await gateway.expect("cancel", new RetryLater(), '503 {"retry":"retryafter1000ms"}');
      await gateway.expect("cancel", new Pending(PAGE), '202 {"pending":true}');
      await gateway.expect("cancel", null, DONE);
      gateway.expectRuns("try nothing", ...Array(3).fill("cancel unknown"));
    }
  });

  test(`first provisional result stays, and null does not erase it on ${dialect}`, async (t) => {
    const gateway = open(t);
    await gateway.expect("try", new Pending(undefined), '202 {"pending":true}');
    for (const ending of [new Pending(PAGE), new Pending({ id: "p2" }), PENDING]) {
      await gateway.expect("try", ending, PENDING_PAGE);
    }
    await gateway.expect("try", undefined, PAID_PAGE);
    await gateway.expect("cancel", null, DONE);
    const polls = Array(3).fill("try unknown p1");
    gateway.expectRuns("try nothing", "try unknown", ...polls, "cancel done p1");
  });

  test(`slow external run gets the answer that the row holds on ${dialect}`, async (t) => {
    const gateway = open(t);
    const stale = () => gateway.expect("try", PAGE, PAID_PAGE, RETRIED).then(() => PENDING);
    await gateway.expect("try", stale, PAID_PAGE);
    gateway.expectRuns("try nothing", "try unknown");

    const overtaken = () => gateway.expect("cancel", null, DONE).then(() => PAGE);
    await gateway.expect("try", overtaken, /"refused":"ALREADY_CANCELLED/);
    gateway.expectRuns("try nothing", "cancel unknown");
    assert.match(`${gateway.log}`, /that may not be undone/);
  });

  test(`external refusal needs a Cancel if another run has begun on ${dialect}`, async (t) => {
    const gateway = open(t);
    await gateway.expect("try", new Refuse("NO"), '200 {"refused":"NO"}');
    await gateway.expect("cancel", null, DONE);
    gateway.expectRuns("try nothing");

    const slow = () =>
      gateway.expect("try", new Error("lost"), FAILED, RETRIED).then(() => new Refuse("NO"));
    await gateway.expect("try", slow, '202 {"pending":true}');
    await gateway.expect("try", null, '200 {"refused":"NO"}', RETRIED);
    await gateway.expect("cancel", null, DONE);
    gateway.expectRuns("try nothing", "try unknown", "cancel unknown");

    await gateway.expect("try", null, /"refused":"invalidpayload.*"failed":true/, { payload: 5 });
    await gateway.expect("cancel", null, DONE, { payload: 5 });
    gateway.expectRuns();
  });

  test(`late external Try does not run on ${dialect}`, async (t) => {
    const gateway = open(t);
    const late = { not_after: "2020-01-01T00:00:00.000000Z" };
    await gateway.expect("try", null, '500 {"error":"try_too_late"}', late);
    await gateway.expect("try", PENDING, '202 {"pending":true}');
    await gateway.expect("try", null, '500 {"error":"try_too_late"}', late);
    gateway.expectRuns("try nothing");
    const paused = { timeout_ms: 100, slow_commit: true };
    await gateway.expect("try", null, '500 {"error":"participant_error"}', paused);
    gateway.expectRuns();

    const { run, query } = transactionsOf<Db>(openPool(t, dialect));
    const slow = new Gateway({ query, run: (...all) => sleep(20).then(() => run(...all)) });
    await slow.expect("try", null, '500 {"error":"participant_error"}', { timeout_ms: 1 });
    slow.expectRuns();
  });

  test(`external step notices each lost commit on ${dialect}`, async (t) => {
    const { run, query } = transactionsOf<Db>(openPool(t, dialect));
    let isLost = true;
    const gateway = new Gateway({
      query,
      run: (work, call) =>
        run(async (db) => {
          const done = await work(db);
          if (isLost) await (db as Db).query("ROLLBACK AND CHAIN");
          return done;
        }, call),
    });
    await gateway.expect("try", PAGE, FAILED);
    gateway.expectRuns();
    for (const ending of [PAGE, new Pending(PAGE)]) {
      isLost = false;
      await gateway.expect("try", () => (isLost = true) && ending, FAILED);
      gateway.expectRuns("try nothing");
    }
  });

  test(`all external runs get the generated values of the first on ${dialect}`, async (t) => {
    const gateway = open(t);
    const endings = [new Error("lost"), PENDING, new Refuse("NO"), PENDING, null];
    const references = new Set<string>();
    gateway.handle = (_, { payload }) => references.add(payload.reference) && endings.shift();
    for (const operation of ["try", "try", "try", "cancel", "cancel"]) {
      await gateway.call(operation, RETRIED);
    }
    assert.deepEqual([endings.length, references.size], [0, 1]);

    gateway.xid += "+";
    endings.push(new Error("lost"), null);
    for (const _ of [1, 2]) await gateway.call("deliver", RETRIED);
    assert.deepEqual([endings.length, references.size], [0, 2]);
  });

  test(`ordinary Try keeps its provisional result on ${dialect}`, async (t) => {
    const bank = new Bank(t, dialect);
    bank.finishTry = async () => new Pending({ cents: 7 });
    for (const _ of [1, 2]) {
      assert.equal(await bank.call("try"), '202 {"pending":true,"result":{"cents":7}}');
    }
    const key = { xid: bank.xid, branchId: "b", operation: "try" } as const;
    await assert.rejects(bank.participant.complete(key, new Pending(1)), /stays pending/);
    assert.equal(await bank.call("cancel"), DONE);
    assert.deepEqual(await bank.effects(), ["cancel7", "try"]);
  });

  test(`repeated completion reports the stored answer on ${dialect}`, async (t) => {
    const reports: string[] = [];
    const url = await serve(t, async (request, response) => {
      reports.push(await text(request));
      response.writeHead(200, { "content-type": "application/json" }).end('{"accepted": true}');
    });
    const gateway = new Gateway(openPool(t, dialect), { client: new Client({ url }) });
    for (const [result, expected] of [
      [9007199254740993n, '"ok":9007199254740993'],
      [null, '"ok":{"id":"p1"}'],
      [new Refuse("NO", true), '"refused":"NO","failed":true'],
    ]) {
      const key = { xid: gateway.xid, branchId: "b", operation: "try" } as const;
      await gateway.expect("try", new Pending(PAGE), PENDING_PAGE);
      await gateway.participant.complete(key, result);
      await assert.rejects(gateway.participant.complete(key, "other"), AlreadyCompleted);
      assert.deepEqual(reports.splice(0), Array(2).fill(`{${expected},"operation":"try"}`));
      gateway.expectRuns("try nothing");
    }
  });
}

test("effect has keys that no other branch can have", async (t) => {
  const gateway = onPostgres(t);
  const id = randomUUID();
  gateway.xid = `${id}/%2F`;
  gateway.handle = ({ key, branch }) => [key, branch];
  const branch = `${id}%2F%252F/b`;
  assert.equal(await gateway.call("try"), `200 {"ok":["${branch}/try","${branch}"]}`);
});

test("effect keeps the key prefix of the first intent", async (t) => {
  const gateway = onPostgres(t);
  const branches: string[] = [];
  gateway.handle = ({ branch }) => void branches.push(branch);
  await gateway.call("try", { key_prefix: "a1/" });
  await gateway.call("cancel", { key_prefix: "b2/" });
  assert.deepEqual(branches, Array(2).fill(`a1/${encodeURIComponent(gateway.xid)}/b`));
});

test("signal of an effect aborts before the handler can be overtaken", async (t) => {
  const gateway = onPostgres(t);
  const timeout_ms = 1_000_000;
  // The timeout is so long that the pool's own timers cannot be taken for the deadline.
  const timers = t.mock.method(globalThis, "setTimeout");
  const abortOf = async (operation: string, fields = {}) => {
    timers.mock.resetCalls();
    gateway.handle = async ({ signal }) => {
      const timer = timers.mock.calls.find((call) => call.arguments[1] === 0.9 * timeout_ms);
      assert.ok(!signal.aborted);
      timer?.arguments[0]();
      signal.throwIfAborted();
    };
    return gateway.call(operation, { timeout_ms, ...fields });
  };
  const timedOut = '500 {"error":"participant_error"}';
  assert.deepEqual([await abortOf("try"), await abortOf("cancel")], [timedOut, DONE]);
  gateway.expectRuns("try nothing", "cancel unknown");
  assert.equal(await abortOf("try", { no_cancel: true }), DONE);
  gateway.expectRuns("try nothing");
  assert.equal(await abortOf("deliver"), timedOut);
});

test("external Cancel runs after a refusal that follows the deadline", async (t) => {
  const gateway = onPostgres(t);
  const timeout_ms = 1_000_000;
  const timers = t.mock.method(globalThis, "setTimeout");
  const refuseLate = () => {
    timers.mock.calls.find((call) => call.arguments[1] === 0.9 * timeout_ms)?.arguments[0]();
    return new Refuse("NO_ANSWER");
  };
  await gateway.expect("try", refuseLate, '500 {"error":"participant_error"}', { timeout_ms });
  await gateway.expect("cancel", null, DONE);
  gateway.expectRuns("try nothing", "cancel unknown");
});

test("external failure is logged without secrets", async (t) => {
  const gateway = onPostgres(t);
  await gateway.expect("try", new Pending({ token: "tok_1234567890" }), /^202/);
  await gateway.expect("try", new Error("4242424242424242 and tok_1234567890 are blocked"), FAILED);
  assert.match(inspect(gateway.log), /\*\*\* and \*\*\* are blocked/);
});

test("external outcome is stored after a disconnect, and before the callbacks", async (t) => {
  const gateway = onPostgres(t);
  const closed = new AbortController();
  let duplicate = "";
  gateway.handle = (_, call) => {
    call.afterTransaction(async () => (duplicate = await gateway.call("try")));
    closed.abort();
    return PAGE;
  };
  await gateway.call("try", {}, closed.signal);
  assert.equal(duplicate, PAID_PAGE);
  gateway.expectRuns("try nothing");
});

test("external step uses the database of its branch", async (t) => {
  const tenants = new Map<string, Database<Db>>(DIALECTS.map((name) => [name, openPool(t, name)]));
  const gateway = new Gateway(tenants, { database: () => "MySQL" });
  await gateway.expect("try", null, '200 {"database":"MySQL"}');
  await gateway.expect("try", new Pending(PAGE), PENDING_PAGE, { database: "MySQL" });
  for (const database of DIALECTS) await gateway.expect("cancel", null, DONE, { database });
  gateway.expectRuns("try nothing", "cancel unknown p1");
});

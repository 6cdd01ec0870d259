// Typed actions, keys and events in the test package's coordinator. types.ts has the compiler's cases.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import { after, before, test } from "node:test";

import pg from "pg";
import { z } from "zod";

import type { Branch, Call } from "../src/index.js";
import { httpStatus, messageAction, NoResult, Participant, Pending } from "../src/index.js";
import { PENDING, publish, Refuse, Reserved, sagaAction, tccAction } from "../src/index.js";
import { topic, xidOf } from "../src/index.js";
import { toFunction } from "../src/parsers.js";
import { relayUrl } from "../src/relay-url.js";
import { type Environment, standIn, start } from "../src/testing.js";
import { variable } from "./bank.js";

const MINUTE_MS = 60_000;
const PAGE = { id: "pi_1", url: "/pay" };
const Order = z.object({ buyer: z.string(), cents: z.int() });
type Order = z.infer<typeof Order>;
type Page = typeof PAGE;

const Hold = tccAction<number, number>("stock.hold", { parse: z.int() });
const Credit = tccAction<number, string>("credit.hold", { parse: z.int() });
const Voucher = tccAction("voucher.pay", { parse: Order });
const Place = tccAction("shop.place", { parse: Order });
const Pay = sagaAction<Order, Page | null>("shop.pay", { parse: Order });
const Charge = sagaAction<Order, Page>("provider.charge", { parse: Order });
const Change = z.object({ xid: z.string(), status: z.string() });
const Status = topic("order.status", { parse: Change });
const Notify = messageAction("mail.notify", { parse: Change });

/** What the handlers of one order do, and what they have seen. */
class Script {
  readonly order = { buyer: randomUUID(), cents: 100 };
  readonly key = ["order", this.order.buyer, 1];
  readonly xid = xidOf(...this.key);
  readonly refunds: unknown[] = [];
  reservedMs = 0;
  pay = async (_: Call<Order>): Promise<Page | null | Pending<Page> | typeof PENDING> =>
    new Pending(PAGE);

  constructor() {
    scripts.set(this.order.buyer, this);
  }

  place(last: Branch[] = [], first: Branch[] = []) {
    const steps = [Place.with(this.order), Pay.with(this.order).follows(Place)];
    const options = { key: this.key, timeoutMs: 30 * MINUTE_MS };
    return client.start("order", [...first, ...steps, ...last], options);
  }

  get events(): string[] {
    return mails.of("deliver").flatMap(({ xid, status }) => (xid === this.xid ? [status] : []));
  }
}

const scripts = new Map<string, Script>();
const scriptOf = ({ payload }: Call<Order>) => scripts.get(payload.buyer)!;
const pool = new pg.Pool({ connectionString: variable("POSTGRES_URL") });
const shop = new Participant(pool, { log() {} });
const { client } = shop;
const announce = (db: object, { xid, cause }: Call<Order>, status: string) =>
  publish(db, Status, xid, { xid, status: cause ?? status });

shop.tcc(Place, {
  async try(db, call) {
    await announce(db, call, "unpaid");
    const { reservedMs } = scriptOf(call);
    if (reservedMs) return new Reserved(null, new Date(Date.now() + reservedMs));
  },
  confirm: (db, call) => announce(db, call, "paid"),
  cancel: (db, call) => announce(db, call, "cancelled"),
});
shop.external().saga(Pay, {
  try: (_, call) => scriptOf(call).pay(call),
  cancel: async (_, call) => scriptOf(call).refunds.push(await call.tryResult()),
});
const Save = shop.localPivot("shop.save", {
  parse: Order,
  async try(db, call) {
    if (call.payload.cents === 0) throw new Refuse("cart_changed");
    await announce(db, call, "saved");
    return 7;
  },
});
// The stand-in replaces these handlers.
const unexpected = () => Promise.reject(new Refuse("not_replaced"));
shop.saga(Charge, { try: unexpected, cancel: unexpected });
let isCharged = false;
const holds = standIn(shop, Hold, (count) => count * 10);
// A stand-in for another kind leaves the first one.
standIn(shop, sagaAction(Hold.name, { parse: Hold.parse }), () => {});
standIn(shop, Credit, () => "credit");
standIn(shop, Voucher, () => {});
const charges = standIn(shop, Charge, () => (isCharged ? PAGE : new Pending(PAGE)));
const mails = standIn(shop, Notify, () => {}, { topics: [Status] });

let env: Environment;

before(async () => {
  // The settings of a real installation, which the test package must ignore.
  process.env.TRYPACT_PARTICIPANT_LISTEN = "no address";
  env = await start(shop);
  // The URL has the options of Prisma, which the relay must drop.
  await env.relay(`${variable("POSTGRES_URL")}?schema=public&connection_limit=5`);
});

after(() => env.stop().then(() => pool.end()));

async function statusOf(request: Promise<unknown>): Promise<string> {
  return request.then(
    () => "200",
    (error) => httpStatus(error).join(" "),
  );
}

test("xidOf agrees with the vectors of all libraries", () => {
  const path = "../../tests/sdk/languages/keys.json";
  const { valid, invalid } = JSON.parse(readFileSync(path, "utf8"));

  for (const { parts, xid } of valid) assert.equal(xidOf(...parts), xid);
  for (const { parts, why } of [...invalid, { parts: [NaN] }, { parts: [["a"]] }]) {
    assert.throws(() => xidOf(...parts), { code: "INVALID_ARGUMENT" }, why);
  }
  assert.equal(xidOf("order", 0, 2n ** 60n), "order-0-1152921504606846976");
});

test("results are found by their action, and strings send the same request", async () => {
  const key = ["typed", randomUUID()];
  const typed = [Hold.with(1), Credit.with(0), Hold.with(9).follows(Hold)];

  const outcome = await client.execute("order", typed, { key });

  assert.deepEqual(Hold.results(outcome), [10, 90]);
  assert.deepEqual(holds.of("try"), [1, 9]);
  assert.equal(Credit.result(await client.get(outcome.xid)), "credit");
  assert.throws(() => Hold.result(outcome), /has 2 branches of stock.hold/);
  assert.throws(() => Pay.result(outcome), /has 0 branches of shop.pay/);
  const strings = [
    { action: "stock.hold", payload: 1 },
    { action: "credit.hold", payload: 0 },
    { action: "stock.hold", payload: 9, after: ["hold"] },
  ];
  await client.execute("order", strings, { xid: key.join("-") });
  // A copy of a branch through JSON keeps the order that `follows` has given it.
  await client.execute("order", JSON.parse(JSON.stringify(typed)), { key });
  assert.deepEqual(holds.of("confirm").sort(), [1, 9]);
});

test("follows sends nothing unless its action is listed earlier", async () => {
  const xid = randomUUID();

  const reversed = client.execute("order", [Hold.with(2).follows(Credit), Credit.with(0)], { xid });

  await assert.rejects(reversed, /hold follows credit.hold; list that action before it/);
  assert.equal(await statusOf(client.get(xid)), "404 not_found");
  const inBlock = client.run("order", {}, (tx) => tx.try(Hold.with(2).follows(Credit)));
  await assert.rejects(inBlock, /follows needs execute or start/);
  assert.equal(await client.run("order", {}, (tx) => tx.try(Hold.with(2))), 20);
});

test("schema refuses a wrong payload, and that of a pivot an unknown field", async () => {
  const { order } = new Script();
  const failure = (branch: Branch) =>
    client.execute("order", [branch]).then(
      () => "",
      ({ reason }) => reason as string,
    );
  const withGift = { ...order, gift: true };

  assert.match(await failure(Voucher.with({ ...order, cents: 0.5 })), /invalid payload: cents: /);
  await client.execute("order", [Voucher.with(withGift)]);
  assert.match(await failure(Save.with(withGift)), /gift is unknown/);
});

test("schema of a pivot may sort, filter and rename the fields that it knows", async () => {
  const Line = z.object({ item: z.string(), count: z.int(), note: z.string().optional() });
  const lines = z.array(Line).transform((all) => all.filter(({ count }) => count > 0).reverse());
  const Cart = z.object({ lines, code: z.string() });
  const renamed = Cart.transform(({ lines, code }) => ({ lines, coupon: code }));
  const parse = toFunction(renamed, undefined, true);
  const [tea, cup] = [
    { item: "tea", count: 1, note: "green" },
    { item: "cup", count: 2 },
  ];

  const cart = await parse({ lines: [tea, cup, { item: "pot", count: 0 }], code: "A" });

  assert.deepEqual(cart, { lines: [cup, tea], coupon: "A" });
  const withGift = { lines: [tea, { ...cup, gift: true }], code: "A" };
  await assert.rejects(async () => parse(withGift), /lines.1.gift is unknown/);
});

test("declaration rejects what plain JavaScript can get wrong", () => {
  const other = new Participant(pool) as any;
  const nothing = async () => {};

  assert.throws(() => (tccAction as any)("a.b", {}), /needs the option parse/);
  assert.throws(() => other.saga(Hold, { try: nothing, cancel: nothing }), /has the kind tcc/);
  const topics = [Status, topic("order.count", { parse: z.int() })];
  assert.throws(() => other.message("a.b", { topics, deliver: nothing }), /needs its own/);
  assert.throws(() => (Hold as any).with(1, { retryFor: 1 }), /use retryForMs/);
});

test("order is paid after a wake by its action, and its events arrive in order", async () => {
  const script = new Script();
  const unpaid = await script.place([Save.with(script.order)], [Voucher.with(script.order)]);
  assert.deepEqual(Pay.provisional(unpaid), PAGE);
  assert.throws(() => Pay.result(unpaid), NoResult);
  assert.equal(unpaid.branches[2]!.id, "pay-2");

  script.pay = async () => PAGE;
  await Pay.wake(client, script.xid);
  await env.advance(0);

  assert.deepEqual(script.events, ["unpaid", "saved", "paid"]);
  const paid = await client.get(script.xid);
  assert.deepEqual([Pay.result(paid), Save.result(paid)], [PAGE, 7]);
  assert.throws(() => Pay.provisional(paid), NoResult);
});

test("page that comes at a later poll is kept until the order expires", async () => {
  const script = new Script();
  script.pay = async () => PENDING;
  const preparing = await script.place();
  assert.throws(() => Pay.provisional(preparing), NoResult);
  script.pay = async () => new Pending(PAGE);

  await env.advance(29 * MINUTE_MS);
  assert.deepEqual(Pay.provisional(await client.get(script.xid)), PAGE);
  await env.advance(2 * MINUTE_MS);

  assert.deepEqual([script.events, script.refunds], [["unpaid", "expired"], [PAGE]]);
});

test("refund has the payment's id when the Try has ended without a result", async () => {
  const script = new Script();
  await script.place([Save.with({ ...script.order, cents: 0 })]);

  script.pay = async () => null;
  await env.advance(MINUTE_MS);

  assert.deepEqual([script.events, script.refunds], [["unpaid", "refused"], [PAGE]]);
});

test("reservation limits an extension, and ages with its order", async () => {
  const script = new Script();
  script.reservedMs = 60 * MINUTE_MS;
  await script.place();
  const extend = (minutes: number) => statusOf(client.extend(script.xid, minutes * MINUTE_MS));

  await env.advance(20 * MINUTE_MS);
  assert.deepEqual([await extend(61), await extend(58)], ["409 not_extendable", "200"]);
  await env.advance(36 * MINUTE_MS);
  assert.deepEqual(script.events, ["unpaid"]);
  await env.advance(3 * MINUTE_MS);

  assert.equal(await extend(24 * 60), "409 cancelled");
});

test("stand-in shows its page, and runs again after a wake", async () => {
  const { order } = new Script();
  const unpaid = await client.start("order", [Charge.with(order)], { timeoutMs: 30 * MINUTE_MS });
  assert.deepEqual([Charge.provisional(unpaid), charges.of("try")], [PAGE, []]);

  isCharged = true;
  await Charge.wake(client, unpaid.xid);
  await env.advance(31 * MINUTE_MS);

  assert.deepEqual([charges.of("try"), charges.of("cancel")], [[order], []]);
});

test("delayed message to a typed topic arrives at its time", async () => {
  const script = new Script();
  const reminder = Status.with({ xid: script.xid, status: "due" }, { delayMs: 45 * MINUTE_MS });
  await client.execute("order", [Credit.with(0), reminder]);

  await env.advance(44 * MINUTE_MS);
  assert.deepEqual(script.events, []);
  await env.advance(2 * MINUTE_MS);

  assert.deepEqual(script.events, ["due"]);
});

test("external step cannot publish, even in a transaction of its own", async () => {
  const script = new Script();
  const errors: unknown[] = [];
  script.pay = async (call) => {
    const db = await pool.connect();
    await db.query("BEGIN");
    await announce(db, call, "paid").catch((error) => errors.push(error));
    await db.query("COMMIT").finally(() => db.release());
    return new Pending(PAGE);
  };

  await script.place();
  await client.cancel(script.xid);
  await env.advance(0);

  assert.match(`${errors[0]}`, /an external handler .* cannot publish/);
  assert.deepEqual(script.events, ["unpaid", "withdrawn"]);
  assert.equal(await statusOf(script.place()), "409 cancelled");
});

test("publish writes nothing for an invalid payload, or after a rollback", async (t) => {
  const script = new Script();
  const { xid } = script;
  const db = await pool.connect();
  t.after(() => db.release());
  await db.query("BEGIN");

  await assert.rejects(
    publish(db, Status, xid, { xid } as any),
    /invalid for order.status: status/,
  );
  await assert.rejects(publish(db, "order.status", undefined!, null), /key must be a string/);
  await assert.rejects(publish(db, "order.status", "a\ud800", null), /valid Unicode/);
  await assert.rejects(publish({}, "order.status", xid, null), /needs a connection of pg/);
  // The ROLLBACK comes after this many statements of the library.
  for (const statements of [1, 2]) {
    let sent = 0;
    const query = (sql: string) =>
      db.query(sql).finally(() => ++sent === statements && db.query("ROLLBACK"));
    const event = publish({ query }, Status, xid, { xid, status: "lost" });
    await assert.rejects(event, /no transaction is open/);
    await db.query("BEGIN");
  }
  await db.query("COMMIT");
  await env.advance(0);

  assert.deepEqual(script.events, []);
});

test("event does not enter the next transaction while its parse is waiting", async (t) => {
  const script = new Script();
  const { xid } = script;
  const db = await pool.connect();
  t.after(() => db.release());
  await db.query("BEGIN");
  const { promise: parsed, resolve: finishParse } = Promise.withResolvers<void>();
  const Slow = topic(Status.name, { parse: (payload) => parsed.then(() => Change.parse(payload)) });

  const event = publish(db, Slow, xid, { xid, status: "lost" }).catch(() => {});
  await db.query("ROLLBACK");
  await db.query("BEGIN");
  finishParse();
  await event;
  await db.query("COMMIT");
  await env.advance(0);

  assert.deepEqual(script.events, []);
});

test("relay gets only the options of a URL that its own driver accepts", () => {
  const converted = {
    "postgres://ada:a%3F@db/shop": "postgres://ada:a%3F@db/shop",
    "postgres://db/shop?max=9&password=a%26": "postgres://db/shop?password=a%26",
    "postgres://db/shop?schema=eu": "postgres://db/shop?options=-csearch_path%3D%22eu%22",
    "mysql://db/shop?connectionLimit=9&timezone=Z": "mysql://db/shop",
    "mysql://db/shop?socketPath=/run/db": "mysql://db/shop?unix_socket=%2Frun%2Fdb",
  };

  for (const [url, expected] of Object.entries(converted)) assert.equal(relayUrl(url), expected);
});

test("test package reports a missing command and a failed request", async (t) => {
  await assert.rejects(env.advance(-1), /whole number of milliseconds/);
  await assert.rejects(env.relay("no URL"), /The coordinator's log/);
  const { PATH } = process.env;
  t.after(() => (process.env.PATH = PATH));
  process.env.PATH = "";

  await assert.rejects(start(new Participant(pool)), /not in PATH.* uv tool install "/);
});

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import pg from "pg";
import { z } from "zod";

import { RequestRefused } from "../src/errors.js";
import { failureOf, isRateLimit } from "../src/fence.js";
import { messageAction, Participant, type RateLimit, RateLimited } from "../src/index.js";
import { standIn, start } from "../src/testing.js";
import { variable } from "./bank.js";

const newPool = () => new pg.Pool({ connectionString: variable("POSTGRES_URL") });
const nothing = async () => {};

test("rate limit is checked as in the shared vectors", () => {
  const vectors: { valid: RateLimit[]; invalid: (RateLimit & { error: string })[] } = JSON.parse(
    readFileSync("../../tests/sdk/languages/rate_limits.json", "utf8"),
  );
  const declare = (rateLimit: unknown, payments = new Participant(newPool())) =>
    payments.message("payments.refund", { deliver: nothing, rateLimit: rateLimit as RateLimit });
  const rejects = (limit: unknown, text: string) =>
    assert.throws(
      () => declare(limit),
      ({ message }: Error) => message.includes(text) && message.includes("payments.refund"),
    );

  for (const limit of vectors.valid) declare(limit);
  for (const { error, ...limit } of vectors.invalid) rejects(limit, error);
  rejects(8, "needs an object of the form { name, perSecond, requests }");
  rejects({ name: "psp", per_second: 8 }, "use perSecond");
  rejects({ name: "psp", perSecond: "8" }, "as a number in perSecond, got '8'");
  rejects({ name: "psp", perSecond: NaN }, "got NaN");
  rejects({ name: "psp", perSecond: 8, requests: 1.5 }, "got 1.5");
  rejects({ perSecond: 8 }, "must have a name");

  const payments = new Participant(newPool());
  payments.saga("payments.refund", { try: nothing, cancel: nothing, rateLimit: vectors.valid[0] });
  assert.throws(() => declare(vectors.valid[1], payments), /must have the same rateLimit/);
});

test("advance moves a rate limit", async (t) => {
  const pool = newPool();
  const mail = new Participant(pool);
  const Remind = messageAction("mail.remind", { parse: z.int() });
  // This rate allows one call in 200 s.
  const rateLimit = { name: "smtp", perSecond: 0.01, requests: 2 };
  const reminders = standIn(mail, Remind, () => {}, { rateLimit });
  const env = await start(mail);
  t.after(() => env.stop().finally(() => pool.end()));
  for (const number of [1, 2, 3]) await mail.client.execute("remind", [Remind.with(number)]);

  const counts = [];
  for (const seconds of [1, 120, 120, 240]) {
    await env.advance(1000 * seconds);
    counts.push(reminders.of("deliver").length);
  }

  assert.deepEqual(counts, [1, 1, 2, 3]);
});

test("error with the status 429 is a rate limit, and no failure of the handler", () => {
  const failure = (fields: object) => new Error("", { cause: Object.assign(new Error(), fields) });
  const forms = (status: number) =>
    [{ status }, { statusCode: status }].flatMap((each) => [each, { response: each }]).map(failure);

  assert.ok(forms(429).every(isRateLimit));
  assert.ok(forms(429).every((error) => failureOf(error).error === "participant_error"));
  assert.ok(![...forms(400), failure({ response: null }), undefined].some(isRateLimit));
});

test("overload of the coordinator is temporary, but no rate limit of a provider", () => {
  const error = new RequestRefused("x", 429, "OVERLOADED", "too many transactions");

  assert.equal(isRateLimit(error), false);
  assert.equal(failureOf(error).error, "participant_error");
});

test("delay of RateLimited is at least a second", () => {
  const delays = [undefined, 0, NaN, 2500].map((delayMs) => new RateLimited({ delayMs }).delayMs);

  assert.deepEqual(delays, [1000, 1000, 1000, 2500]);
});

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import pg from "pg";

import { Participant, type RateLimit } from "../src/index.js";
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

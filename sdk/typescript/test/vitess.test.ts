import assert from "node:assert/strict";
import { test } from "node:test";

import { publish } from "../src/index.js";

for (const message of [
  "CALL is not supported for sharded keyspace",
  "[BUG] unrecognized prepare statement: CALL trypact_publish(?, ?, ?)",
  "vttablet: rpc error: Multi-Resultset not supported in stored procedure",
  "vttablet: rpc error: PROCEDURE vt_bank.trypact_publish does not exist (errno 1305)",
]) {
  test(`error names Vitess after "${message}"`, async () => {
    const query = async (sql: string) => {
      if (sql.includes("trypact_publish")) throw new Error(message);
      return sql.includes("version") ? "8.4.0" : "1";
    };

    await assert.rejects(publish({ query }, "order.paid", "1", {}), /cannot run on Vitess/);
  });
}

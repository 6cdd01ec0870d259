import assert from "node:assert/strict";
import { test } from "node:test";

import { Client, httpStatus, RequestRefused } from "../src/index.js";
import { serve } from "./bank.js";

test("httpStatus distinguishes final rejections from those to retry", () => {
  const statuses = {
    ALREADY_CONFIRMED: [410, "done_earlier"],
    CALL_NOT_JOINED: [409, "cancelled"],
    PARTICIPANT_MISSING: [409, "cancelled"],
    NOT_DECIDED: [503, "retry"],
    OVERLOADED: [503, "retry"],
  };
  for (const [code, status] of Object.entries(statuses)) {
    assert.deepEqual(httpStatus(new RequestRefused("x", 0, code, "")), status);
  }
});

test("run reports no Cancel if another run commits before its rollback", async (t) => {
  const codes = new Map([
    ["commit", "CALL_NOT_JOINED"],
    ["rollback", "ALREADY_CONFIRMED"],
  ]);
  const url = await serve(t, (request, response) => {
    const code = codes.get(new URL(request.url!, url).pathname.split("/").at(-1)!);
    const type = code ? "application/problem+json" : "application/json";
    response.writeHead(code ? 409 : 200, { "content-type": type });
    response.end(JSON.stringify(code ? { code } : { xid: "17", decision: "undecided" }));
  });

  const ordered = new Client({ url }).run("order", { xid: "17", requires: [] }, async () => {});

  assert.deepEqual(await ordered.catch(httpStatus), [410, "done_earlier"]);
});

import assert from "node:assert/strict";
import { test } from "node:test";

import { httpStatus, RequestRefused } from "../src/index.js";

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

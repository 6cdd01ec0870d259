import assert from "node:assert/strict";
import { AsyncResource } from "node:async_hooks";
import { randomUUID } from "node:crypto";
import type { IncomingHttpHeaders, RequestListener, ServerResponse } from "node:http";
import { text } from "node:stream/consumers";
import { test, type TestContext } from "node:test";

import { beginCall, Client, optional, outside, propagating } from "../src/index.js";
import type { PropagatingFetch } from "../src/index.js";
import { serve } from "./bank.js";

const TRACEPARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
const INCOMING = { "trypact-xid": "t-1", "trypact-call": "call" };
const COPIED = {
  "Trypact-Xid": "other",
  "trypact-call": "other",
  "TRYPACT-SECRET": "other",
  "Trypact-Run": "other",
};

const client = new Client();
/** Propagates to the origin of each request, because the ports vary. */
const send: PropagatingFetch = (input, init) => {
  const { origin } = new URL(input instanceof Request ? input.url : input);
  return propagating(fetch, [origin])(input, init);
};

function order(block: () => Promise<unknown>, xid = randomUUID()) {
  return client.run("order", { xid, requires: [], traceparent: TRACEPARENT }, block);
}

/**
 * Serves the route /join, which joins, and /redirect, which redirects to it. Each other response has
 * the status 200, even after an error of `join`, as with a careless error handler.
 */
async function serveService(t: TestContext, block = async (): Promise<unknown> => null) {
  const requests: IncomingHttpHeaders[] = [];
  const url = await serve(t, async (request, response) => {
    requests.push(request.headers);
    if (request.url === "/redirect") response.writeHead(307, { location: "/join" });
    if (request.url === "/join") await client.join(request, block).catch(() => {});
    response.end();
  });
  const received = (name: string) => requests.map((headers) => headers[name]);
  return { join: `${url}/join`, plain: `${url}/plain`, redirect: `${url}/redirect`, received };
}

test("commit is rejected and rolls back when a service has not joined", async (t) => {
  const service = await serveService(t);
  const xid = randomUUID();
  const ordered = order(() => send(service.plain), xid);
  await assert.rejects(ordered, { code: "CALL_NOT_JOINED" });
  assert.equal((await client.get(xid)).decision, "cancel");
});

test("retried run needs receipts of its own", async (t) => {
  const service = await serveService(t);
  const xid = randomUUID();
  await order(() => send(service.join), xid);
  await order(() => send(service.join), xid);
  const third = order(() => send(service.plain), xid);
  await assert.rejects(third, { code: "ALREADY_CONFIRMED" });
});

const FAILURES: Record<string, () => Promise<unknown>> = {
  throws: () => Promise.reject(new Error("failed")),
  "returns an error": async () => new Error("failed"),
  "returns a response with an error status": async () => new Response(null, { status: 409 }),
};

for (const [failure, fail] of Object.entries(FAILURES)) {
  test(`join leaves no receipt when its block ${failure}`, async (t) => {
    const service = await serveService(t, fail);
    const ordered = order(() => send(service.join));
    await assert.rejects(ordered, { code: "CALL_NOT_JOINED" });
  });

  test(`join cancels when its block has made a call and ${failure}`, async (t) => {
    const last = await serveService(t);
    const middle = await serveService(t, () => send(last.join).then(fail));
    const ordered = order(() => send(middle.join));
    await assert.rejects(ordered, { code: "TRANSACTION_CANCELLED", message: /in call GET .join:/ });
  });
}

test("join leaves no receipt when its block sets an error status in Express", async () => {
  const ordered = order(async () => {
    const request = { headers: {}, res: { headersSent: false, statusCode: 200 } };
    const call = beginCall("POST /");
    call.writeHeaders(request.headers);
    await client.join(request, async () => (request.res.statusCode = 409));
    call.setStatus(200);
  });
  await assert.rejects(ordered, { code: "CALL_NOT_JOINED" });
});

test("join leaves no receipt when a proxy drops the run header", async () => {
  const ordered = order(async () => {
    const headers = new Headers();
    const call = beginCall("POST /");
    call.writeHeaders(headers);
    headers.delete("trypact-run");
    await client.join({ headers }, async () => {});
    call.setStatus(200);
  });
  await assert.rejects(ordered, { code: "CALL_NOT_JOINED" });
});

test("join cancels when a further service has not joined", async (t) => {
  const last = await serveService(t);
  const middle = await serveService(t, () => send(last.plain));
  const ordered = order(() => send(middle.join));
  await assert.rejects(ordered, { code: "TRANSACTION_CANCELLED", message: /CALL_NOT_JOINED/ });
});

test("join cancels when its only call has failed", async (t) => {
  const middle = await serveService(t, async () => beginCall("POST /pay").setStatus(429));
  const ordered = order(() => send(middle.join));
  await assert.rejects(ordered, { code: "TRANSACTION_CANCELLED", message: /POST \/pay \(429\)/ });
});

test("joined block has a run id of its own", async (t) => {
  const last = await serveService(t);
  const middle = await serveService(t, () => send(last.join));
  await order(() => send(middle.join, { callId: "pay" }));
  assert.deepEqual(last.received("trypact-call"), ["pay/call"]);
  assert.notDeepEqual(last.received("trypact-run"), middle.received("trypact-run"));
});

test("propagating fetch follows a redirect in the same call", async (t) => {
  const service = await serveService(t);
  const plainFetch: typeof fetch = send;
  await order(() => plainFetch(service.redirect));
  assert.deepEqual(service.received("trypact-call"), ["call", "call"]);
});

/** Serves a route that joins, sends the first byte of its body, and waits for `finish` or `cut`. */
async function serveHalfOfBody(t: TestContext) {
  let pending: ServerResponse;
  const url = await serve(t, async (request, response) => {
    if (request.url === "/redirect") return void response.writeHead(307, { location: "/" }).end();
    await client.join(request, async () => {});
    pending = response.writeHead(200, { "content-length": 2 });
    pending.write("o");
  });
  return { url, finish: () => pending.end("k"), cut: () => pending.destroy() };
}

test("cut body prevents the commit until the call is retried", async (t) => {
  const service = await serveHalfOfBody(t);
  async function pay(end: () => unknown) {
    const response = await send(service.url, { callId: "pay" });
    end();
    return response.text();
  }
  const ordered = order(() => assert.rejects(pay(service.cut), /terminated/));
  await assert.rejects(ordered, { code: "TRY_UNSETTLED", message: /no complete response/ });
  assert.equal(await order(() => pay(service.cut).catch(() => pay(service.finish))), "ok");
});

test("propagating fetch streams a body, and keeps the fields of the response", async (t) => {
  const service = await serveHalfOfBody(t);
  await order(async () => {
    const response = await send(`${service.url}/redirect`);
    const clone = response.clone();
    for (const { url, redirected, statusText } of [response, clone]) {
      assert.deepEqual([url, redirected, statusText], [`${service.url}/`, true, "OK"]);
    }
    const first = await response.body!.getReader().read();
    assert.deepEqual(first.value, new TextEncoder().encode("o"));
    service.finish();
    assert.equal(await clone.text(), "ok");
  });
});

test("body that is cancelled or aborted without a read permits the commit", async (t) => {
  const service = await serveHalfOfBody(t);
  await order(async () => {
    await (await send(service.url)).body!.cancel();
    const controller = new AbortController();
    await send(service.url, { signal: controller.signal });
    controller.abort();
  });
});

test("propagating fetch replaces copied headers, and removes them outside", async (t) => {
  const service = await serveService(t);
  await send(new Request(service.plain, { headers: COPIED }));
  await order(async () => {
    await outside(() => send(service.plain, { headers: COPIED }));
    await send(service.join, { headers: COPIED });
  });
  assert.deepEqual(service.received("trypact-xid").slice(0, 2), [undefined, undefined]);
  assert.deepEqual(service.received("trypact-run").slice(0, 2), [undefined, undefined]);
  assert.deepEqual(service.received("trypact-call"), [undefined, undefined, "call"]);
  assert.deepEqual(service.received("trypact-secret"), [undefined, undefined, undefined]);
  assert.deepEqual(service.received("traceparent"), [undefined, TRACEPARENT, TRACEPARENT]);
});

test("call replaces the headers of a plain object in any case", async () => {
  const headers: Record<string, string> = { ...COPIED, TraceParent: "own" };
  await order(async () => {
    const call = optional(() => beginCall("POST /"));
    call.writeHeaders(headers);
    call.setStatus(404);
  });
  const names = Object.keys(headers);
  assert.deepEqual(names, ["TraceParent", "trypact-xid", "trypact-call", "trypact-run"]);
  beginCall("POST /").writeHeaders(headers);
  assert.deepEqual(headers, { TraceParent: "own" });
});

test("explicit id retries a call, but not a numbered one", async (t) => {
  const service = await serveService(t);
  await order(async () => {
    await send(service.join, { callId: "pay" });
    await send(service.join);
    await assert.rejects(send(service.join, { callId: "call" }), /choose another id/);
    await send(service.join, { callId: "pay" });
  });
  assert.deepEqual(service.received("trypact-call"), ["pay", "call", "pay"]);
});

test("beginCall rejects an invalid id", () => {
  for (const id of ["", "a/b", "a b", "é", "a\n", ".."]) {
    assert.throws(() => beginCall("POST /", { id }), /must be a string of visible ASCII/);
  }
});

test("propagating fetch replaces a lone call header", async (t) => {
  const service = await serveService(t);
  await order(() => send(service.join, { headers: { "Trypact-Call": "pay" } }));
  assert.deepEqual(service.received("trypact-call"), ["call"]);
});

test("propagating rejects missing and malformed services", () => {
  for (const services of [undefined, [], "http://a"]) {
    assert.throws(() => propagating(fetch, services as never), /at least one service/);
  }
  const malformed = ["", "u:p@a", "a:b", "a?b", "a#b", "a/*"].map((rest) => `http://${rest}`);
  for (const service of ["", "wallet", "wallet:80", "ftp://a", ...malformed]) {
    assert.throws(() => propagating(fetch, ["http://seats", service]), /service 2 .* is invalid/);
  }
});

test("propagating fetch propagates only to its services", async () => {
  const ids: unknown[] = [];
  const record: typeof fetch = async (_, init) => {
    ids.push(new Headers(init?.headers).get("trypact-call"));
    return new Response(null, { status: 503 });
  };
  const send = propagating(record, ["http://Wallet/api/", new URL("https://seats:443")]);
  const others = [
    "https://wallet/api",
    "http://wallet:81/api",
    "http://wallet/apis",
    "http://wallet/api/../token",
    "https://seats.example",
    "https://seats:4430",
  ];
  const listed = [
    "http://wallet/api?a",
    new URL("http://WALLET:80/api/b"),
    new Request("https://seats"),
  ];
  await order(async () => {
    for (const url of others) await send(url, { headers: COPIED });
    for (const url of listed) await optional(() => send(url));
  });
  assert.deepEqual(ids, [...others.map(() => null), "call", "call-2", "call-3"]);
});

test("propagating fetch treats each redirect as the plain fetch does", async (t) => {
  const received: unknown[] = [];
  const listener: RequestListener = async (request, response) => {
    const { method, url = "", headers } = request;
    const { host, authorization, cookie, "content-type": type } = headers;
    received.push([method, url, host, authorization, cookie, type, await text(request)]);
    const query = new URL(url, "http://unused").searchParams;
    const location = query.get("to") ?? url;
    response.writeHead(Number(query.get("status") ?? 200), { location }).end();
  };
  const [url, other] = [await serve(t, listener), await serve(t, listener)];
  const init = { method: "POST", body: "5", headers: { authorization: "key", cookie: "a=1" } };
  const moved = `${url}/?status=307&to=/`;
  const requests: ((send: typeof fetch) => Promise<Response>)[] = [
    (send) => send(`${url}/?status=302`),
    (send) => send(`${url}/?status=302&to=data:,5`),
    (send) => send(moved, { redirect: "error" }),
    (send) => send(new Request(moved, { redirect: "manual" })),
    (send) =>
      send(moved, { ...init, body: new Blob(["5"]).stream(), duplex: "half" } as RequestInit),
  ];
  for (const status of [201, 301, 302, 303, 307, 308]) {
    for (const target of ["/moved", other]) {
      const address = `${url}/?status=${status}&to=${target}`;
      requests.push((send) => send(address, { ...init, method: "PUT" }));
      requests.push((send) => send(new Request(address, init)));
    }
  }
  const observe = async (sent: Promise<Response>) => {
    const result = await sent.then(
      ({ status, url, redirected }) => [status, url, redirected],
      (error) => error.name,
    );
    return [result, received.splice(0)];
  };
  const compared = order(async () => {
    for (const request of requests) {
      assert.deepEqual(await observe(request(send)), await observe(request(fetch)));
    }
    throw new Error("all are equal");
  });
  await assert.rejects(compared, /all are equal/);
});

test("retry by the base fetch belongs to the same call", async (t) => {
  const service = await serveService(t);
  const url = await serve(t, (_, response) => response.writeHead(401).end());
  const retrying: typeof fetch = (input, init) =>
    fetch(input, init).then(() => fetch(service.join, init));
  await order(() => propagating(retrying, [url])(url));
  assert.deepEqual(service.received("trypact-call"), ["call"]);
});

test("call is optional only if all its requests are", async (t) => {
  const url = await serve(t, (request, response) =>
    response.writeHead(Number(request.url!.split("?")[1])).end(),
  );
  function orderWith(status: number, ...areOptional: boolean[]) {
    const pay = () => send(`${url}/pay?${status}`, { method: "post", callId: "pay" });
    return order(async () => {
      for (const isOptional of areOptional) await (isOptional ? optional(pay) : pay());
    });
  }
  await orderWith(429, true, true);
  await orderWith(503, true, true);
  await assert.rejects(orderWith(429, true, false, true), /POST \/pay \(429\)/);
  await assert.rejects(orderWith(503, true, false, true), /POST \/pay has the status 503/);
  await assert.rejects(orderWith(200, true), { code: "CALL_NOT_JOINED" });
});

test("new block does not inherit that calls are optional", async () => {
  const options = { requires: [], independent: true };
  const inner = () => client.run("inner", options, async () => beginCall("POST /"));
  await order(() => assert.rejects(optional(inner), { code: "TRY_UNSETTLED" }));
});

test("undeclared call prevents the commit even if a declaration follows", async (t) => {
  const service = await serveService(t);
  const ordered = client.run("order", {}, async (tx) => {
    await optional(() => send(service.join)).catch(() => {});
    tx.require();
  });
  await assert.rejects(ordered, { code: "TRY_UNSETTLED", message: /declare the participants/ });
  assert.deepEqual(service.received("trypact-call"), []);
});

test("retry prevents the commit until it has a status", async () => {
  for (const isBegunAgain of [true, false]) {
    const ordered = order(async () => {
      const call = beginCall("POST /", { id: "pay" });
      call.setStatus(404);
      if (isBegunAgain) beginCall("POST /", { id: "pay" });
      else call.writeHeaders({});
    });
    await assert.rejects(ordered, { code: "TRY_UNSETTLED" });
  }
});

test("calls and requirements are rejected after the end of their block", async () => {
  const { tx, call, beginInBlock } = await client.run("order", { requires: [] }, async (tx) => {
    const call = optional(() => beginCall("POST /"));
    call.setStatus(404);
    return { tx, call, beginInBlock: AsyncResource.bind(() => beginCall("POST /")) };
  });
  assert.throws(() => tx.require("bank"), /has ended/);
  assert.throws(beginInBlock, /has ended/);
  assert.throws(() => call.writeHeaders({}), /has ended/);
});

test("join rejects malformed headers before its block", async () => {
  for (const name of ["trypact-xid", "trypact-call", "trypact-secret", "trypact-run"]) {
    for (const value of ["..", ".", ["a", "a"], "a, b", "é"]) {
      const headers = { ...INCOMING, [name]: value };
      const joined = client.join({ headers }, () => assert.fail("the block has run"));
      await assert.rejects(joined, { code: "INVALID_ARGUMENT", message: new RegExp(name) });
    }
  }
});

test("join rejects a second block inside the same call", async () => {
  const request = { headers: INCOMING };
  const inner = () => client.join(request, () => assert.fail("the inner block has run"));
  await assert.rejects(client.join(request, inner), /already joined/);
});

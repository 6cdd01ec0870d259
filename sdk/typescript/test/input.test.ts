// Settings as people save or type them, and the errors of requests that have not left.

import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import http2 from "node:http2";
import type { AddressInfo } from "node:net";
import { tmpdir } from "node:os";
import { test } from "node:test";

import { AuthorityFile } from "../src/authority.js";
import { createCertificate } from "../src/certificate.js";
import { Client, Participant } from "../src/index.js";
import { shellArgument } from "../src/text.js";
import { type Db, openPool, serve, signed, variable } from "./bank.js";

const UNSENT = { name: "RequestRefused", code: "COORDINATOR_UNAVAILABLE" };

/** Returns a text as Windows' editors and PowerShell save it. */
function savedForms(text: string): Buffer[] {
  const marked = `\uFEFF${text}\n`.replaceAll("\n", "\r\n");
  const utf16 = () => Buffer.from(marked, "utf16le");
  return [Buffer.from(marked), utf16(), utf16().swap16()];
}

test("token and authority are read from files in any encoding", async (t) => {
  const folder = mkdtempSync(`${tmpdir()}/trypact-`);
  t.after(() => rmSync(folder, { recursive: true }));
  const file = `${folder}/file`;
  const url = await serve(t, ({ headers }, response) => {
    response.writeHead(401, { "content-type": "application/problem+json" });
    response.end(JSON.stringify({ code: headers.authorization }));
  });
  process.env.TRYPACT_TOKEN_FILE = `${file}\r`;
  const client = new Client({ url: ` ${url}/ ` });
  delete process.env.TRYPACT_TOKEN_FILE;
  const { cert } = createCertificate();

  for (const bytes of savedForms("abc")) {
    writeFileSync(file, bytes);
    await assert.rejects(client.get("xid"), { code: "Bearer abc" });
  }
  for (const bytes of savedForms(cert)) {
    writeFileSync(file, bytes);
    assert.equal(new AuthorityFile(file).read(), cert);
  }
  const authority = new AuthorityFile(file);
  authority.read();
  writeFileSync(file, createCertificate().cert + cert.slice(0, 100));
  assert.equal(authority.read(), cert, "a file that is half written does not count");
  assert.throws(() => new AuthorityFile(file).read(), /TRYPACT_CA must name a file/);
});

test("signing secret may have a byte order mark and a line break", async (t) => {
  const secret = `\uFEFF${variable("SECRET")}\r\n`;
  const shop = new Participant<Db>(openPool(t, "PostgreSQL"), { secret, log() {} });

  const response = await shop.fetch(new Request("http://shop/", signed("no call")));

  assert.equal(await response.text(), "the body is not a call");
});

test("invalid URL is rejected with its cause, and without its password", () => {
  const causes = {
    "localhost:7080": /the form http/,
    "http://": /the form http/,
    "http://a:1,http://b:1": /one address/,
    "http://ada:hunter2@host": /^(?!.*hunter2).*no user/,
    "http://host?a=b": /no query/,
  };
  for (const [url, cause] of Object.entries(causes))
    assert.throws(() => new Client({ url }), cause);
});

test("request that has reached no coordinator has no unknown outcome", async (t) => {
  const grpc = http2.createServer().listen(0, "127.0.0.1");
  await once(grpc, "listening");
  t.after(() => grpc.close());
  const cancel = (url: string, signal?: AbortSignal) =>
    new Client({ url }).cancel("xid", "", { signal });
  const withoutTls = (await serve(t, () => {})).replace("http:", "https:");

  const toGrpc = cancel(`http://127.0.0.1:${(grpc.address() as AddressInfo).port}`);

  await assert.rejects(toGrpc, { ...UNSENT, message: /gRPC port/ });
  await assert.rejects(cancel(withoutTls, AbortSignal.timeout(200)), UNSENT);
});

test("cancel that has taken effect is not reported as unsent", async (t) => {
  const url = await serve(t, ({ method, socket }, response) => {
    // The first frame of gRPC makes the client's search for a later attempt fail without retries.
    if (method === "GET") return socket.end(Buffer.alloc(9));
    response.writeHead(200, { "content-type": "application/json", connection: "close" });
    response.end(JSON.stringify({ decision: "cancel" }));
  });

  const cancelled = new Client({ url }).cancel("order-1");

  await assert.rejects(cancelled, { name: "OutcomeUnknown", xid: "order-1" });
});

test("token in place of its file is not quoted", async () => {
  process.env.TRYPACT_TOKEN_FILE = "hunter2";
  const client = new Client({ url: "http://127.0.0.1:0" });
  delete process.env.TRYPACT_TOKEN_FILE;

  await assert.rejects(client.get("xid"), /must name a readable file: ENOENT$/);
});

test("suggested command quotes its xid", () => {
  const quoted = ["order-1", "-a", "$(id)'"].map(shellArgument);

  assert.deepEqual(quoted, ["order-1", "-- -a", `'$(id)'"'"''`]);
});

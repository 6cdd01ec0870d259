// A service in Node's cluster mode, for instance.test.ts. Its primary replaces no worker.

import cluster from "node:cluster";
import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { setTimeout as sleep } from "node:timers/promises";

import pg from "pg";

import { Participant } from "../src/index.js";

if (cluster.isPrimary) {
  // One after another, so that the test stops the oldest worker first, as a rolling restart does.
  for (let count = 0; count < 3; count++) {
    const worker = cluster.fork();
    worker.on("exit", (code) => console.log(`ended ${worker.process.pid} ${code}`));
    await once(worker, "message");
    console.log(`registered ${worker.process.pid}`);
  }
} else {
  const pool = new pg.Pool({ connectionString: process.env.POSTGRES_URL });
  const shop = new Participant(pool);
  shop.saga("cluster.work", { try: async () => process.pid, cancel: async () => {} });
  // All workers get the same port.
  const server = createServer(shop.listener).listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address() as AddressInfo;
  const instance = shop.register(server, `http://127.0.0.1:${port}/trypact`);
  process.once("SIGTERM", async () => {
    await instance.stop();
    server.close(() => pool.end().then(() => cluster.worker!.disconnect()));
  });
  while (!instance.isRegistered) await sleep(20);
  process.send!("registered");
}

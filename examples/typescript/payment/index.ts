// The service `shop` takes orders that are paid later, on the page of a payment provider.
// docs/how-to/payment-providers.md explains the program, and shows how to run it.

import { once } from "node:events";
import { Pay, RefundAgain } from "./actions.js";
import { closeOrRefund, pay, refundAgain } from "./provider.js";
import { app } from "./routes.js";
import { pool, shop } from "./shop.js";

// The limit is 80% of the provider's 100 requests a second. A Cancel sends up to three.
const rateLimit = { name: "provider", perSecond: 80, requests: 3 };
shop.external().saga(Pay, { try: pay, cancel: closeOrRefund, rateLimit });
shop.external().message(RefundAgain, { deliver: refundAgain, rateLimit });

const stop = await shop.start();
const port = Number(process.env.PORT ?? 8000);
const server = app.listen(port, "127.0.0.1");
await once(server, "listening");
console.log(`shop is listening on 127.0.0.1:${port}`);

await once(process, "SIGTERM");
await once(server.close(), "close");
await stop();
await pool.end();

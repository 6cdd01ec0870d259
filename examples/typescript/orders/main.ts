// The service `order` turns a cart into a paid order, with TypeORM on PostgreSQL or MySQL.
// Its tables and the two other services are in examples/checkout.

import { app, participant } from "./app.js";
import { checks, source } from "./database.js";

const port = Number(process.env.PORT ?? 8081);
const server = app.listen(port, "127.0.0.1", (error) => {
  if (error) throw error;
  console.log(`order is listening on 127.0.0.1:${port}`);
});
const instance = participant.register(server, `http://127.0.0.1:${port}/trypact`);
process.once("SIGTERM", async () => {
  await instance.stop();
  server.close(() => Promise.all([source.destroy(), checks.destroy()]));
});

// The initiator of the README, which is only compiled.

import { Client, TrypactError } from "../src/index.js";

const branches = [
  { action: "seats.book", payload: { show: "hamlet", count: 2 } },
  { action: "wallet.debit", payload: { account: "ada", cents: 9000 } },
];
try {
  await new Client().execute("booking", branches, { xid: "booking-17" });
  console.log("confirmed");
} catch (error) {
  if (error instanceof TrypactError && error.transaction) console.log("cancelled:", error.reason);
  else throw error; // rejected, or the outcome is unknown: keep the xid
}

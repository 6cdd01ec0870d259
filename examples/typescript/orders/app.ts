import express from "express";
import { Participant } from "trypact";
import { checkout } from "./checkout.js";
import { source } from "./database.js";
import { parseSale, saveOrder } from "./orders.js";

export const participant = new Participant({
  run: (work) => source.transaction(work),
  query: (manager, ...statement) => manager.sql(...statement),
});
participant.localPivot("order.save", {
  parse: parseSale,
  try: (tx, call) => saveOrder(tx, call.xid, call.payload),
});

export const app = express();
app.post("/trypact", participant.listener);
app.post("/orders", express.json({ limit: "32kb" }), checkout);

// The stock and the order's row.

import pg from "pg";
import { Participant, publish, Refuse } from "trypact";
import { Hold, OrderPaid, type Page, Place } from "./actions.js";

export const pool = new pg.Pool({ connectionString: process.env.DATABASE_URL });
export const shop = new Participant(pool);

shop.tcc(Hold, {
  async try(db, { payload }) {
    const sql = "UPDATE stock SET free = free - 1, held = held + 1 WHERE item = $1 AND free > 0";
    const { rowCount } = await db.query(sql, [payload.item]);
    if (rowCount === 0) throw new Refuse("sold_out");
  },
  async confirm(db, { payload }) {
    await db.query("UPDATE stock SET held = held - 1 WHERE item = $1", [payload.item]);
  },
  async cancel(db, { payload }) {
    const sql = "UPDATE stock SET free = free + 1, held = held - 1 WHERE item = $1";
    await db.query(sql, [payload.item]);
  },
});

shop.tcc(Place, {
  async try(db, { xid, payload }) {
    const sql = "INSERT INTO orders (xid, item, state) VALUES ($1, $2, 'unpaid')";
    await db.query(sql, [xid, payload.item]);
  },
  async confirm(db, call) {
    const { xid, payload } = call;
    await publish(db, OrderPaid, xid, { xid, item: payload.item });
    const sql = "UPDATE orders SET state = 'paid', payment = $1 WHERE xid = $2";
    await db.query(sql, [call.resultOf<Page>("pay").id, xid]);
  },
  async cancel(db, { xid, cause }) {
    const sql = "UPDATE orders SET state = 'cancelled', cause = $1 WHERE xid = $2";
    await db.query(sql, [cause, xid]);
  },
});

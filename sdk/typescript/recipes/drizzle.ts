import { eq, inArray, sql } from "drizzle-orm";
import * as mysql from "drizzle-orm/mysql-core";
import { drizzle as onMySql } from "drizzle-orm/mysql2";
import { drizzle as onPostgres } from "drizzle-orm/node-postgres";
import * as pg from "drizzle-orm/pg-core";
import { Participant } from "trypact";

import { isPostgres, mysqlPool, postgresPool, serve, url } from "./stock.js";

// The two databases have different types, and the compiler checks the recipe for both.
if (isPostgres) {
  const stock = pg.pgTable("stock", { sku: pg.text(), free: pg.integer(), held: pg.integer() });
  const db = onPostgres(postgresPool(), { schema: { stock } });
  const shop = new Participant({
    run: (work) => db.transaction(work),
    query: (tx, ...statement) => tx.execute(sql(...statement)),
  });
  serve("drizzle", shop, {
    raw: (tx, text) => tx.execute(text),
    nest: (tx, work) => tx.transaction(work),
    async derive(tx, { sku, free, held }) {
      const values = { free: sql`free + ${free}`, held: sql`held + ${held}` };
      const row = await tx.query.stock.findFirst({ where: eq(stock.sku, sku) });
      const found = tx.$with("found").as(tx.select().from(stock).where(eq(stock.sku, row!.sku!)));
      const skus = tx.select({ sku: found.sku }).from(found);
      const builder = tx.with(found).update(stock).set(values).where(inArray(stock.sku, skus));
      const prepared = builder.prepare("");
      return [() => builder, () => builder.execute(), () => prepared.execute()];
    },
  });
  serve("drizzle_global", shop, { raw: (_, text) => db.execute(text) });
} else {
  const stock = mysql.mysqlTable("stock", {
    sku: mysql.text(),
    free: mysql.int(),
    held: mysql.int(),
  });
  const db = onMySql(mysqlPool());
  const shop = new Participant({
    run: (work) => db.transaction(work),
    query: (tx, ...statement) => tx.execute(sql(...statement)),
  });
  serve("drizzle", shop, {
    raw: (tx, text) => tx.execute(text),
    nest: (tx, work) => tx.transaction(work),
    async derive(tx, { sku, free, held }) {
      const values = { free: sql`free + ${free}`, held: sql`held + ${held}` };
      const builder = tx.update(stock).set(values).where(eq(stock.sku, sku));
      const prepared = builder.prepare();
      return [() => builder, () => builder.execute(), () => prepared.execute()];
    },
  });
  const application = onMySql(url);
  serve("drizzle_global", shop, { raw: (_, text) => application.execute(text) });

  // Two mistakes.
  const withAutocommit = new Participant({
    run: (work) => application.transaction(work),
    query: (tx, ...statement) => tx.execute(sql(...statement)),
  });
  serve("autocommit", withAutocommit, { raw: (tx, text) => tx.execute(text) });
  const withoutBegin = new Participant({
    run: (work) => work(db),
    query: (tx, ...statement) => tx.execute(sql(...statement)),
  });
  serve("no_begin", withoutBegin, { raw: (tx, text) => tx.execute(text) });
}

import { sql } from "drizzle-orm";
import { drizzle as onMySql } from "drizzle-orm/mysql2";
import { drizzle as onPostgres } from "drizzle-orm/node-postgres";
import { Participant } from "trypact";

import { isPostgres, postgresPool, serve, url } from "./stock.js";

// The two databases have different types, and the compiler checks the recipe for both.
if (isPostgres) {
  const db = onPostgres(postgresPool());
  const shop = new Participant({
    run: (work) => db.transaction(work),
    query: (tx, ...statement) => tx.execute(sql(...statement)),
  });
  serve("drizzle", shop, {
    raw: (tx, text) => tx.execute(text),
    nest: (tx, work) => tx.transaction(work),
  });
  serve("drizzle_global", shop, { raw: (_, text) => db.execute(text) });
} else {
  const db = onMySql(url);
  const shop = new Participant({
    run: (work) => db.transaction(work),
    query: (tx, ...statement) => tx.execute(sql(...statement)),
  });
  serve("drizzle", shop, {
    raw: (tx, text) => tx.execute(text),
    nest: (tx, work) => tx.transaction(work),
  });
  serve("drizzle_global", shop, { raw: (_, text) => db.execute(text) });
}

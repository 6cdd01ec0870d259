import { setTimeout } from "node:timers/promises";
import { DataSource } from "typeorm";
import { entities } from "./orders.js";

const url = process.env.DATABASE_URL;
const type = url?.startsWith("postgres") ? "postgres" : "mysql";

/** Only the handlers use this pool, so that other requests cannot take their connections. */
export const source = await new DataSource({ type, url, entities }).initialize();
export const checks = await new DataSource({ type, url, poolSize: 1 }).initialize();

/** Throws if the database is down, locked or read-only. It changes no row. */
export async function checkWritable(): Promise<void> {
  const isLate = await Promise.race([updateNoRow(), setTimeout(5000, true, { ref: false })]);
  if (isLate) throw new Error("the database has not accepted a write within 5 s");
}

async function updateNoRow(): Promise<void> {
  const runner = checks.createQueryRunner();
  const connection = await runner.connect();
  try {
    await runner.query("UPDATE orders SET note = note WHERE 1 = 0");
  } catch (error) {
    // The connection may lead to a former primary.
    await (type === "postgres" ? connection.end() : connection.destroy());
    throw error;
  } finally {
    await runner.release();
  }
}

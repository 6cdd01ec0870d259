import { setTimeout } from "node:timers/promises";
import { DataSource } from "typeorm";
import { entities } from "./orders.js";

const url = process.env.DATABASE_URL;
const type = url?.startsWith("postgres") ? "postgres" : "mysql";

/** Only the handlers use this pool, so that other requests cannot take their connections. */
export const source = await new DataSource({ type, url, entities }).initialize();
const connectLimits = { connectTimeoutMS: 5000, connectTimeout: 5000 }; // for pg, and for mysql2
export const checks = await new DataSource({ type, url, ...connectLimits }).initialize();

let checkInFlight: Promise<void> | undefined;

/**
 * Throws if the database is down, locked or read-only. It changes no row. Concurrent requests share
 * the check in flight, so that they do not queue for a connection.
 */
export async function checkWritable(): Promise<void> {
  if (!checkInFlight) {
    const timeout = setTimeout(5000, undefined, { ref: false }).then(() => {
      throw new Error("the database has not accepted a write within 5 s");
    });
    checkInFlight = Promise.race([updateNoRow(timeout), timeout]).finally(() => {
      checkInFlight = undefined;
    });
  }
  await checkInFlight;
}

async function updateNoRow(timeout: Promise<never>): Promise<void> {
  const runner = checks.createQueryRunner();
  const connection = await runner.connect();
  try {
    await Promise.race([runner.query("UPDATE orders SET note = note WHERE 1 = 0"), timeout]);
  } catch (error) {
    // The connection may be silently lost, or lead to a former primary.
    await (type === "postgres" ? connection.end() : connection.destroy());
    throw error;
  } finally {
    await runner.release();
  }
}

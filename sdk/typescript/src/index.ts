export * from "./client.js";
export type { MySqlPool, PostgresPool } from "./fence.js";
export { ExactDecimal } from "./json.js";
export * from "./participant.js";

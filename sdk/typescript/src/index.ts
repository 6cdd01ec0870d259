export * from "./client.js";
export type { Database } from "./databases.js";
export * from "./errors.js";
export type { Done, Occasion, Transactions, Work } from "./fence.js";
export type { ActiveTransaction, Interactive, OutgoingCall } from "./interactive.js";
export { propagating } from "./interactive.js";
export { ExactDecimal } from "./json.js";
export * from "./participant.js";
export type { MySqlPool, PostgresPool } from "./pools.js";

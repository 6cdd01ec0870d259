// Guards the QueryRunner of a TypeORM transaction, through which all its repositories, query
// builders and subscribers send their statements.

import { AsyncLocalStorage } from "node:async_hooks";

import { hasMethod, type Loan } from "./loan.js";
import { RESTORE_AUTOCOMMIT, SUSPEND_AUTOCOMMIT } from "./pools.js";

interface QueryRunner {
  readonly isTransactionActive: boolean;
  query(sql: string, ...options: unknown[]): Promise<unknown>;
  release(): Promise<void>;
}

/** Distinguishes the statements of the fence and of TypeORM's commit from those of business code. */
const sender = new AsyncLocalStorage<object>();

/** Runs a function in an asynchronous context that differs from all others. */
export function asNewSender<T>(work: () => T): T {
  return sender.run({}, work);
}

/** Returns the runner if the transaction is an EntityManager or a QueryRunner. */
export function queryRunnerOf(transaction: unknown): QueryRunner | undefined {
  const runner = (transaction as { queryRunner?: unknown }).queryRunner ?? transaction;
  const isRunner = hasMethod(runner, "release") && "isTransactionActive" in (runner as object);
  return isRunner ? (runner as QueryRunner) : undefined;
}

/**
 * Passes the statements of all senders but the current one through the loan. On MySQL, also turns
 * autocommit off until the runner is released, which is after the commit and its subscribers.
 */
export async function guardRunner(runner: QueryRunner, loan: Loan, isMySql: boolean) {
  if (isMySql) await runner.query(SUSPEND_AUTOCOMMIT);
  const query = runner.query.bind(runner);
  const release = runner.release.bind(runner);
  const owner = sender.getStore();
  runner.query = (sql, ...options) => {
    if (sender.getStore() === owner) return query(sql, ...options);
    const sent = loan.send(() => query(sql, ...options));
    // TypeORM rolls the whole transaction back if a nested one cannot begin.
    if (sql === "ROLLBACK") loan.end();
    return sent;
  };
  runner.release = async () => {
    // The handler may still be running, if `run` has a timeout.
    loan.end();
    try {
      // After an unfinished nested transaction, TypeORM has only ended a savepoint.
      if (runner.isTransactionActive) await query("ROLLBACK");
      if (isMySql) await query(RESTORE_AUTOCOMMIT);
    } catch {
      // The connection is lost, so the pool discards it.
    }
    return release();
  };
}

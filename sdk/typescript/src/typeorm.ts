// Guards the QueryRunner of a TypeORM transaction, through which all its repositories, query
// builders and subscribers send their statements.

import { AsyncLocalStorage } from "node:async_hooks";

import { RESTORE_AUTOCOMMIT, SUSPEND_AUTOCOMMIT } from "./autocommit.js";
import { hasMethod } from "./guards.js";
import type { Loan } from "./loan.js";
import { JoinedSource, type QueryRunner, setSource } from "./typeorm-source.js";

const EARLY_COMMIT =
  "trypact: a handler must not commit the fence's transaction; call startTransaction before " +
  "commitTransaction";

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
 * Runs business code, whose statements on the runner and on its data source pass through the loan.
 * The current sender owns the runner, and keeps its direct access. On MySQL, autocommit is off
 * until the owner releases the runner, which is after the commit and its subscribers.
 */
export async function lendRunner<T>(
  runner: QueryRunner,
  loan: Loan,
  isMySql: boolean,
  business: () => Promise<T>,
): Promise<T> {
  if (isMySql) await runner.query(SUSPEND_AUTOCOMMIT);
  const query = runner.query.bind(runner);
  const connect = runner.connect.bind(runner);
  const release = runner.release.bind(runner);
  const [owner, borrower] = [sender.getStore(), {}];
  const isOwner = () => sender.getStore() === owner;

  const source = runner.dataSource ?? runner.connection;
  const joined = new JoinedSource(source, runner, loan).view;
  // A subscriber that runs after the commit needs the real data source.
  for (const holder of [runner, runner.manager]) {
    setSource(holder, () => (isOwner() ? source : joined));
  }
  runner.connect = () => (isOwner() ? connect() : loan.send(connect));
  runner.query = async (sql, ...options) => {
    if (isOwner()) return query(sql, ...options);
    if (sql === "COMMIT") throw loan.preventCommit(EARLY_COMMIT);
    const sent = loan.send(() => query(sql, ...options));
    // TypeORM rolls the whole transaction back if a nested one cannot begin.
    if (sql === "ROLLBACK") loan.end();
    return sent;
  };
  runner.release = async () => {
    if (sender.getStore() === borrower) return;
    // The handler may still be running, if `run` has a timeout.
    loan.end();
    // `query` calls `connect`, which now accepts only the owner.
    await sender.run(owner!, async () => {
      try {
        // After an unfinished nested transaction, TypeORM has only ended a savepoint.
        if (runner.isTransactionActive) await query("ROLLBACK");
        if (isMySql) await query(RESTORE_AUTOCOMMIT);
      } catch {
        // The connection is lost, so the pool discards it.
      }
    });
    return release();
  };
  return sender.run(borrower, business);
}

// Guards the QueryRunner of a TypeORM transaction, through which all its repositories, query
// builders and subscribers send their statements.

import { AsyncLocalStorage } from "node:async_hooks";

import { RESTORE_AUTOCOMMIT, SUSPEND_AUTOCOMMIT } from "./autocommit.js";
import { hasMethod, rejectTransactionControl, runNested } from "./guards.js";
import type { Loan } from "./loan.js";
import { mayWrite } from "./nesting.js";
import { JoinedRunners, type Query, type QueryRunner, setSource } from "./typeorm-source.js";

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
  const [owner, borrower, subscriber] = [sender.getStore(), {}, {}];
  const isOwner = () => sender.getStore() === owner;

  const send: Query = async (sql, ...options) => {
    if (sender.getStore() === subscriber) return sender.run(owner!, query, sql, ...options);
    // TypeORM rolls the whole transaction back if a nested one cannot begin.
    const isRollback = sql === "ROLLBACK";
    if (!isRollback) rejectTransactionControl(sql, loan);
    const sent = loan.send(() => query(sql, ...options), mayWrite(sql));
    if (isRollback) loan.end();
    return sent;
  };
  const source = runner.dataSource ?? runner.connection;
  const joined = new JoinedRunners(source, runner, send, loan);
  const view = joined.viewOf([runner]);
  // The subscribers of the commit get the real data source. The owner's context alone does not
  // prove that, because the callbacks of a new connection inherit it.
  for (const holder of [runner, runner.manager]) {
    setSource(holder, () => (loan.hasEnded && isOwner() ? source : view));
  }
  const transaction = runner.manager.transaction.bind(runner.manager);
  runner.manager.transaction = async (...values) =>
    isOwner() ? transaction(...values) : runNested(() => transaction(...values), values, loan);
  deferOutcomes(runner, joined, isOwner, (notify) => sender.run(subscriber, notify));
  runner.connect = () => (isOwner() ? connect() : loan.send(connect));
  runner.query = (sql, ...options) =>
    isOwner() ? query(sql, ...options) : joined.query([runner], sql, ...options);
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

/**
 * Makes `afterTransactionCommit` wait for the fence's commit. TypeORM would also call it for each
 * savepoint, whose writes the fence can still roll back.
 */
function deferOutcomes(
  runner: QueryRunner,
  joined: JoinedRunners,
  isOwner: () => boolean,
  asSubscriber: (notify: () => Promise<void>) => Promise<void>,
): void {
  const broadcast = runner.broadcaster.broadcast.bind(runner.broadcaster);
  // For each open savepoint of this runner, the number of runners that had committed before it.
  const starts: number[] = [];
  runner.broadcaster.broadcast = async (event, ...values) => {
    const isCommit = event === "AfterTransactionCommit";
    if (event === "AfterTransactionStart") starts.push(joined.committedCount);
    if (!isCommit && event !== "AfterTransactionRollback") return broadcast(event, ...values);
    if (isOwner()) {
      await broadcast(event);
      return asSubscriber(() => joined.broadcastOutcome(event));
    }
    const committedBefore = starts.pop();
    if (isCommit) return;
    await broadcast(event);
    await joined.broadcastOutcome(event, committedBefore);
  };
}

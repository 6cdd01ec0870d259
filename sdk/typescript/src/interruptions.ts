// Finds the deadlocks and lock timeouts that a handler has caught. Its answer does not count then,
// because it may refuse although the stock is there.
//
// Some traces are ambiguous: a violated constraint also aborts an ORM's transaction, and MariaDB
// reports NOWAIT as a lock timeout. After such a trace the handler runs again. A run that is
// shorter than the limit for a lock has had no lock timeout, so the retry of a slower run gets
// an extended limit.

import type { LockWait } from "./call.js";
import { isConflict, isLockTimeout, isNowait, type Session } from "./fence.js";
import { isObject } from "./realms.js";

/** A violated constraint recurs in each run, whereas a deadlock rarely does. */
export const DOUBTFUL_RUNS_MAX = 3;
// MySQL waits for whole seconds.
const MYSQL_WAIT_MIN_MS = 1000;
// The short limit of trypact_enter for lock waits.
const POSTGRES_SHORT_WAIT_MS = 100;
// These queries select the limit for a lock in milliseconds, or 0 if there is none.
const POSTGRES_LIMIT = "SELECT setting FROM pg_settings WHERE name = 'lock_timeout'";
const MARIADB_LIMIT =
  "SELECT CAST(1000 * LEAST(@@innodb_lock_wait_timeout, @@lock_wait_timeout) AS CHAR)";
// Saves the session's limit as trypact_enter does.
const MYSQL_SAVE_LIMIT =
  "SET @trypact_lock_wait = COALESCE(@trypact_lock_wait, @@innodb_lock_wait_timeout)";

/** The handler has answered after an error that may have been a deadlock or a lock timeout. */
export class DoubtfulAnswer extends Error {
  override message = "trypact: the handler may have ignored a deadlock or a lock timeout";

  /** @param waitMs how long it can have waited for a lock, unless a timeout is ruled out */
  constructor(readonly waitMs?: number) {
    super();
  }
}

/** Has the code of a lock timeout, so that the call is answered as one. */
class IgnoredTimeout extends Error {
  override message = "trypact: the handler has ignored a failed request for a lock";
  readonly code = "55P03";
}

/** One run of a handler or of a completer's effect. */
export class Interruptions<C> {
  readonly #session: Session<C>;
  // A lock timeout that has bypassed `note` has begun to wait after this instant.
  #unseenSince = performance.now();
  #caught: unknown;
  // The longest failed request for a lock whose error does not show whether it had NOWAIT.
  #failedWaitMs = 0;

  constructor(session: Session<C>) {
    this.#session = session;
  }

  /** Receives the error of a method of the transaction, and how long the method has taken. */
  readonly note = (error: unknown, elapsedMs: number): void => {
    if (isConflict(error)) this.#caught ??= error;
    if (!isLockTimeout(error)) return;
    const hadNowait = isNowait(error);
    if (hadNowait === false) this.#caught ??= error;
    if (hadNowait === undefined) this.#failedWaitMs = Math.max(this.#failedWaitMs, elapsedMs);
    this.#unseenSince = performance.now();
  };

  /**
   * Throws the error that the business code has caught. Call it when that code has ended.
   *
   * @param canRunAgain whether an ambiguous error throws DoubtfulAnswer
   */
  async check(canRunAgain = false): Promise<void> {
    if (this.#caught) throw this.#caught;
    const waitMs = Math.max(this.#failedWaitMs, await this.#lastFailedWaitMs());
    if (waitMs === 0) return;
    const { isMySql, value } = this.#session;
    // MySQL has a separate code for NOWAIT.
    if (isMySql && !(await value("SELECT version()"))?.includes("MariaDB")) {
      throw new IgnoredTimeout();
    }
    // An aborted transaction has no limit to read, and cannot commit.
    const limitMs = Number(await value(isMySql ? MARIADB_LIMIT : POSTGRES_LIMIT).catch(() => 0));
    if (!mayHaveReached(limitMs, waitMs)) return;
    throw canRunAgain ? new DoubtfulAnswer(waitMs) : new IgnoredTimeout();
  }

  /**
   * Throws DoubtfulAnswer unless a refusal counts. The statements of an ORM can bypass `note`,
   * and PostgreSQL does not report which error has aborted a transaction.
   */
  async checkRefusalOfOrm(limitMs: number, isLastRun: boolean): Promise<void> {
    const waitMs = Math.max(this.#failedWaitMs, performance.now() - this.#unseenSince);
    if (this.#session.isMySql || (await this.#session.value("SELECT 1").catch(() => null))) return;
    if (mayHaveReached(limitMs, waitMs)) throw new DoubtfulAnswer(waitMs);
    if (!isLastRun) throw new DoubtfulAnswer();
  }

  /**
   * Replaces `check` in a batch. Only the duration shows a lock timeout that has bypassed `note`,
   * because the statements for later calls remove all other traces. On PostgreSQL, the transaction
   * survives such a timeout through a savepoint of the handler.
   */
  async checkBatch(hasRefusalOfOrm: boolean): Promise<void> {
    const elapsedMs = performance.now() - this.#unseenSince;
    const onPostgres = hasRefusalOfOrm ? POSTGRES_SHORT_WAIT_MS : 0;
    if (mayHaveReached(this.#session.isMySql ? MYSQL_WAIT_MIN_MS : onPostgres, elapsedMs)) {
      throw new DoubtfulAnswer(elapsedMs);
    }
    await this.check();
  }

  /**
   * Returns how long the last statement can have waited in vain for a lock, or 0. On MySQL, a lock
   * timeout undoes only its statement, so the transaction does not show it.
   */
  async #lastFailedWaitMs(): Promise<number> {
    const { isMySql, send, value } = this.#session;
    const elapsedMs = performance.now() - this.#unseenSince;
    if (!isMySql || !mayHaveReached(MYSQL_WAIT_MIN_MS, elapsedMs)) return 0;
    try {
      await send("GET DIAGNOSTICS CONDITION 1 @trypact_error = MYSQL_ERRNO");
      const number = await value("SELECT CAST(@trypact_error AS CHAR)");
      await send("SET @trypact_error = NULL");
      return number === "1205" ? elapsedMs : 0;
    } catch {
      // The next statement of the fence reports a lost connection.
      return 0;
    }
  }
}

/** One run of a handler, in its own local transaction. */
export interface HandlerRun {
  number: number;
  wait: LockWait;
  /** Replaces the limit of trypact_enter for each lock, and lasts as long as that limit. */
  extendedLimitMs?: number;
}

/**
 * Sets a run's extended limit, if it has one. Returns its limit on PostgreSQL in milliseconds, which
 * an aborted transaction cannot report. For a first run, that is an upper bound, to save a query.
 */
export async function prepareRun<C>(
  { isMySql, send, value }: Session<C>,
  { number, wait, extendedLimitMs }: HandlerRun,
  callTimeoutMs = 0,
): Promise<number> {
  if (extendedLimitMs) {
    await send(
      isMySql
        ? `${MYSQL_SAVE_LIMIT}, innodb_lock_wait_timeout = ${Math.round(extendedLimitMs / 1000)}`
        : `SET LOCAL lock_timeout = ${Math.ceil(extendedLimitMs)}`,
    );
    return extendedLimitMs;
  }
  // The session's own limit can be stricter than that of trypact_enter.
  if (number > 1 && !isMySql) return Number(await value(POSTGRES_LIMIT));
  return wait === "short"
    ? POSTGRES_SHORT_WAIT_MS
    : Math.min(Math.max(callTimeoutMs * 0.45, 1000), 4000);
}

/**
 * Returns a counter of a MySQL session, which grows when a failed statement is undone. A compatible
 * server may lack it.
 */
export async function countRollbacks<C>({ send }: Session<C>): Promise<string> {
  return `${firstRow(await send("SHOW SESSION STATUS LIKE 'Handler_rollback'"))}`;
}

/** Returns the values in the first row of a result, which drivers nest in different ways. */
function firstRow(result: any): unknown[] {
  const values = Object.values(result.rows ?? result);
  const isNested = isObject(values[0]) && !(values[0] instanceof Uint8Array);
  return isNested ? firstRow(values[0]) : values;
}

/** Leaves a margin of a tenth for the server's clock. */
function mayHaveReached(limitMs: number, elapsedMs: number): boolean {
  return limitMs > 0 && elapsedMs >= limitMs * 0.9;
}

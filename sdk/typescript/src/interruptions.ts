// Finds the deadlocks and lock timeouts that a handler has caught. Its answer does not count then,
// because it may refuse although the stock is there.
//
// Some traces are ambiguous: a violated constraint also aborts an ORM's transaction, and MariaDB
// reports NOWAIT as a lock timeout. After such a trace the handler runs again. Its last run waits
// for locks without a limit, so that no lock timeout can have caused the answer.

import { isConflict, isLockTimeout, isNowait, type Session } from "./fence.js";

/** A violated constraint recurs in each run, whereas a deadlock rarely does. */
export const DOUBTFUL_RUNS_MAX = 3;
// MySQL waits for whole seconds.
const MYSQL_WAIT_MIN_MS = 1000;
// These queries select the limit for a lock in milliseconds, or 0 if there is none.
const POSTGRES_LIMIT = "SELECT setting FROM pg_settings WHERE name = 'lock_timeout'";
const MARIADB_LIMIT =
  "SELECT CAST(1000 * LEAST(@@innodb_lock_wait_timeout, @@lock_wait_timeout) AS CHAR)";
// Saves the session's limit as trypact_enter does, and sets the maximum of MariaDB.
const MYSQL_WITHOUT_LIMIT =
  "SET @trypact_lock_wait = COALESCE(@trypact_lock_wait, @@innodb_lock_wait_timeout), " +
  "innodb_lock_wait_timeout = 100000000";

/** The handler has answered after an error that may have been a deadlock or a lock timeout. */
export class DoubtfulAnswer extends Error {}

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
    throw canRunAgain ? new DoubtfulAnswer() : new IgnoredTimeout();
  }

  /**
   * Throws DoubtfulAnswer if the transaction is aborted. The statements of an ORM can bypass `note`,
   * and PostgreSQL does not report which error has aborted a transaction.
   */
  async checkRefusalOfOrm(): Promise<void> {
    if (this.#session.isMySql || (await this.#session.value("SELECT 1").catch(() => null))) return;
    throw new DoubtfulAnswer();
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

/** Lasts as long as the limit of trypact_enter, which it replaces. */
export async function removeLockTimeout<C>({ isMySql, send }: Session<C>): Promise<void> {
  await send(isMySql ? MYSQL_WITHOUT_LIMIT : "SET LOCAL lock_timeout = 0");
}

/** Half of the limit leaves a margin for the server's clock. */
function mayHaveReached(limitMs: number, elapsedMs: number): boolean {
  return limitMs > 0 && elapsedMs >= limitMs / 2;
}

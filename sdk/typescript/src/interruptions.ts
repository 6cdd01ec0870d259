// Finds the deadlocks and lock timeouts that a handler has caught. Its answer does not count then,
// because it may refuse although the stock is there.

import { isConflict, isLockTimeout, type Session } from "./fence.js";

/**
 * A refusal from an aborted transaction counts only in this run. A violated constraint recurs in
 * each run, whereas a deadlock rarely does.
 */
export const DOUBTFUL_RUNS_MAX = 3;
// The shortest limits of trypact_enter. A lock that fails sooner was requested with NOWAIT.
const POSTGRES_WAIT_MIN_MS = 100;
const MYSQL_WAIT_MIN_MS = 1000;

/** The handler has refused after an error that the library has not seen. */
export class DoubtfulRefusal extends Error {}

/** Has the code of a lock timeout, so that the call is answered as one. */
class IgnoredTimeout extends Error {
  override message = "trypact: the handler appears to have ignored a lock timeout";
  readonly code = "55P03";
}

/** One run of a handler or of a completer's effect. */
export class Interruptions<C> {
  readonly #session: Session<C>;
  // A lock timeout that has bypassed `note` has begun to wait after this instant.
  #unseenSince = performance.now();
  #caught: unknown;

  constructor(session: Session<C>) {
    this.#session = session;
  }

  /** Receives the error of a method of the transaction, and how long the method has taken. */
  readonly note = (error: unknown, elapsedMs: number): void => {
    const hasWaited = isLockTimeout(error) && elapsedMs >= POSTGRES_WAIT_MIN_MS;
    if (hasWaited || isConflict(error)) this.#caught ??= error;
    // The traces of this error must not be judged again, because it may be that of NOWAIT.
    if (isLockTimeout(error)) this.#unseenSince = performance.now();
  };

  /** Throws the error that the business code has caught. Call it when that code has ended. */
  async check(): Promise<void> {
    if (this.#caught) throw this.#caught;
    if (await this.#lastStatementHasTimedOut()) throw new IgnoredTimeout();
  }

  /**
   * Throws unless a refusal counts. The statements of an ORM can bypass `note`, and PostgreSQL does
   * not report which error has aborted a transaction.
   */
  async checkRefusalOfOrm(lockWaitMs: number, isLastRun: boolean): Promise<void> {
    const elapsedMs = performance.now() - this.#unseenSince;
    if (this.#session.isMySql || (await this.#session.value("SELECT 1").catch(() => null))) return;
    if (elapsedMs >= lockWaitMs) throw new IgnoredTimeout();
    if (!isLastRun) throw new DoubtfulRefusal();
  }

  /** On MySQL, a lock timeout undoes only its statement, so the transaction does not show it. */
  async #lastStatementHasTimedOut(): Promise<boolean> {
    const { isMySql, send, value } = this.#session;
    if (!isMySql || performance.now() - this.#unseenSince < MYSQL_WAIT_MIN_MS) return false;
    try {
      await send("GET DIAGNOSTICS CONDITION 1 @trypact_error = MYSQL_ERRNO");
      const number = await value("SELECT CAST(@trypact_error AS CHAR)");
      await send("SET @trypact_error = NULL");
      return number === "1205";
    } catch {
      // The next statement of the fence reports a lost connection.
      return false;
    }
  }
}

/** Returns the limit that trypact_enter sets for each lock on PostgreSQL. */
export function postgresLockWaitMs(wait: string, callTimeoutMs = 0): number {
  if (wait === "short") return POSTGRES_WAIT_MIN_MS;
  return Math.min(Math.max(callTimeoutMs * 0.45, 1000), 4000);
}

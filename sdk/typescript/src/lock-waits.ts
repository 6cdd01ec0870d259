// Keeps the calls for a locked row from taking all connections of a database. A waiter is a call
// that has had a lock timeout, or resembles such calls. See
// docs/decisions/0046-short-waits-while-a-row-is-locked.md.

import type { Call } from "./participant.js";

// Waits are short for this long after a long wait has failed.
const SHORT_WAITS_MS = 15_000;
// Meanwhile one waiter gets a long wait at this interval, to find out whether the lock remains.
const PROBE_INTERVAL_MS = 5000;
const RUNNING_MAX = 2;
const WAITERS_MAX = 50_000;
// After so many timeouts, a call with the same fields is a waiter from its first attempt.
const PATTERN_TIMEOUTS = 10;
const PATTERN_CHARS_MAX = 4096;

/** The answer to a waiter. */
export class Locked extends Error {
  override message = "the call needs a lock that another local transaction holds";

  /** With the coordinator's own back-off, a lock of 10 s would make a Confirm stuck. */
  delaySeconds(attempt = 1): number {
    return Math.round(Math.min(2 ** (attempt - 1), 10) * (0.5 + Math.random()));
  }
}

export class LockWaits {
  readonly #waiters = new Set<string>();
  /** For each handler, the JSON fields that its consecutive lock timeouts have in common. */
  readonly #patterns = new Map<string, { fields: string[]; timeouts: number }>();
  #running = 0;
  #shortUntil = 0;
  #probeAt = 0;

  /** Runs a call with its "lock_wait" for trypact_enter. `run` throws Locked after a timeout. */
  async limit<T>(call: Call<unknown>, body: string, run: (wait: string) => Promise<T>): Promise<T> {
    const key = `${call.xid} ${call.branch_id} ${call.operation}`;
    const route = `${call.action} ${call.operation}`;
    const now = performance.now();
    let isLong = now >= this.#shortUntil;
    if (isLong || this.#waiters.size >= WAITERS_MAX) {
      this.#waiters.clear();
      this.#patterns.clear();
    }
    const pattern = this.#patterns.get(route);
    const matches = pattern && common(body, pattern.fields).length === pattern.fields.length;
    const isWaiter = this.#waiters.has(key) || (matches && pattern.timeouts >= PATTERN_TIMEOUTS);
    if (isWaiter) {
      if (this.#running === RUNNING_MAX) throw new Locked();
      this.#running++;
      isLong = now >= this.#probeAt;
      if (isLong) this.#probeAt = now + PROBE_INTERVAL_MS;
    }
    try {
      const answer = await run(isLong ? "long" : "short");
      if (matches) this.#patterns.delete(route);
      return answer;
    } catch (error) {
      if (error instanceof Locked) {
        if (!this.#waiters.has(key)) {
          const { fields, timeouts = 0 } = this.#patterns.get(route) ?? {};
          this.#patterns.set(route, { fields: common(body, fields), timeouts: timeouts + 1 });
        }
        this.#waiters.add(key);
        if (isLong) this.#shortUntil = performance.now() + SHORT_WAITS_MS;
      }
      throw error;
    } finally {
      if (isWaiter) this.#running--;
    }
  }
}

/** Splits the start of a body into pieces such as `"sku":"tea"`, and keeps those in `others`. */
function common(body: string, others?: string[]): string[] {
  const fields = new Set(body.slice(0, PATTERN_CHARS_MAX).split(/[,{}[\]]/));
  return (others ?? [...fields]).filter((field) => fields.has(field));
}

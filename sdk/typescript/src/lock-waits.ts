// Keeps the calls for a locked row from taking all connections of a database. A waiter is a call
// that has had a lock timeout. See docs/decisions/0046-short-waits-while-a-row-is-locked.md.

// Waits are short for this long after a long wait has failed.
const SHORT_WAITS_MS = 15_000;
// Meanwhile one waiter gets a long wait at this interval, to find out whether the lock remains.
const PROBE_INTERVAL_MS = 5000;
const RUNNING_MAX = 2;
const WAITERS_MAX = 50_000;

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
  #running = 0;
  #shortUntil = 0;
  #probeAt = 0;

  /** Runs a call with its "lock_wait" for trypact_enter. `run` throws Locked after a timeout. */
  async limit<T>(key: string, run: (wait: string) => Promise<T>): Promise<T> {
    const now = performance.now();
    let isLong = now >= this.#shortUntil;
    if (isLong || this.#waiters.size >= WAITERS_MAX) this.#waiters.clear();
    const isWaiter = this.#waiters.has(key);
    if (isWaiter) {
      if (this.#running === RUNNING_MAX) throw new Locked();
      this.#running++;
      isLong = now >= this.#probeAt;
      if (isLong) this.#probeAt = now + PROBE_INTERVAL_MS;
    }
    try {
      return await run(isLong ? "long" : "short");
    } catch (error) {
      if (error instanceof Locked) {
        this.#waiters.add(key);
        if (isLong) this.#shortUntil = performance.now() + SHORT_WAITS_MS;
      }
      throw error;
    } finally {
      if (isWaiter) this.#running--;
    }
  }
}

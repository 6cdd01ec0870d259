// Tests a local pivot's database before a transaction begins. No deadline cancels a pivot that was
// sent, so during an outage each new order would hold its goods and its money.

import { setTimeout as sleep } from "node:timers/promises";

import type { Envelope } from "./call.js";
import { type Fence, ReadOnly, ROUTINES_VERSION, type Session } from "./fence.js";
import { RECONNECT_BURST, RECONNECT_INTERVAL_MS, WRITE_PROBE } from "./former-primary.js";
import type { Log } from "./log.js";
import { untilAborted } from "./waiting.js";

const CHECK_TIMEOUT_MS = 5000;
// A connection that has not begun its transaction by then may be lost.
const SILENCE_MS = 1000;
// The wait for a lock is so short that both attempts of a check end in time. A long migration would
// otherwise collect blocked connections.
const LOCK_WAIT_S = 2;
const MYSQL_LIMIT = `SET @trypact_check = @@lock_wait_timeout, lock_wait_timeout = ${LOCK_WAIT_S}`;
const MYSQL_RESTORE = "SET lock_wait_timeout = @trypact_check";

/** The checks of one database. Concurrent requests share the check in flight, and nothing is cached. */
export class WriteChecks<C> {
  readonly #inFlight = new Map<string, Promise<void>>();

  constructor(private readonly fence: Fence<C>) {}

  /** Throws unless the database runs the statement within 5 s, and has the current routines. */
  run(envelope: Envelope, log: Log, statement = WRITE_PROBE): Promise<void> {
    // The application's `run` may choose a tenant's schema by the metadata.
    const key = JSON.stringify([statement, this.fence.isPool || envelope.metadata]);
    return this.#inFlight.getOrInsertComputed(key, () => {
      const check = this.#runInTime(envelope, statement).finally(() => this.#inFlight.delete(key));
      check.catch((error) => log(`trypact: the check of ${envelope.action} has failed`, error));
      return check;
    });
  }

  async #runInTime(envelope: Envelope, statement: string): Promise<void> {
    const deadline = AbortSignal.timeout(CHECK_TIMEOUT_MS);
    let failure: unknown = new Error(`it has not responded within ${CHECK_TIMEOUT_MS} ms`);
    const attempts = this.#attempt(envelope, statement, deadline, (error) => (failure = error));
    // A statement that was sent ignores the signal.
    const hasPassed = await untilAborted(attempts, deadline);
    if (!hasPassed) throw failure;
  }

  /** Tries twice, because a connection may have broken while it was idle. */
  async #attempt(
    envelope: Envelope,
    statement: string,
    deadline: AbortSignal,
    onFailure: (error: unknown) => void,
  ): Promise<boolean> {
    for (let failures = 0; failures < 2 && !deadline.aborted;) {
      const signal = failures ? deadline : AbortSignal.timeout(SILENCE_MS);
      try {
        await this.fence.transact(envelope, (session) => write(session, statement), signal);
        return true;
      } catch (error) {
        if (error instanceof ReadOnly) {
          // The pool may keep sessions of a read-only period that has ended. The fence replaces them
          // at a limited rate.
          onFailure(error);
          failures = 0;
          await sleep(RECONNECT_INTERVAL_MS, null, { ref: false });
        } else if (signal.aborted && (error as Error).cause === signal.reason) {
          if (++failures === 1) this.#closeSilentConnections(envelope);
        } else {
          onFailure(error);
          failures++;
        }
      }
    }
    return false;
  }

  /**
   * Begins an empty transaction on each idle connection, because the fault that has silenced one has
   * usually silenced all. The next attempt and the pivot then get connections that respond.
   */
  #closeSilentConnections(envelope: Envelope): void {
    if (!this.fence.closesSilentConnections) return;
    for (let count = 0; count < RECONNECT_BURST; count++) {
      const signal = AbortSignal.timeout(SILENCE_MS);
      this.fence.transact(envelope, async () => {}, signal).catch(() => {});
    }
  }
}

async function write<C>({ isMySql, call, send }: Session<C>, statement: string): Promise<void> {
  await send(isMySql ? MYSQL_LIMIT : `SET LOCAL lock_timeout = '${LOCK_WAIT_S}s'`);
  try {
    // The version is checked too, because with older routines a pivot that publishes keeps failing.
    await call("trypact_require", ROUTINES_VERSION);
    await send(statement);
  } finally {
    if (isMySql) await send(MYSQL_RESTORE);
  }
}

// After the time limit of a batch, the coordinator sends its calls alone, and they need its rows.
// The library therefore stops waiting for the handler, and rolls back. That rollback waits for the
// statements in flight, so a second connection interrupts them. In case the pool has no free
// connection, PostgreSQL also gets a timeout for each statement.

import { AsyncResource } from "node:async_hooks";
import { setMaxListeners } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";

import type { Envelope } from "./call.js";
import type { Fence, Session } from "./fence.js";

/** The SQL for the id of a session, for an identity of its server, and for its interruption. */
const MYSQL = {
  id: "CONNECTION_ID()",
  server: "CONCAT(@@hostname, ':', @@port)",
  interrupt: (id: number) => `KILL QUERY ${id}`,
};
const POSTGRESQL: typeof MYSQL = {
  id: "pg_backend_pid()",
  server: "extract(epoch FROM pg_postmaster_start_time())::text",
  interrupt: (id) => `SELECT pg_cancel_backend(${id})`,
};
// The handler may have queued further statements behind the one that was interrupted.
const INTERRUPT_INTERVAL_MS = 50;

export class TimeLimitPassed extends Error {
  override message = "trypact: the time limit of the batch has passed";
}

export class TimeLimit<C> {
  readonly #controller = new AbortController();
  readonly signal = this.#controller.signal;
  readonly #endsAt: number;
  readonly #timer: NodeJS.Timeout;

  constructor(
    private readonly fence: Fence<C>,
    private readonly envelope: Envelope,
    limitMs: number,
  ) {
    this.#endsAt = performance.now() + limitMs;
    this.#timer = setTimeout(() => this.#controller.abort(new TimeLimitPassed()), limitMs);
    // Each local transaction of the batch adds listeners.
    setMaxListeners(0, this.signal);
  }

  /** Call it when the batch has ended. */
  clear(): void {
    clearTimeout(this.#timer);
  }

  /** Returns the result of a promise, but throws as soon as the limit has passed. */
  race<T>(promise: Promise<T>): Promise<T> {
    return new Promise((resolve, reject) => {
      const fail = () => reject(this.signal.reason);
      if (this.signal.aborted) fail();
      this.signal.addEventListener("abort", fail);
      promise.then(resolve, reject);
    });
  }

  /** Runs the work of a local transaction, whose statements end at the limit. */
  async applyTo<T>(session: Session<C>, work: () => Promise<T>): Promise<T> {
    const sql = session.isMySql ? MYSQL : POSTGRESQL;
    const leftMs = Math.max(1, Math.ceil(this.#endsAt - performance.now()));
    const timeout = ` FROM _trypact_lower_timeout('statement_timeout', ${leftMs})`;
    const query = `SELECT CONCAT(${sql.id}, ' ', ${sql.server})${session.isMySql ? "" : timeout}`;
    const name = `${await session.value(query)}`;
    const ended = new AbortController();
    let interrupting: Promise<void> | undefined;
    const interrupt = () => (interrupting = this.#interrupt(sql, name, ended.signal));
    this.signal.throwIfAborted();
    this.signal.addEventListener("abort", interrupt);
    try {
      return await work();
    } finally {
      this.signal.removeEventListener("abort", interrupt);
      ended.abort();
      // This wait keeps an interruption from hitting the rollback, or the connection's next user.
      await interrupting;
    }
  }

  /**
   * The function is bound to the context outside of the batch's transaction, because an ORM would
   * otherwise run the interruption within that transaction.
   */
  readonly #interrupt = AsyncResource.bind(
    async (sql: typeof MYSQL, name: string, ended: AbortSignal) => {
      const [id, ...server] = name.split(" ");
      const interruptAll = async ({ send, value }: Session<C>) => {
        // Behind a load balancer, the id can belong to an unrelated session of another server.
        if ((await value(`SELECT ${sql.server}`)) !== server.join(" ")) return;
        while (!ended.aborted) {
          await send(sql.interrupt(Number(id)));
          await sleep(INTERRUPT_INTERVAL_MS, null, { signal: ended });
        }
      };
      // After one turn of the event loop, the work has ended unless a statement is running.
      await sleep(0);
      await this.fence.transact(this.envelope, interruptAll, ended).catch(() => {});
    },
  );
}

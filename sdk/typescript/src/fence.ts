// Runs local transactions in the user's pool, and calls the routines of `trypact fence sql`.

import { ExactDecimal } from "./json.js";

/** A `Pool` of node-postgres, whose connections have the type C. */
export interface PostgresPool<C> {
  readonly totalCount: number;
  connect(): Promise<C>;
  // TypeScript infers C only if the overloads correspond to those of the driver.
  connect(callback: never): void;
}

/** A pool of `mysql2/promise`, whose connections have the type C. */
export interface MySqlPool<C> {
  getConnection(): Promise<C>;
}

/** The database has not responded, or has rejected the commit. */
class DatabaseUnavailable extends Error {
  constructor(cause: unknown) {
    super("the database is unavailable, or has rejected the commit", { cause });
  }
}

// Connection, read-only server, deadlock or serialization, resources, lock, timeout or shutdown.
const TRANSIENT_STATE = /^(?=\w{5}$)(08|25006|40|53|55P03|57)/;
// The same for MySQL, which has the SQLSTATE HY000 for many of them.
const TRANSIENT_NUMBERS = [1020, 1040, 1047, 1053, 1205, 1213, 1290, 1317, 1792, 1836, 3572];
// gRPC's DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED and UNAVAILABLE.
const TRANSIENT_STATUSES: unknown[] = [4, 8, 14];
const NETWORK_CODE = /^(ECONN|ENOTFOUND|EAI_AGAIN|EPIPE|UND_ERR_SOCKET)|(UNREACH|TIMED?OUT)$/;

/**
 * Returns the code of a failed call. An outage, a deadlock or a timeout is not reported as a
 * failure of the handler, because the coordinator gives a Try up after a few of those.
 */
export function failureCode(error: unknown): string {
  if (error instanceof DatabaseUnavailable) return "database_unavailable";
  for (let depth = 0; error instanceof Error && depth < 32; depth++, error = error.cause) {
    const { name, code = "", errno = 0 } = error as NodeJS.ErrnoException;
    const isOfDatabase = TRANSIENT_STATE.test(code) || TRANSIENT_NUMBERS.includes(errno);
    const isOfNetwork = NETWORK_CODE.test(code) || name === "TimeoutError";
    const isOfGrpc = "metadata" in error && TRANSIENT_STATUSES.includes(code);
    if (isOfDatabase || isOfNetwork || isOfGrpc) return "participant_error";
  }
  return "handler_failed";
}

/** A connection of either driver. */
export interface Session<C> {
  connection: C;
  begin(): Promise<unknown>;
  commit(): Promise<unknown>;
  run(sql: string): Promise<unknown>;
  /** Returns the text that a routine returns. */
  call(routine: string, ...values: string[]): Promise<string | null>;
  release(isBroken: boolean): Promise<void>;
}

interface PostgresConnection {
  query(sql: string, values?: string[]): Promise<{ command: string; rows: [object] }>;
  on(event: "error", listener: () => void): void;
  off(event: "error", listener: () => void): void;
  release(destroy: boolean): void;
}

interface MySqlConnection {
  query(sql: string): Promise<unknown>;
  execute(sql: string, values: string[]): Promise<[[[object]]]>;
  release(): void;
  destroy(): void;
}

// Methods of mysql2. In MySQL, BEGIN commits the current transaction.
const ENDS_TRANSACTION = new Set<string | symbol>(["beginTransaction", "commit", "rollback"]);

export class Fence<C> {
  readonly #open: () => Promise<Session<C>>;

  constructor(pool: PostgresPool<C> | MySqlPool<C>) {
    if ("getConnection" in pool && !("promise" in pool)) {
      this.#open = async () => mysqlSession((await pool.getConnection()) as C & MySqlConnection);
    } else if ("totalCount" in pool) {
      this.#open = async () => postgresSession((await pool.connect()) as C & PostgresConnection);
    } else {
      throw new TypeError("trypact: pass a Pool of pg, or a pool of mysql2/promise");
    }
  }

  /**
   * Runs `work` in a local transaction, and commits unless it throws. The signal has an effect only
   * until the begin: a call that was abandoned in the pool's queue does not run, and a connection
   * that has died silently in the pool is replaced.
   */
  async transact<T>(work: (session: Session<C>) => Promise<T>, signal?: AbortSignal): Promise<T> {
    const session = await this.#open().catch(unavailable);
    let isBroken = !signal?.aborted;
    try {
      await new Promise((resolve, reject) => {
        signal?.throwIfAborted();
        signal?.addEventListener("abort", () => reject(signal.reason));
        session.begin().then(resolve, reject);
      }).catch(unavailable);
      const result = await work(session).catch(async (error: unknown) => {
        await session.run("ROLLBACK").catch((failure) => unavailable([error, failure]));
        isBroken = false;
        throw error;
      });
      await session.commit().catch(unavailable);
      isBroken = false;
      return result;
    } finally {
      await session.release(isBroken);
    }
  }
}

/**
 * Runs business code with a connection that it can neither release nor use after its end. When one
 * function in a `Promise.all` throws, the others continue, and their statements would otherwise run
 * after the rollback: in autocommit mode, or in the transaction of the connection's next user.
 */
export async function lend<C, T>(connection: C, business: (db: C) => Promise<T>): Promise<T> {
  let hasEnded = false;
  const db = new Proxy(connection as C & object, {
    get(target, name) {
      const value: unknown = Reflect.get(target, name);
      if (typeof value !== "function" || name === "constructor") return value;
      return (...values: unknown[]) => {
        if (hasEnded) throw new Error("trypact: the handler has ended, so its connection is gone");
        if (ENDS_TRANSACTION.has(name)) {
          throw new Error(`trypact: a handler must not call ${String(name)}; the fence does that`);
        }
        // mysql2 can bind a decimal only as a string, with which MariaDB calculates as with a float.
        if (name === "execute" && hasDecimal(values)) {
          return (Reflect.get(target, "query") as typeof value).apply(target, values);
        }
        return name === "release" ? undefined : value.apply(target, values);
      };
    },
  });
  try {
    return await business(db);
  } finally {
    hasEnded = true;
  }
}

function hasDecimal([statement, parameters]: unknown[]): boolean {
  const all = parameters ?? (statement as { values?: object } | null)?.values ?? [];
  return Object.values(all).some((value) => value instanceof ExactDecimal);
}

function unavailable(cause: unknown): never {
  throw new DatabaseUnavailable(cause);
}

function onlyColumn(row: object): string | null {
  const [value] = Object.values(row) as unknown[];
  return value === null ? null : String(value);
}

function postgresSession<C>(connection: C & PostgresConnection): Session<C> {
  // Without a listener, a connection that is lost outside of the pool ends the process. The next
  // statement fails anyway.
  const ignore = () => {};
  connection.on("error", ignore);
  return {
    connection,
    begin: () => connection.query("BEGIN"),
    run: (sql) => connection.query(sql),
    async commit() {
      // After a failed statement, COMMIT rolls back without an error.
      const { command } = await connection.query("COMMIT");
      if (command !== "COMMIT") throw new Error("a statement of the transaction has failed");
    },
    async call(routine, ...values) {
      const marks = values.map((_, index) => `$${index + 1}`);
      return onlyColumn((await connection.query(`SELECT ${routine}(${marks})`, values)).rows[0]);
    },
    async release(isBroken) {
      connection.release(isBroken);
      connection.off("error", ignore);
    },
  };
}

function mysqlSession<C>(connection: C & MySqlConnection): Session<C> {
  let hasBegun = false;
  return {
    connection,
    // A deadlock ends the transaction. If a handler ignores that error, autocommit would make its
    // next statements permanent without the fence row.
    async begin() {
      hasBegun = true;
      await connection.query("SET @trypact_autocommit = @@autocommit, autocommit = 0");
      await connection.query("BEGIN");
    },
    run: (sql) => connection.query(sql),
    commit: () => connection.query("COMMIT"),
    async call(routine, ...values) {
      // Not query(), whose escaping is wrong in the SQL mode NO_BACKSLASH_ESCAPES.
      const sql = `CALL ${routine}(${values.map(() => "?")})`;
      return onlyColumn((await connection.execute(sql, values))[0][0][0]);
    },
    async release(isBroken) {
      if (isBroken) return connection.destroy();
      if (!hasBegun) return connection.release();
      await connection.query("SET autocommit = IF(@trypact_autocommit, 1, 0)").then(
        () => connection.release(),
        () => connection.destroy(),
      );
    },
  };
}

// The data source that a TypeORM handler finds in `manager.dataSource` and `manager.connection`.
//
// Existing code often opens its transaction with `manager.connection.createQueryRunner()`. On the
// real data source, that takes a second connection, and commits without the fence.

import type { Loan } from "./loan.js";

/** The property is `connection` in TypeORM 0.3, and `dataSource` from 1.0 on. */
interface HasSource {
  readonly connection: DataSource;
  readonly dataSource?: DataSource;
}

interface DataSource {
  readonly driver: object;
  createEntityManager(runner?: QueryRunner): HasSource;
}

export interface QueryRunner extends HasSource {
  readonly manager: HasSource;
  readonly isTransactionActive: boolean;
  data: unknown;
  connect(): Promise<unknown>;
  query(sql: string, ...options: unknown[]): Promise<unknown>;
  release(): Promise<void>;
}

/** The transaction of a runner that business code has created. */
interface Savepoint {
  readonly name: string;
  readonly runner: QueryRunner;
  /** Whether another such runner has sent a statement since, which a rollback would undo too. */
  isShared: boolean;
  readonly onEnd: () => void;
}

// The members of the drivers for PostgreSQL and MySQL that lead to other connections.
const POOL_MEMBERS = [
  ...["obtainMasterConnection", "obtainSlaveConnection"],
  ...["master", "slaves", "pool", "poolCluster"],
];
const SHARED_ROLLBACK =
  "trypact: the rollback of one query runner has also undone the statements of another, because " +
  "they share the handler's connection; run their transactions one after another";
const ROLLBACK_FAILED = "trypact: the rollback of a nested transaction has failed";

/** A view of a data source whose query runners all use the connection of the fence's runner. */
export class JoinedSource {
  readonly view: DataSource;
  /** The open savepoints, the oldest first. */
  #savepoints: Savepoint[] = [];
  #savepointCount = 0;

  constructor(
    source: DataSource,
    private readonly fenceRunner: QueryRunner,
    private readonly loan: Loan,
  ) {
    // Each operation of a data source, its repositories and its builders asks the driver for a runner.
    const driver = derive(source.driver, { createQueryRunner: () => this.#createRunner() });
    for (const name of POOL_MEMBERS) {
      Object.defineProperty(driver, name, { get: () => rejectPoolMember(name) });
    }
    let manager: HasSource | undefined;
    const view: DataSource = derive(source, {
      driver,
      get manager() {
        return (manager ??= view.createEntityManager());
      },
    });
    setSource(driver, () => view);
    this.view = view;
  }

  /** Returns a runner whose transactions are savepoints, and whose release keeps the connection. */
  #createRunner(): QueryRunner {
    const { fenceRunner } = this;
    const innermost = () => this.#savepoints.filter((each) => each.runner === runner).at(-1);
    const runner: QueryRunner = derive(fenceRunner, {
      manager: undefined,
      get isTransactionActive() {
        return innermost() !== undefined;
      },
      // Subscribers read it from the fence's runner.
      get data() {
        return fenceRunner.data;
      },
      set data(value) {
        fenceRunner.data = value;
      },
      query: (sql: string, ...options: unknown[]) => {
        for (const each of this.#savepoints) each.isShared ||= each.runner !== runner;
        return fenceRunner.query(sql, ...options);
      },
      startTransaction: () => this.#begin(runner),
      commitTransaction: async () => this.#commit(innermost() ?? rejectWithoutTransaction()),
      rollbackTransaction: async () => this.#rollBack(innermost() ?? rejectWithoutTransaction()),
      async release() {},
    });
    setSource(runner, () => this.view);
    this.view.createEntityManager(runner);
    return runner;
  }

  async #begin(runner: QueryRunner): Promise<void> {
    // TypeORM's own names would collide if two runners began at once.
    const name = `trypact_nested_${++this.#savepointCount}`;
    this.#savepoints.push({ name, runner, isShared: false, onEnd: this.loan.noteSavepoint() });
    await this.fenceRunner.query(`SAVEPOINT ${name}`);
  }

  async #commit(savepoint: Savepoint): Promise<void> {
    // A release would also remove the later savepoints, which other runners still need.
    if (savepoint === this.#savepoints.at(-1)) {
      await this.fenceRunner.query(`RELEASE SAVEPOINT ${savepoint.name}`);
    }
    this.#close(savepoint);
  }

  async #rollBack(savepoint: Savepoint): Promise<void> {
    if (savepoint.isShared || savepoint !== this.#savepoints.at(-1)) {
      // The fence's own rollback then undoes this transaction with all others.
      this.loan.preventCommit(SHARED_ROLLBACK);
    } else {
      // An error here would replace the one that the caller is about to rethrow, such as a refusal.
      await this.fenceRunner
        .query(`ROLLBACK TO SAVEPOINT ${savepoint.name}`)
        .catch((cause) => this.loan.preventCommit(`${ROLLBACK_FAILED}: ${cause}`));
    }
    this.#close(savepoint);
  }

  #close(savepoint: Savepoint): void {
    this.#savepoints = this.#savepoints.filter((each) => each !== savepoint);
    savepoint.onEnd();
  }
}

/** Replaces the data source of a manager, a runner or a driver. */
export function setSource(holder: object, get: () => DataSource): void {
  const property = { get, configurable: true };
  Object.defineProperties(holder, { dataSource: property, connection: property });
}

/** Returns an object that inherits from `base`, whose methods then use the given members. */
function derive<T extends object>(base: T, members: object): T {
  return Object.create(base, Object.getOwnPropertyDescriptors(members));
}

function rejectWithoutTransaction(): never {
  throw new Error("trypact: this query runner has not started a transaction");
}

function rejectPoolMember(name: string): never {
  throw new Error(
    `trypact: a handler must not use the driver's ${name}, because another connection would ` +
      "commit without the fence; use createQueryRunner() instead",
  );
}

// Keeps the statements of business code inside the fence's transaction.
//
// When one function in a `Promise.all` throws, the others continue. Their statements would run after
// the rollback: in autocommit mode, or in the transaction of the connection's next user. See
// docs/decisions/0070-no-statements-after-a-handler.md.

import { setImmediate } from "node:timers/promises";

export type OnError = (error: unknown, elapsedMs: number) => void;
type Name = string | symbol;

const ENDED = "trypact: the handler has ended, so its connection is gone";
const OPEN_NESTED =
  "trypact: the handler has returned before its nested transaction has ended; await that transaction";
// Drizzle exports this symbol as `entityKind`.
const DRIZZLE_CLASS = Symbol.for("drizzle:entityKind");

/** The use of a transaction by one run of a handler, or of a completer's effect. */
export class Loan {
  readonly #onError: OnError;
  readonly #inFlight = new Set<Promise<unknown>>();
  /** For each nested transaction whose function is running, a function that makes it roll back. */
  readonly #nested = new Set<() => void>();
  #hasEnded = false;
  #hasAbortedNested = false;

  /** @param onError receives the error of each operation, even if the business code catches it */
  constructor(onError: OnError) {
    this.#onError = onError;
  }

  /** Runs business code, and returns when none of its operations is in flight or can start. */
  async run<C, T>(transaction: C, business: (db: C) => Promise<T>): Promise<T> {
    let result: T;
    try {
      result = await business(this.#guardTransaction(transaction));
    } finally {
      this.end();
      // One operation of an ORM can have several statements.
      await Promise.allSettled(this.#inFlight);
    }
    // The rollback to its savepoint has also undone the handler's other writes since then.
    if (this.#hasAbortedNested && !(result instanceof Error)) throw new Error(OPEN_NESTED);
    return result;
  }

  /** Waits for the operations in flight and their successors, unless a nested transaction is open. */
  async idle(): Promise<void> {
    await setImmediate();
    while (this.#inFlight.size > 0 && this.#nested.size === 0) {
      await Promise.allSettled(this.#inFlight);
      await setImmediate();
    }
  }

  /** Rejects all further operations. */
  end(): void {
    this.#hasEnded = true;
    for (const abort of this.#nested) abort();
  }

  /** Starts an operation unless the loan has ended. */
  async send(start: () => unknown): Promise<unknown> {
    if (this.#hasEnded) throw new Error(ENDED);
    return this.#track(Promise.resolve(start()));
  }

  async #track(operation: Promise<unknown>): Promise<unknown> {
    const startedAt = performance.now();
    this.#inFlight.add(operation);
    try {
      return await operation;
    } catch (error) {
      this.#onError(error, performance.now() - startedAt);
      throw error;
    } finally {
      this.#inFlight.delete(operation);
    }
  }

  #guardTransaction<C>(transaction: C): C {
    const isBuilder = builderTestOf(transaction);
    const guardModel = (value: unknown) =>
      hasMethod(value, "findMany") ? this.#guardModel(value, isBuilder) : value;
    return intercept(
      transaction,
      (proceed, name, values) => {
        if (name === "transaction" || name === "$transaction") {
          values.forEach((value, index) => {
            if (typeof value === "function") values[index] = (inner: C) => this.#nest(inner, value);
          });
        }
        return this.#call(proceed, name, isBuilder);
      },
      (value, name) =>
        name === "query" && isDrizzle(transaction)
          ? intercept(value, (proceed) => proceed(), guardModel)
          : guardModel(value),
    );
  }

  /** Guards Prisma's `tx.stock`, whose extensions use `this`, or Drizzle's `tx.query.stock`. */
  #guardModel(model: any, isBuilder: BuilderTest): unknown {
    const view: unknown = intercept(model, (_, name, values) =>
      this.#call(() => Reflect.apply(model[name], view, values), name, isBuilder),
    );
    return view;
  }

  #guardBuilder<B>(builder: B, isBuilder: BuilderTest): B {
    return intercept(builder, (proceed, name, values) => {
      const isOfPromise = name === "then" || name === "catch" || name === "finally";
      // Kysely's builders are not promises: their `then` is the THEN of a CASE expression.
      if (!isOfPromise || !hasMethod(builder, "catch")) return this.#call(proceed, name, isBuilder);
      // These methods send the statement. Their callbacks are not part of the operation.
      const sent = this.send(() => (builder as PromiseLike<unknown>).then((rows) => rows));
      return Reflect.apply(sent[name], sent, values);
    });
  }

  /** Calls a method, and guards its result if that can send further statements. */
  #call(proceed: () => unknown, name: Name, isBuilder: BuilderTest): unknown {
    if (this.#hasEnded) throw new Error(ENDED);
    const result = proceed();
    // Other thenables are lazy, so awaiting them here would send them too early.
    if (!(result instanceof Promise) || result.constructor !== Promise) {
      return isBuilder(result) ? this.#guardBuilder(result, isBuilder) : result;
    }
    return this.#track(result).then((value) => {
      // A prepared statement of mysql2, or a savepoint of Kysely.
      const canSend = (name === "prepare" && hasMethod(value, "execute")) || isKysely(value);
      return canSend ? this.#guardTransaction(value) : value;
    });
  }

  /** Runs the function of a nested transaction, but fails as soon as the loan ends. */
  #nest(inner: unknown, work: Function): Promise<unknown> {
    return new Promise((resolve, reject) => {
      const abort = () => {
        this.#hasAbortedNested = true;
        reject(new Error(ENDED));
      };
      if (this.#hasEnded) return abort();
      const running = Promise.resolve(work(this.#guardTransaction(inner)));
      this.#nested.add(abort);
      running.finally(() => this.#nested.delete(abort)).then(resolve, reject);
    });
  }
}

/** Whether the result of a synchronous method is a query builder, and not the application's data. */
type BuilderTest = (result: unknown) => boolean;

function builderTestOf(transaction: unknown): BuilderTest {
  const isPrisma = hasMethod(transaction, "$queryRaw");
  if (isPrisma) return (result) => hasMethod(result, "then");
  if (!isDrizzle(transaction) && !isKysely(transaction)) return () => false;
  // These two have no entities. Kysely's syntax trees are frozen, and a stream must be able to end.
  return (result) =>
    result instanceof Object && !Object.isFrozen(result) && !(Symbol.asyncIterator in result);
}

function isDrizzle(value: unknown): boolean {
  return value instanceof Object && DRIZZLE_CLASS in value.constructor;
}

function isKysely(value: unknown): boolean {
  return hasMethod(value, "selectFrom");
}

export function hasMethod(value: unknown, name: string): boolean {
  return typeof (value as Record<string, unknown> | undefined)?.[name] === "function";
}

/** Returns a view of an object. Method calls pass through `around`, other properties through `read`. */
export function intercept<C>(
  object: C,
  around: (proceed: () => unknown, name: Name, values: unknown[]) => unknown,
  read: (value: unknown, name: Name) => unknown = (value) => value,
): C {
  return new Proxy(object as C & object, {
    get(target, name) {
      const value: unknown = Reflect.get(target, name);
      if (typeof value !== "function") return read(value, name);
      if (name === "constructor") return value;
      // A proxy keeps the properties of a function, such as Kysely's `fn.count`.
      return new Proxy(value, {
        apply: (_, __, values) => around(() => Reflect.apply(value, target, values), name, values),
      });
    },
  });
}

// Keeps the rollback of a nested transaction from undoing other writes of its handler.
//
// A nested transaction is a savepoint on the handler's only connection, so its rollback undoes all
// writes since its start, including those of the other functions in a `Promise.all`.

import { AsyncLocalStorage } from "node:async_hooks";
import { setImmediate } from "node:timers/promises";

/** The handler's own transaction, or one that is nested in it. */
interface Level {
  readonly parent?: Level;
  /** Settles when the last transaction that is nested in this one has ended. */
  lastChild?: Promise<unknown>;
  /** Whether code outside of this transaction has written since its start. */
  isShared?: boolean;
}

const current = new AsyncLocalStorage<Level>();

const WRITES_NOTHING =
  /^\s*(SELECT|SHOW|SAVEPOINT|RELEASE|WITH(?![^]*\b(INSERT|UPDATE|DELETE|MERGE)\b))\b/i;

/** Whether an SQL text may write. */
export function mayWrite(sql: unknown): boolean {
  return typeof sql !== "string" || !WRITES_NOTHING.test(sql);
}

/** The nested transactions of one run of a handler. */
export class Nesting {
  readonly #root: Level = {};
  readonly #open = new Set<Level>();
  readonly #writes = new Set<Promise<unknown>>();
  #waitingCount = 0;

  /** @param onLostWrite is called when a rollback has undone a write from outside */
  constructor(private readonly onLostWrite: () => void) {}

  /** The number of nested transactions that wait for an earlier one. */
  get waitingCount(): number {
    return this.#waitingCount;
  }

  /** Records a write that the calling code has just started. */
  noteWrite(write: Promise<unknown>): void {
    const enclosing = new Set<Level>();
    for (let level = current.getStore(); level; level = level.parent) enclosing.add(level);
    for (const level of this.#open) level.isShared ||= !enclosing.has(level);
    const forget = () => this.#writes.delete(write);
    this.#writes.add(write);
    write.then(forget, forget);
  }

  /** Runs a nested transaction, after the earlier ones of its parent and the writes in flight. */
  run(transaction: () => unknown): Promise<unknown> {
    let parent = current.getStore();
    // A callback can inherit a transaction that has ended, or that of another handler.
    while (parent && !this.#open.has(parent)) parent = parent.parent;
    parent ??= this.#root;
    const level: Level = { parent };
    const start = () => {
      this.#waitingCount--;
      return this.#runAlone(level, transaction);
    };
    this.#waitingCount++;
    return (parent.lastChild = Promise.resolve(parent.lastChild).then(start, start));
  }

  async #runAlone(level: Level, transaction: () => unknown): Promise<unknown> {
    // A lazy operation starts some microtasks after its call.
    await setImmediate();
    while (this.#writes.size > 0) await Promise.allSettled(this.#writes);
    this.#open.add(level);
    try {
      return await current.run(level, async () => transaction());
    } catch (error) {
      if (level.isShared) this.onLostWrite();
      throw error;
    } finally {
      this.#open.delete(level);
    }
  }
}
